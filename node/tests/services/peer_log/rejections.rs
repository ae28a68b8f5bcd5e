//! The responses of a node that does not have the requested change log, or has only part of it.

use pgcapture_actors::log::{ChangeLog as _, LogError, Start};
use pgcapture_engine::checkpoint::Checkpoint;
use pgcapture_harness::TIMEOUT;
use pgcapture_node::peer_log::RemoteLog;
use pgcapture_proto::peer::v1::{
    LogName, OpenLog, ReadLogRequest, log_refusal, open_log, peer_log_client::PeerLogClient,
    read_log_answer, read_log_request,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{
    cluster::{CLUSTER, Cluster, SOURCE, log_name},
    rows::{append_all, commit_lsn},
};
use crate::wait::with_timeout;

async fn rejection(cluster: &Cluster, owner: &str, name: LogName) -> String {
    let address = cluster.node(owner).address.to_string();
    let channel = cluster.node("b").peers.channel(&address).unwrap();
    let rejected = RemoteLog::connect(channel, owner, name).await.unwrap_err();
    assert!(
        matches!(rejected, LogError::Unreachable { .. }),
        "{rejected:?}"
    );
    rejected.to_string()
}

#[tokio::test]
async fn a_node_that_is_not_the_owner_reports_the_current_owner() {
    let cluster = Cluster::start(&["a", "b"]).await;
    cluster.log("a");
    cluster.assign("b");
    let reported = rejection(&cluster, "a", log_name(1)).await;
    assert!(reported.contains("b is the owner in epoch 2"), "{reported}");
    // A request for an older epoch is rejected even by the same owner.
    cluster.assign("a");
    let reported = rejection(&cluster, "a", log_name(2)).await;
    assert!(reported.contains("epoch 3"), "{reported}");
    let other = LogName {
        cluster: "c2".to_owned(),
        ..log_name(3)
    };
    let reported = rejection(&cluster, "a", other).await;
    assert!(
        reported.contains(&format!("another cluster, \"{CLUSTER}\"")),
        "{reported}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_a_newer_epoch_waits_for_the_node_to_catch_up() {
    let cluster = Cluster::start(&["a", "b"]).await;
    cluster.log("a");
    let connecting = cluster.remote("b", "a", 2);
    let (connected, ()) = tokio::join!(connecting, async {
        tokio::task::yield_now().await;
        cluster.assign("a");
    });
    connected.unwrap();
    let reported = rejection(&cluster, "a", log_name(9)).await;
    assert!(
        reported.contains("epoch 2"),
        "the error must name the awaited epoch: {reported}"
    );
}

#[tokio::test]
async fn streams_end_when_the_node_loses_ownership() {
    let cluster = Cluster::start(&["a", "b"]).await;
    let mut writer = cluster.writer("a").await;
    append_all(&mut writer, 1..=2, 1).await;
    let remote = cluster.remote("b", "a", 1).await.unwrap();
    let mut reader = remote.open_reader(Start::Latest).await.unwrap();
    cluster.assign("b");
    let error = reader.next().await.unwrap_err();
    assert!(error.to_string().contains("b is the owner"), "{error}");
    let ended = with_timeout("the end", remote.ended()).await;
    assert!(ended.contains("b is the owner"));
    assert!(reader.next().await.is_err(), "the reader keeps failing");
    assert!(remote.open_reader(Start::Earliest).await.is_err());
    let written = remote.open_writer(cluster.epoch()).await;
    assert!(matches!(written, Err(LogError::Fenced { .. })));
}

#[tokio::test]
async fn reading_a_removed_position_fails_with_the_earliest_position() {
    let cluster = Cluster::start_with_retention(&["a", "b"], 128 << 10).await;
    let mut writer = cluster.writer("a").await;
    let log = cluster.log("a");
    let mut number = 0;
    let begin = Checkpoint::new(commit_lsn(1), 0);
    while log
        .extent()
        .earliest
        .is_none_or(|earliest| earliest <= begin)
    {
        number += 1;
        append_all(&mut writer, [number], 100).await;
    }
    let routed = cluster.node("b").routes.log(SOURCE);
    routed.ready(TIMEOUT).await.unwrap();
    let wanted = log.extent().earliest.unwrap();
    match routed.open_reader(Start::After(begin)).await {
        Err(LogError::Removed { asked, earliest }) => {
            assert_eq!((asked, earliest), (begin.to_string(), wanted));
        }
        other => panic!("{:?}", other.err()),
    }
}

#[tokio::test]
async fn the_sender_does_not_exceed_the_granted_credit() {
    let cluster = Cluster::start(&["a", "b"]).await;
    let mut writer = cluster.writer("a").await;
    append_all(&mut writer, 1..=3, 100).await;
    let address = cluster.node("a").address.to_string();
    let channel = cluster.node("b").peers.channel(&address).unwrap();
    let (requests, outbound) = mpsc::channel(4);
    let open = OpenLog {
        log: Some(log_name(1)),
        credit: 1,
        start: Some(open_log::Start::Latest(open_log::Latest {})),
    };
    let send = |kind| {
        let request = ReadLogRequest { kind: Some(kind) };
        requests.try_send(request).unwrap();
    };
    send(read_log_request::Kind::Open(open));
    let mut client = PeerLogClient::new(channel);
    let responses = client.read_log(ReceiverStream::new(outbound)).await;
    let mut responses = responses.unwrap().into_inner();
    let mut kinds = Vec::new();
    let opened = responses.message().await.unwrap().unwrap().kind;
    assert!(matches!(opened, Some(read_log_answer::Kind::Opened(_))));
    for number in 4..=6 {
        append_all(&mut writer, [number], 100).await;
    }
    let batch = responses.message().await.unwrap().unwrap().kind;
    assert!(matches!(batch, Some(read_log_answer::Kind::Batch(_))));
    // One batch has exhausted the credit, so the next message is the final one.
    cluster.assign("b");
    while let Some(response) = responses.message().await.unwrap() {
        kinds.push(response.kind.unwrap());
    }
    match &kinds[..] {
        [read_log_answer::Kind::Refusal(rejection)] => assert!(matches!(
            rejection.kind,
            Some(log_refusal::Kind::NotOwner(log_refusal::NotOwner {
                epoch: 2,
                ..
            }))
        )),
        other => panic!("{other:?}"),
    }
}

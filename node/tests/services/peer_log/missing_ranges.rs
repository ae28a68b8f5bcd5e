//! Missing ranges: the owner's change log lacks changes that an earlier owner has. A reader fetches
//! them from there, and receives a gap only when no node has them any more.

use std::time::Duration;

use pgcapture_actors::log::{ChangeLog as _, LogError, LogReader, LogWriter, Start};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::Command,
    formats,
    log::batch::{Batch, BatchBuilder, EntryKind},
    slot::confirm::Origin,
};
use pgcapture_harness::TIMEOUT;
use pgcapture_proto::pgcapture::{Gap, Message, message::Type};
use prost::Message as _;

use super::{
    cluster::{Cluster, SOURCE},
    rows::{append_all, checkpoints, collect, commit_lsn, commit_time},
};
use crate::wait::with_timeout;

/// Rows per transaction.
const ROWS: u32 = 3;

/// Returns the checkpoint of a transaction's last entry.
fn last_of(number: u64) -> Checkpoint {
    Checkpoint::new(commit_lsn(number), ROWS + 1)
}

async fn three_nodes() -> Cluster {
    let cluster = Cluster::start(&["a", "b", "c"]).await;
    for to in 2..=formats::PROTOCOL {
        let nodes = [1, 2, 3].into();
        cluster.apply(Command::RaiseProtocol { to, nodes });
    }
    cluster
}

/// `b` takes the source over from `a`, which has transactions 1 to `slot + 1`. The change log of
/// `b` starts after transaction 3, lacks those before `slot`, and has the rest up to 12.
async fn taken_over(slot: u64, reason: Option<&str>) -> (Cluster, Box<dyn LogWriter>) {
    let cluster = three_nodes().await;
    let mut writer = cluster.writer("a").await;
    append_all(&mut writer, 1..=slot + 1, ROWS).await;
    let mut writer = take_over(&cluster, "b", slot, reason).await;
    append_all(&mut writer, slot..=12, ROWS).await;
    (cluster, writer)
}

/// Gives `node` the source, with a change log that starts after transaction 3 and lacks those before `slot`.
async fn take_over(
    cluster: &Cluster,
    node: &str,
    slot: u64,
    reason: Option<&str>,
) -> Box<dyn LogWriter> {
    cluster.assign(node);
    let gap = Checkpoint::new(pgcapture_engine::lsn::Lsn(commit_lsn(slot).0 - 1), u32::MAX);
    cluster.apply(Command::RecordMissingRange {
        name: SOURCE.to_owned(),
        epoch: cluster.epoch(),
        until: gap,
        reason: reason.map(str::to_owned),
    });
    let mut writer = cluster.writer(node).await;
    let origin = Origin {
        previous: Some(last_of(3)),
        resume_lsn: commit_lsn(3),
    };
    writer.reset(origin).await.unwrap();
    let message = Message {
        r#type: Some(Type::Gap(Gap::default())),
    };
    let mut builder = BatchBuilder::default();
    builder.push(gap, EntryKind::Gap, &message.encode_to_vec());
    let gap = builder.finish(commit_lsn(slot), commit_time(3));
    writer.append(gap).await.unwrap();
    writer.flush().await.unwrap();
    writer
}

async fn reader(cluster: &Cluster, after: u64) -> Box<dyn LogReader> {
    let routed = cluster.node("c").routes.log(SOURCE);
    routed.ready(TIMEOUT).await.unwrap();
    let start = Start::After(last_of(after));
    routed.open_reader(start).await.unwrap()
}

async fn read(reader: &mut Box<dyn LogReader>, count: usize) -> Vec<Checkpoint> {
    let mut seen = Vec::new();
    let read = async {
        while seen.len() < count {
            collect(&reader.next().await.unwrap(), &mut seen);
        }
    };
    with_timeout("the entries", read).await;
    seen
}

#[tokio::test]
async fn a_missing_range_is_fetched_from_the_node_that_has_it() {
    let (cluster, _writer) = taken_over(8, Some("wal_guard")).await;
    // Like a session, the test keeps the routed change log for as long as its readers.
    let _routed = cluster.node("c").routes.log(SOURCE);
    let wanted = checkpoints(4..=12, ROWS);
    let mut slow = reader(&cluster, 3).await;
    assert_eq!(read(&mut slow, wanted.len()).await, wanted);
    assert!(slow.try_next().await.unwrap().is_none());
    // Start in the middle of the missing range, and after it.
    for after in [5, 7, 8] {
        let wanted = checkpoints(after + 1..=12, ROWS);
        let mut reader = reader(&cluster, after).await;
        assert_eq!(read(&mut reader, wanted.len()).await, wanted, "{after}");
    }
    // Move the source back to the node that has everything.
    cluster.assign("a");
    let mut writer = cluster.writer("a").await;
    append_all(&mut writer, 10..=14, ROWS).await;
    let wanted = checkpoints(4..=14, ROWS);
    let mut slow = reader(&cluster, 3).await;
    assert_eq!(read(&mut slow, wanted.len()).await, wanted);
}

#[tokio::test]
async fn a_missing_range_is_fetched_from_two_earlier_owners_that_do_not_overlap() {
    let cluster = three_nodes().await;
    let mut writer = cluster.writer("a").await;
    append_all(&mut writer, 1..=5, ROWS).await;
    let idle = Batch::progress(commit_lsn(6), commit_time(5));
    writer.append(idle).await.unwrap();
    writer.flush().await.unwrap();
    let mut writer = take_over(&cluster, "b", 6, Some("wal_guard")).await;
    append_all(&mut writer, 6..=9, ROWS).await;
    let mut writer = take_over(&cluster, "c", 9, Some("wal_guard")).await;
    append_all(&mut writer, 9..=12, ROWS).await;
    let _routed = cluster.node("c").routes.log(SOURCE);
    let wanted = checkpoints(4..=12, ROWS);
    let mut slow = reader(&cluster, 3).await;
    assert_eq!(read(&mut slow, wanted.len()).await, wanted);
}

#[tokio::test]
async fn a_reader_waits_for_an_unreachable_node_until_it_is_removed() {
    let (mut cluster, _writer) = taken_over(8, Some("wal_guard")).await;
    cluster.kill("a");
    let _routed = cluster.node("c").routes.log(SOURCE);
    let mut slow = reader(&cluster, 3).await;
    let waits = tokio::time::timeout(Duration::from_secs(1), slow.next()).await;
    assert!(waits.is_err(), "{waits:?}");
    // A reader that starts after the missing range does not wait.
    let mut other = reader(&cluster, 8).await;
    let wanted = checkpoints(9..=12, ROWS);
    assert_eq!(read(&mut other, wanted.len()).await, wanted);
    let name = "a".to_owned();
    cluster.apply(Command::RemoveNode { name });
    let reported = read(&mut slow, 1).await;
    assert_eq!(reported[0].seq, u32::MAX, "the gap: {reported:?}");
}

#[tokio::test]
async fn a_rewound_reader_is_rejected_when_no_node_has_the_range() {
    let (mut cluster, _writer) = taken_over(8, None).await;
    cluster.kill("a");
    let name = "a".to_owned();
    cluster.apply(Command::RemoveNode { name });
    let mut slow = reader(&cluster, 3).await;
    match slow.next().await {
        Err(LogError::Removed { earliest, .. }) => assert_eq!(earliest.lsn, commit_lsn(8)),
        other => panic!("{other:?}"),
    }
}

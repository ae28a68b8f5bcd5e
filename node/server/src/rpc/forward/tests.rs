//! Tests of target selection, forwarded metadata, and errors for unreachable nodes.

use std::convert::Infallible;

use http_body::Frame;
use http_body_util::StreamBody;
use pgcapture_actors::{
    consensus::ProposeError,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::cluster::SourceState;
use pgcapture_proto::{
    admin::v1::{GetNodeRequest, Node},
    status::status,
};
use tokio::net::TcpListener;
use tonic::{
    service::Routes,
    transport::{Server, server::TcpIncoming},
};

use super::*;
use crate::{
    rpc::{auth::methods::is_listed, trailers},
    testing::{FakeConsensus, add_node, add_source, refusing},
};

/// Builds node `n1` with a peer `n2` that refuses connections. `n2` owns `shop`, `n1` owns `audit`,
/// and the non-member `gone` owns `old`.
fn forward() -> Forward {
    let given = FakeConsensus::default();
    given.apply([add_node(1, refusing()), add_node(2, refusing())]);
    let owners = [("shop", "n2"), ("audit", "n1"), ("old", "gone")];
    let sources = owners.map(|(name, node)| {
        let source = SourceState {
            owner: Some(node.to_owned()),
            ..SourceState::default()
        };
        (name.to_owned(), source)
    });
    given
        .state
        .send_modify(|state| Arc::make_mut(state).sources = sources.into());
    Forward {
        node: "n1".to_owned(),
        peers: Peers::default(),
        consensus: Arc::new(given),
    }
}

#[tokio::test]
async fn a_request_is_forwarded_to_the_source_owner_at_most_once() {
    let forward = forward();
    let request = Request::new(());
    let target = forward.owner(&request, "shop").unwrap();
    assert_eq!(target.name, "n2");
    for here in ["audit", "old", "unknown"] {
        assert_eq!(forward.owner(&request, here), None, "{here}");
    }
    let passed = forwarded_request(request, "n2");
    assert!(is_forwarded(&passed));
    assert_eq!(
        forward.owner(&passed, "shop"),
        None,
        "a forwarded request must not be forwarded again"
    );
    let others = forward.others();
    assert_eq!(others.len(), 1, "this node is not asked: {others:?}");
}

#[tokio::test]
async fn forwarding_keeps_the_deadline_and_drops_the_callers_credentials() {
    let mut request = Request::new(());
    request.set_timeout(Duration::from_secs(3));
    let secret = MetadataValue::from_static("Bearer of the caller");
    request.metadata_mut().insert("authorization", secret);
    let passed = forwarded_request(request, "n1");
    assert_eq!(
        deadline::of(passed.metadata()),
        Some(Duration::from_secs(3))
    );
    assert!(passed.metadata().get("authorization").is_none());
    let endless = forwarded_request(Request::new(()), "n1");
    assert_eq!(deadline::of(endless.metadata()), Some(FORWARD_TIMEOUT));
    let mut long_timeout = Request::new(());
    long_timeout.set_timeout(4 * FORWARD_TIMEOUT);
    let passed = forwarded_request(long_timeout, "n1");
    assert_eq!(deadline::of(passed.metadata()), Some(4 * FORWARD_TIMEOUT));
}

#[tokio::test]
async fn an_unreachable_node_is_reported_by_name_with_a_next_step() {
    let forward = forward();
    let target = forward.owner(&Request::new(()), "shop").unwrap();
    let request = part(GetNodeRequest {});
    let call = forward.send::<_, Node>(&target, "Admin/GetNode", &request);
    let status = call.await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    let code = status.metadata().get(CODE_KEY).unwrap();
    assert_eq!(code.to_str().unwrap(), "PGC-N18");
    assert!(
        status.message().contains("node n2 at 127.0.0.1:"),
        "{status}"
    );
    assert!(status.message().contains("refused"), "{status}");
    assert!(status.message().contains("; next: "), "{status}");
}

#[tokio::test]
async fn a_rejection_from_the_target_node_is_returned_unchanged() {
    let target = Target {
        name: "n2".to_owned(),
        address: String::new(),
    };
    let rejected = || status("PGC-N04", "its disk is full", "free space");
    let unchanged = target.map_unreachable(rejected());
    assert_eq!(unchanged.message(), rejected().message());
    let missing = target.map_unreachable(Status::not_found("unknown source"));
    assert_eq!(missing.code(), Code::NotFound);
}

/// Starts a node that responds to every call with an empty message.
async fn accepting_node() -> (Target, Task<Result<(), tonic::transport::Error>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let respond = async || {
        let frames = [
            Frame::data(Bytes::from_static(&[0; 5])),
            Frame::trailers(trailers(&Status::ok(""))),
        ];
        let body = StreamBody::new(futures_util::stream::iter(frames.map(Ok::<_, Infallible>)));
        (
            [("content-type", "application/grpc")],
            axum::body::Body::new(body),
        )
    };
    let routes = Routes::from(axum::Router::new().fallback(respond));
    let serve = Server::builder()
        .add_routes(routes)
        .serve_with_incoming(TcpIncoming::from(listener));
    let name = "n2".to_owned();
    (
        Target { name, address },
        spawn(TaskKind::Server, "accepting", serve),
    )
}

#[tokio::test]
async fn a_node_applies_a_forwarded_change_before_it_responds() {
    let consensus = Arc::new(FakeConsensus::default());
    let added = add_source("shop", "postgres://db/shop");
    consensus.unapplied.lock().unwrap().push(added);
    let forward = Forward {
        consensus: Arc::<FakeConsensus>::clone(&consensus),
        ..forward()
    };
    let (target, _server) = accepting_node().await;
    let is_applied_after = async |method| {
        let request = Request::new(());
        forward
            .send::<_, ()>(&target, method, &request)
            .await
            .unwrap();
        forward.state().sources.contains_key("shop")
    };
    assert!(
        !is_applied_after("Admin/GetSource").await,
        "a read needs no quorum"
    );

    let no_quorum = || ProposeError::Unavailable {
        reason: String::new(),
    };
    *consensus.rejection.lock().unwrap() = Some(no_quorum);
    assert!(
        !is_applied_after("Upgrades/StartUpgrade").await,
        "the operation succeeds even so"
    );

    *consensus.rejection.lock().unwrap() = None;
    assert!(is_applied_after("Upgrades/StartUpgrade").await);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_quorum_stops_catching_up_before_the_callers_deadline() {
    let forward = Forward {
        consensus: Arc::new(FakeConsensus {
            catch_up_delay: Duration::from_hours(1),
            ..FakeConsensus::default()
        }),
        ..forward()
    };
    let seconds = Duration::from_secs;
    for (deadline, elapsed, expected) in [(30, 1, 2), (30, 28, 1), (30, 31, 0)] {
        let (mut request, started) = (Request::new(()), Instant::now());
        request.set_timeout(seconds(deadline));
        forward.catch_up(&request, seconds(elapsed)).await;
        assert_eq!(started.elapsed(), seconds(expected), "after {elapsed} s");
    }
}

/// The compiler does not check these method names, and a call to a misspelled one would look like
/// an unreachable node.
#[test]
fn every_forwarded_method_exists() {
    for service in [
        include_str!("../admin.rs"),
        include_str!("../cluster.rs"),
        include_str!("../replicas.rs"),
        include_str!("../upgrades.rs"),
        include_str!("dumps.rs"),
    ] {
        let is_word = |part: &str| {
            part.starts_with(char::is_uppercase) && part.chars().all(char::is_alphabetic)
        };
        let is_method = |text: &&str| text.contains('/') && text.split('/').all(is_word);
        let methods: Vec<_> = service.split('"').filter(is_method).collect();
        assert!(!methods.is_empty());
        for method in methods {
            assert!(
                is_listed(&format!("/pgcapture.admin.v1.{method}")),
                "{method}"
            );
        }
    }
}

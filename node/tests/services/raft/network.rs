//! Messages from another cluster or protocol version are rejected, and a node that receives nothing
//! does not disrupt the others.

use pgcapture_engine::cluster::VersionRange;
use pgcapture_harness::Link;
use pgcapture_proto::peer::v1::{Envelope, RaftMessage, raft_client::RaftClient};
use tonic::Code;

use super::harness::{TestHost, add_source, leader, start_all};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_and_another_protocol_are_refused() {
    let host = TestHost::new("n1");
    let node = host.start(&[]).ready().await;
    let address = format!("http://{}", host.listen);
    let mut client = RaftClient::connect(address).await.unwrap();
    let own = node.raft.identity().clone();
    let newer = VersionRange::OURS.newest + 1;
    let cases = [
        (1, own.cluster.0 ^ 1, Code::FailedPrecondition, "PGC-R03"),
        (newer, own.cluster.0, Code::FailedPrecondition, "PGC-R04"),
    ];
    for (protocol, cluster, code, text) in cases {
        let message = RaftMessage {
            envelope: Some(Envelope {
                protocol,
                cluster: cluster.to_be_bytes().to_vec().into(),
                from: 2,
                to: own.id,
            }),
            body: vec![1, 2, 3].into(),
        };
        let term = node.raft.status().term;
        for _ in 0..2 {
            let rejected = client.append_entries(message.clone()).await.unwrap_err();
            assert_eq!(rejected.code(), code);
            assert!(rejected.message().starts_with(text), "{rejected}");
            let rejected = client.vote(message.clone()).await.unwrap_err();
            assert_eq!(rejected.code(), code);
        }
        assert_eq!(node.raft.status().term, term);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_node_does_not_raise_the_term() {
    // Only the third node has a short election timeout. The first bootstraps and leads the cluster,
    // so any new term comes from the third.
    let mut hosts = [
        TestHost::without_elections("n1"),
        TestHost::without_elections("n2"),
        TestHost::new("n3"),
    ];
    // While this link is silenced, messages to the third node are dropped, but its own requests
    // still get through.
    let link = Link::to(hosts[2].listen.port()).unwrap();
    hosts[2].address = format!("127.0.0.1:{}", link.port());
    let nodes = start_all(&hosts).await;
    let leading = leader(&nodes[..2]).await;
    let term = nodes[leading].raft.status().term;
    link.silence().await.unwrap();
    // Wait for several election timeouts, while the other nodes keep committing.
    for index in 0..8 {
        let other = &nodes[1 - leading];
        other
            .commit(add_source(&format!("s{index}")))
            .await
            .unwrap();
        let waited = nodes[2].raft.wait_until(|status| status.term > term);
        let pause = std::time::Duration::from_millis(400);
        let raised = tokio::time::timeout(pause, waited).await;
        assert!(
            raised.is_err(),
            "the node that receives no messages raised the term"
        );
    }
    link.heal().await.unwrap();
    nodes[2].until_source("s7").await;
    assert_eq!(nodes[leading].raft.status().term, term);
    assert!(nodes[leading].is_leader());
}

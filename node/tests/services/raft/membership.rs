//! Membership changes: nodes join, leave and transfer leadership.

use std::time::Duration;

use pgcapture_actors::consensus::Consensus as _;
use pgcapture_engine::cluster::{
    Command, CommandResponse, liveness::HEARTBEAT_TIMEOUT, membership::Difference,
};
use pgcapture_node::{
    peers::Peers,
    raft::{GroupStatus, NodeSpec, RaftTiming, compare_peers},
};
use pgcapture_proto::peer::v1::{IdentifyRequest, raft_client::RaftClient};
use tokio::{sync::watch, time::Instant};

use super::harness::{TestHost, add_source, addresses, leader, start_all, three_nodes, voters};
use crate::wait::{watch_for, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standalone_node_replicates_its_state_to_joining_nodes() {
    let first = TestHost::new("n1");
    // Run standalone first. This state is in no Raft log.
    let alone = first.start(&[]).ready().await;
    let added = alone.propose(add_source("shop")).await;
    assert_eq!(added.unwrap(), CommandResponse::Done);
    alone.kill().await;

    let hosts = [first, TestHost::new("n2")];
    let peers = addresses(&hosts);
    let second = hosts[1].start(&peers);
    let first = hosts[0].start(&peers).ready().await;
    let second = second.ready().await;
    assert!(second.raft.state().borrow().sources.contains_key("shop"));
    assert_eq!(
        second.raft.identity().cluster,
        first.raft.identity().cluster
    );
    second
        .wait("two voters", |status| voters(status) == 2)
        .await;
    assert_eq!(
        second.commit(add_source("two")).await.unwrap(),
        CommandResponse::Done
    );
    first.until_source("two").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_while_another_hangs_becomes_a_voter() {
    // A leader starts no membership change once its lease has expired, and the paused node does not
    // renew it.
    let mut hosts = [
        TestHost::without_elections("n1"),
        TestHost::new("n2"),
        TestHost::new("n3"),
    ];
    let peers = addresses(&hosts);
    let alone = hosts[0].start(&[]).ready().await;
    alone.kill().await;
    let (first, second) = (hosts[0].start(&peers), hosts[1].start(&peers));
    let (first, second) = (first.ready().await, second.ready().await);
    first.wait("two voters", |status| voters(status) == 2).await;
    let third = hosts[2].start(&peers);
    let learns = |status: &GroupStatus| {
        let mut members = status.members.iter();
        members.any(|it| it.node.name == "n3" && it.lag.is_some())
    };
    first.wait("n3 to become a learner", learns).await;
    let hanging = second.freeze().await;
    let has_started =
        |status: &GroupStatus| status.last_log > status.committed || voters(status) == 3;
    first
        .wait("the promotion of n3 to start", has_started)
        .await;
    // Kill the leader that started the membership change, before it can complete the second half.
    first.kill().await;
    hosts[0].pace = RaftTiming::default();
    let first = hosts[0].start(&peers);
    drop(hanging);
    let (first, third) = (first.ready().await, third.ready().await);
    for node in [&first, &second, &third] {
        node.wait("three voters", |status| voters(status) == 3)
            .await;
    }
    second.kill().await;
    first.commit(add_source("after")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_can_rejoin_only_after_it_is_removed() {
    let (mut hosts, mut nodes) = three_nodes().await;
    nodes.pop().unwrap().kill().await;
    let mut wiped = hosts.pop().unwrap();
    wiped.folder = tempfile::tempdir().unwrap();
    let peers = addresses(&hosts);
    let error = wiped.start(&peers).rejected().await;
    let text = error.to_string();
    assert!(text.starts_with("PGC-R05"), "{text}");
    assert!(text.contains("pgcapture cluster remove n3"), "{text}");

    nodes[1]
        .run(|raft| Box::pin(async move { raft.remove("n3").await }))
        .await
        .unwrap();
    let back = wiped.start(&peers).ready().await;
    back.wait("three voters again", |status| voters(status) == 3)
        .await;
    let id = back.raft.identity().id;
    assert_eq!(id, 4, "a node ID is never reused");
}

/// Returns the cluster id reported by the node at `address`, retrying until it responds.
async fn cluster_at(address: &str) -> Vec<u8> {
    let probing = async {
        loop {
            let client = RaftClient::connect(format!("http://{address}")).await;
            let request = IdentifyRequest::default();
            if let Ok(mut client) = client
                && let Ok(response) = client.identify(request).await
            {
                return response.into_inner().cluster.to_vec();
            }
        }
    };
    with_timeout("a starting node to respond", probing).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_does_not_bootstrap_a_second_cluster_while_peers_start() {
    let (mut hosts, nodes) = three_nodes().await;
    let cluster = nodes[0].raft.identity().cluster.0.to_be_bytes();
    for node in nodes {
        node.kill().await;
    }
    // Wipe the first node in the list, which bootstraps a cluster once all the others are waiting.
    hosts[0].folder = tempfile::tempdir().unwrap();
    let peers = addresses(&hosts);
    let (hold, is_held) = watch::channel(true);
    let others = [1, 2].map(|index: usize| hosts[index].start_held(&peers, is_held.clone()));
    for host in &hosts[1..] {
        assert_eq!(cluster_at(&host.address).await, cluster);
    }
    let wiped = hosts[0].start(&peers);
    // The node keeps retrying while no peer can admit it. If it were to bootstrap a cluster, it
    // would do so in its first round.
    assert_eq!(cluster_at(&hosts[0].address).await, Vec::<u8>::new());
    hold.send_replace(false);
    let mut back = Vec::new();
    for other in others {
        back.push(other.ready().await);
    }
    leader(&back).await;
    let error = wiped.rejected().await;
    assert!(error.to_string().starts_with("PGC-R05"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_handed_over_and_a_leader_can_be_removed() {
    let (_hosts, nodes) = three_nodes().await;
    let leading = leader(&nodes).await;
    let successor = (leading + 1) % 3;
    let name = nodes[successor].name().to_owned();
    let via = (leading + 2) % 3;
    nodes[via].hand_over_to(&name).await;
    watch_for(nodes[successor].raft.leadership(), |now| now.is_me).await;

    let name = nodes[successor].name().to_owned();
    let removed = nodes[via].run(|raft| Box::pin(async move { raft.remove(&name).await }));
    removed.await.unwrap();
    let removed_name = nodes[successor].name();
    for node in [&nodes[leading], &nodes[via]] {
        node.wait("two are left", |status| {
            let is_left = status
                .members
                .iter()
                .all(|member| member.node.name != removed_name);
            let leads = status
                .leader
                .as_deref()
                .is_some_and(|leader| leader != removed_name);
            is_left && leads && voters(status) == 2
        })
        .await;
    }
    nodes[via].commit(add_source("shop")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_not_transferred_to_a_node_that_is_down() {
    // A leader that has started a transfer accepts no proposals until the next election, and these
    // nodes hold none.
    let hosts = ["n1", "n2", "n3"].map(TestHost::without_elections);
    let mut nodes = start_all(&hosts).await;
    let leading = leader(&nodes).await;
    let victim = nodes.remove((leading + 1) % 3);
    let name = victim.name().to_owned();
    victim.kill().await;
    let leading = &nodes[leader(&nodes).await];
    leading.commit(add_source("shop")).await.unwrap();
    let mut paused = false;
    let mut agree = async || {
        paused = !paused;
        let name = "shop".to_owned();
        let committed = leading.commit(Command::SetPaused { name, paused });
        committed.await.unwrap();
    };
    let started = Instant::now();
    while started.elapsed() < HEARTBEAT_TIMEOUT {
        agree().await;
    }
    let transferred = leading.run(|raft| Box::pin(async move { raft.transfer(&name).await }));
    let agreeing = async {
        loop {
            agree().await;
        }
    };
    let rejected = tokio::select! {
        transferred = transferred => transferred.is_err(),
        () = agreeing => false,
    };
    leading.commit(add_source("after")).await.unwrap();
    assert!(rejected && leading.is_leader());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_voter_cannot_be_removed() {
    let host = TestHost::new("n1");
    let node = host.start(&[]).ready().await;
    let error = node
        .run(|raft| Box::pin(async move { raft.remove("n1").await }))
        .await;
    assert!(error.unwrap_err().to_string().starts_with("PGC-R08"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn differences_between_peer_lists_are_reported() {
    let (hosts, _nodes) = three_nodes().await;
    let mut spec = NodeSpec {
        name: "n9".to_owned(),
        address: hosts[0].address.clone(),
        peers: addresses(&hosts),
    };
    let peers = Peers::default();
    let reported = with_timeout("all peers to respond", compare_peers(&spec, &peers)).await;
    assert_eq!(reported, []);
    // The order matters only before the cluster exists.
    spec.peers.reverse();
    let reported = with_timeout("all peers to respond", compare_peers(&spec, &peers)).await;
    assert_eq!(reported, []);
    spec.peers.pop();
    let reported = with_timeout("all peers to respond", compare_peers(&spec, &peers)).await;
    assert_eq!(reported.len(), 2, "{reported:?}");
    assert!(
        reported
            .iter()
            .all(|it| matches!(it, Difference::List { .. }))
    );
}

/// Nodes that are looking for a cluster poll each other ten times in this period.
const MANY_ROUNDS: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_different_peer_lists_do_not_bootstrap_a_cluster() {
    let hosts = [TestHost::new("n1"), TestHost::new("n2")];
    let mut peers = addresses(&hosts);
    let first = hosts[0].start(&peers);
    peers.reverse();
    let second = hosts[1].start(&peers);
    // Each node is first in its own list, so both would bootstrap a cluster.
    let asking = NodeSpec {
        name: "n9".to_owned(),
        address: "elsewhere:1".to_owned(),
        peers: addresses(&hosts),
    };
    let reported = with_timeout(
        "both peers to respond",
        compare_peers(&asking, &Peers::default()),
    )
    .await;
    assert_eq!(reported, []);
    let bootstrapped = async {
        while cluster_at(&hosts[0].address).await.is_empty()
            && cluster_at(&hosts[1].address).await.is_empty()
        {}
    };
    let bootstrapped = tokio::time::timeout(MANY_ROUNDS, bootstrapped).await;
    assert!(bootstrapped.is_err(), "a cluster was bootstrapped");
    second.stop().await;
    // With identical lists, they form a cluster.
    let second = hosts[1].start(&addresses(&hosts));
    let (first, second) = (first.ready().await, second.ready().await);
    assert_eq!(
        first.raft.identity().cluster,
        second.raft.identity().cluster
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_still_commits_after_a_leadership_transfer_to_a_dead_node() {
    let (_hosts, mut nodes) = three_nodes().await;
    let dead = (leader(&nodes).await + 1) % 3;
    let name = nodes[dead].name().to_owned();
    nodes.remove(dead).kill().await;
    let leading = leader(&nodes).await;
    let transferred =
        nodes[leading].run(|raft| Box::pin(async move { raft.transfer(&name).await }));
    let error = transferred.await.unwrap_err();
    assert!(error.to_string().starts_with("PGC-R01"), "{error}");
    nodes[0].commit(add_source("after")).await.unwrap();
}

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

    let places = [first, TestHost::new("n2")];
    let peers = addresses(&places);
    let second = places[1].start(&peers);
    let first = places[0].start(&peers).ready().await;
    let second = second.ready().await;
    assert!(second.raft.state().borrow().sources.contains_key("shop"));
    assert_eq!(
        second.raft.identity().cluster,
        first.raft.identity().cluster
    );
    second.wait("both vote", |status| voters(status) == 2).await;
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
    let mut places = [
        TestHost::without_elections("n1"),
        TestHost::new("n2"),
        TestHost::new("n3"),
    ];
    let peers = addresses(&places);
    let alone = places[0].start(&[]).ready().await;
    alone.kill().await;
    let (first, second) = (places[0].start(&peers), places[1].start(&peers));
    let (first, second) = (first.ready().await, second.ready().await);
    first.wait("two vote", |status| voters(status) == 2).await;
    let third = places[2].start(&peers);
    let learns = |status: &GroupStatus| {
        let mut members = status.members.iter();
        members.any(|it| it.node.name == "n3" && it.lag.is_some())
    };
    first.wait("the third one learns", learns).await;
    let hanging = second.freeze().await;
    let is_begun = |status: &GroupStatus| status.last_log > status.committed || voters(status) == 3;
    first.wait("its vote is under way", is_begun).await;
    // Kill the leader that started the membership change, before it can complete the second half.
    first.kill().await;
    places[0].pace = RaftTiming::default();
    let first = places[0].start(&peers);
    drop(hanging);
    let (first, third) = (first.ready().await, third.ready().await);
    for node in [&first, &second, &third] {
        node.wait("three vote", |status| voters(status) == 3).await;
    }
    second.kill().await;
    first.commit(add_source("after")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_can_rejoin_only_after_it_is_removed() {
    let (mut places, mut nodes) = three_nodes().await;
    nodes.pop().unwrap().kill().await;
    let mut wiped = places.pop().unwrap();
    wiped.folder = tempfile::tempdir().unwrap();
    let peers = addresses(&places);
    let error = wiped.start(&peers).rejected().await;
    let text = error.to_string();
    assert!(text.starts_with("PGC-R05"), "{text}");
    assert!(text.contains("pgcapture cluster remove n3"), "{text}");

    nodes[1]
        .run(|raft| Box::pin(async move { raft.remove("n3").await }))
        .await
        .unwrap();
    let back = wiped.start(&peers).ready().await;
    back.wait("three vote again", |status| voters(status) == 3)
        .await;
    let id = back.raft.identity().id;
    assert_eq!(id, 4, "a number is never given twice");
}

/// Returns the cluster id reported by the node at `address`, retrying until it responds.
async fn cluster_at(address: &str) -> Vec<u8> {
    let asked = async {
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
    with_timeout("a node that starts answers", asked).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_does_not_bootstrap_a_second_cluster_while_peers_start() {
    let (mut places, nodes) = three_nodes().await;
    let cluster = nodes[0].raft.identity().cluster.0.to_be_bytes();
    for node in nodes {
        node.kill().await;
    }
    // Wipe the first node in the list, which bootstraps a cluster once all the others are waiting.
    places[0].folder = tempfile::tempdir().unwrap();
    let peers = addresses(&places);
    let (hold, is_held) = watch::channel(true);
    let others = [1, 2].map(|index: usize| places[index].start_held(&peers, is_held.clone()));
    for place in &places[1..] {
        assert_eq!(cluster_at(&place.address).await, cluster);
    }
    let wiped = places[0].start(&peers);
    // The node keeps retrying while no peer can admit it. If it were to bootstrap a cluster, it
    // would do so in its first round.
    assert_eq!(cluster_at(&places[0].address).await, Vec::<u8>::new());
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
    let (_places, nodes) = three_nodes().await;
    let leading = leader(&nodes).await;
    let successor = (leading + 1) % 3;
    let name = nodes[successor].name().to_owned();
    let asked = (leading + 2) % 3;
    nodes[asked].hand_over_to(&name).await;
    watch_for(nodes[successor].raft.leadership(), |now| now.is_me).await;

    let name = nodes[successor].name().to_owned();
    let removed = nodes[asked].run(|raft| Box::pin(async move { raft.remove(&name).await }));
    removed.await.unwrap();
    let gone = nodes[successor].name();
    for node in [&nodes[leading], &nodes[asked]] {
        node.wait("two are left", |status| {
            let is_left = status.members.iter().all(|member| member.node.name != gone);
            let leads = status
                .leader
                .as_deref()
                .is_some_and(|leader| leader != gone);
            is_left && leads && voters(status) == 2
        })
        .await;
    }
    nodes[asked].commit(add_source("shop")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_not_transferred_to_a_node_that_is_down() {
    // A leader that has started a transfer accepts no proposals until the next election, and these
    // nodes hold none.
    let places = ["n1", "n2", "n3"].map(TestHost::without_elections);
    let mut nodes = start_all(&places).await;
    let leading = leader(&nodes).await;
    let gone = nodes.remove((leading + 1) % 3);
    let name = gone.name().to_owned();
    gone.kill().await;
    let leading = &nodes[leader(&nodes).await];
    leading.commit(add_source("shop")).await.unwrap();
    let mut paused = false;
    let mut agree = async || {
        paused = !paused;
        let name = "shop".to_owned();
        let agreed = leading.commit(Command::SetPaused { name, paused });
        agreed.await.unwrap();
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
    let place = TestHost::new("n1");
    let node = place.start(&[]).ready().await;
    let error = node
        .run(|raft| Box::pin(async move { raft.remove("n1").await }))
        .await;
    assert!(error.unwrap_err().to_string().starts_with("PGC-R08"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn differences_between_peer_lists_are_reported() {
    let (places, _nodes) = three_nodes().await;
    let mut spec = NodeSpec {
        name: "n9".to_owned(),
        address: places[0].address.clone(),
        peers: addresses(&places),
    };
    let peers = Peers::default();
    let reported = with_timeout("all answer", compare_peers(&spec, &peers)).await;
    assert_eq!(reported, []);
    // The order matters only before the cluster exists.
    spec.peers.reverse();
    let reported = with_timeout("all answer", compare_peers(&spec, &peers)).await;
    assert_eq!(reported, []);
    spec.peers.pop();
    let reported = with_timeout("all answer", compare_peers(&spec, &peers)).await;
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
    let places = [TestHost::new("n1"), TestHost::new("n2")];
    let mut peers = addresses(&places);
    let first = places[0].start(&peers);
    peers.reverse();
    let second = places[1].start(&peers);
    // Each node is first in its own list, so both would bootstrap a cluster.
    let asking = NodeSpec {
        name: "n9".to_owned(),
        address: "elsewhere:1".to_owned(),
        peers: addresses(&places),
    };
    let reported = with_timeout("both answer", compare_peers(&asking, &Peers::default())).await;
    assert_eq!(reported, []);
    let begun = async {
        while cluster_at(&places[0].address).await.is_empty()
            && cluster_at(&places[1].address).await.is_empty()
        {}
    };
    let begun = tokio::time::timeout(MANY_ROUNDS, begun).await;
    assert!(begun.is_err(), "a cluster was begun");
    second.stop().await;
    // With identical lists, they form a cluster.
    let second = places[1].start(&addresses(&places));
    let (first, second) = (first.ready().await, second.ready().await);
    assert_eq!(
        first.raft.identity().cluster,
        second.raft.identity().cluster
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_still_commits_after_a_leadership_transfer_to_a_dead_node() {
    let (_places, mut nodes) = three_nodes().await;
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

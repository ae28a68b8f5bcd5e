//! Nodes of adjacent protocol versions in one cluster. They have identical state, the next version
//! is committed once all nodes support it, and an incompatible node is rejected with an error code.

use std::sync::Arc;

use pgcapture_actors::consensus::{Consensus as _, ProposeError};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Command, CommandResponse, SourceRecord},
    codes,
    log::backend::LogBackend,
    slot::wal_guard::WalGuardOptions,
};
use pgcapture_node::raft::GroupStatus;

use super::harness::{Node, TestHost, add_source, addresses, assign, leader, start_all, voters};
use crate::support::source;

fn protocol(node: &Node) -> u32 {
    Arc::clone(&node.raft.state().borrow()).protocol()
}

async fn raised(node: &Node, to: u32) {
    let is_so = |status: &GroupStatus| status.protocol == to && status.holding_back.is_empty();
    node.wait("the version is raised", is_so).await;
}

async fn let_lead(node: &Node) {
    if !node.is_leader() {
        node.hand_over_to(node.name()).await;
    }
}

/// Assigns the next epoch. A proposal that timed out waiting for a quorum may still commit. The
/// retry is then rejected, but the epoch has been assigned.
async fn assign_after(node: &Node, epoch: u64) {
    let next = Epoch(epoch + 1);
    match node.propose(assign("shop", epoch)).await {
        Err(ProposeError::Unavailable { .. }) => {
            let again = node.commit(assign("shop", epoch)).await;
            let now = node.raft.state().borrow().sources["shop"].epoch;
            assert_eq!(now, next, "{again:?}");
        }
        assigned => assert_eq!(assigned.unwrap(), CommandResponse::Assigned(next)),
    }
}

/// Checks that all nodes have the same cluster state.
async fn assert_same(nodes: &[Node]) {
    let index = leader(nodes).await;
    let last = nodes[index].raft.status().last_log;
    let mut hashes = Vec::new();
    for node in nodes {
        node.wait("all is applied", |status| status.applied >= last)
            .await;
        let hash = node.run(|raft| Box::pin(async move { raft.hash().await }));
        hashes.push(hash.await.unwrap().sum);
    }
    assert!(
        hashes.windows(2).all(|pair| pair[0] == pair[1]),
        "{hashes:?}"
    );
}

async fn assert_rejected(host: &TestHost, peers: &[String]) {
    let error = host.start(peers).rejected().await;
    let code = codes::cluster::OTHER_PROTOCOL.code;
    assert_eq!(error.error_code().code, code, "{error}");
}

fn keep(epoch: u64, oid: u32) -> Command {
    Command::KeepPublication {
        name: "shop".to_owned(),
        epoch: Epoch(epoch),
        oid,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_upgraded_node_by_node() {
    let mut hosts: Vec<TestHost> = ["n1", "n2", "n3"]
        .map(|name| TestHost::with_versions(name, 1, 1))
        .into();
    let peers = addresses(&hosts);
    let mut nodes = start_all(&hosts).await;
    nodes[0].commit(add_source("shop")).await.unwrap();
    for (index, host) in hosts.iter_mut().enumerate() {
        nodes.remove(0).kill().await;
        host.versions.newest = 2;
        let node = host.start(&peers).ready().await;
        nodes.push(node);
        let epoch = index as u64;
        assign_after(&nodes[0], epoch).await;
        if index < 2 {
            assert_eq!(
                protocol(&nodes[2]),
                1,
                "one node does not support the new version yet"
            );
            assert!(nodes[2].propose(keep(epoch + 1, 7)).await.is_err());
            assert_same(&nodes).await;
        }
        // The result must not depend on which node leads.
        let_lead(&nodes[0]).await;
    }
    for node in &nodes {
        raised(node, 2).await;
    }
    let response = nodes[1].commit(keep(3, 7)).await;
    assert_eq!(response.unwrap(), CommandResponse::Done);
    assert_same(&nodes).await;
    // The raised version survives a kill and restart.
    nodes.remove(0).kill().await;
    nodes.push(hosts[0].start(&peers).ready().await);
    assert_eq!(protocol(&nodes[2]), 2);
    assert_same(&nodes).await;
    let state = Arc::clone(&nodes[2].raft.state().borrow());
    assert_eq!(state.sources["shop"].publication_oid, Some(7));
    // A downgrade to the older binary is rejected.
    nodes.pop().unwrap().kill().await;
    hosts[0].versions.newest = 1;
    assert_rejected(&hosts[0], &peers).await;
}

/// Returns a command that adds a source whose change log is a topic.
fn in_topic(name: &str) -> Command {
    Command::add(SourceRecord {
        source: source(name),
        wal: WalGuardOptions::default(),
        log: TOPIC.parse().unwrap(),
    })
}

const TOPIC: &str = "pulsar://broker/acme/cdc/shop";

#[tokio::test(flavor = "multi_thread")]
async fn a_pulsar_change_log_requires_support_on_every_node() {
    let mut hosts = vec![
        TestHost::with_versions("n1", 1, 4),
        TestHost::with_versions("n2", 1, 5),
        TestHost::with_versions("n3", 1, 5),
    ];
    let peers = addresses(&hosts);
    let mut nodes = start_all(&hosts).await;
    for node in &nodes {
        node.wait("version 4 to be committed", |status| status.protocol == 4)
            .await;
        let rejected = node.propose(in_topic("shop")).await.unwrap_err();
        assert!(rejected.to_string().contains("version 5"), "{rejected}");
    }
    nodes[1].commit(add_source("audit")).await.unwrap();
    assert_same(&nodes).await;
    nodes.remove(0).kill().await;
    hosts[0].versions.newest = 5;
    nodes.push(hosts[0].start(&peers).ready().await);
    for node in &nodes {
        raised(node, 5).await;
    }
    let added = nodes[0].commit(in_topic("shop")).await;
    assert_eq!(added.unwrap(), CommandResponse::Done);
    assert_same(&nodes).await;
    nodes.remove(0).kill().await;
    nodes.push(hosts[1].start(&peers).ready().await);
    assert_same(&nodes).await;
    for node in &nodes {
        let state = Arc::clone(&node.raft.state().borrow());
        assert_eq!(state.log_backend("shop"), &TOPIC.parse().unwrap());
        assert_eq!(state.log_backend("audit"), &LogBackend::Embedded);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_reports_the_nodes_that_block_a_protocol_upgrade() {
    // The old node bootstraps the cluster, because a newer node that is alone for a second would
    // commit its own version.
    let mut hosts = vec![
        TestHost::with_versions("n1", 1, 1),
        TestHost::with_versions("n2", 1, 2),
        TestHost::with_versions("n3", 1, 2),
    ];
    let peers = addresses(&hosts);
    let mut nodes = start_all(&hosts).await;
    let_lead(&nodes[1]).await;
    let is_reported = |status: &GroupStatus| status.holding_back == ["n1"];
    nodes[1]
        .wait("the leader to report the outdated node", is_reported)
        .await;
    // A node that is down still blocks the upgrade, because it may return with its old version.
    let old = nodes.remove(0);
    old.kill().await;
    hosts[0].versions.newest = 2;
    let_lead(&nodes[1]).await;
    nodes[1]
        .wait("the next leader to report the outdated node", is_reported)
        .await;
    assert_eq!(protocol(&nodes[1]), 1);
    let new = hosts[0].start(&peers).ready().await;
    for node in nodes.iter().chain([&new]) {
        raised(node, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_must_support_the_committed_protocol_version() {
    let (mut old, new) = (
        TestHost::with_versions("n1", 1, 1),
        TestHost::with_versions("n2", 1, 2),
    );
    let newest = TestHost::with_versions("n3", 2, 2);
    let peers = vec![old.address.clone()];
    let first = old.start(&[]).ready().await;
    assert_rejected(&newest, &peers).await;
    let second = new.start(&peers).ready().await;
    second
        .wait("two voters", |status| voters(status) == 2)
        .await;
    assert_rejected(&newest, &peers).await;
    assert_eq!((protocol(&first), protocol(&second)), (1, 1));
    // Upgrade the old node. From then on, the old version can neither return nor join.
    first.kill().await;
    old.versions = new.versions;
    let first = old.start(&peers).ready().await;
    raised(&first, 2).await;
    raised(&second, 2).await;
    assert_rejected(&TestHost::with_versions("n4", 1, 1), &peers).await;
    let third = newest.start(&peers).ready().await;
    third
        .wait("all nodes to be voters", |status| voters(status) == 3)
        .await;
    assert_same(&[first, second, third]).await;
}

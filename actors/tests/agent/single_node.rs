//! Agent tests for a single node, whose change log is authoritative. A lost change log is a gap. A
//! change log that is outdated because other nodes owned the source meanwhile is not.

use pgcapture_actors::agent::{AgentHandle, AgentState, Durability};
use pgcapture_engine::{codes, log::batch::EntryKind};

use super::{
    cluster::Cluster,
    world::{code_when, wait_for},
};
use crate::support::runtime::on_node_runtime;

/// Starts an agent in single-node mode, where no other node can take over.
fn start_alone(cluster: &mut Cluster, node: usize, epoch: u64) -> AgentHandle {
    let mut spec = cluster.spec(node, epoch);
    spec.durability = Durability::Log;
    cluster.start_with(node, spec)
}

#[test]
fn a_log_that_was_lost_is_a_declared_gap() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let agent = start_alone(&mut cluster, 0, 1);
        cluster.write("INSERT INTO t VALUES (1)").await;
        let cursor = cluster.consume_all();
        cluster.write("INSERT INTO t VALUES (2)").await;
        agent.drain().await;
        // Node 1's empty directory simulates the loss of node 0's change log.
        let agent = start_alone(&mut cluster, 1, 2);
        let code = code_when(&agent, AgentState::Halted).await;
        assert_eq!(code, codes::source::POSITION_AHEAD.code);
        assert!(agent.accept_gap());
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (9)").await;
        assert_eq!(cluster.kind_after(cursor).await, EntryKind::Gap);
        assert_eq!(cluster.inserted_ids().await, [9]);
        agent.drain().await;
    });
}

#[test]
fn the_last_node_of_a_cluster_resumes_from_the_slot() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        for (node, epoch) in [(0, 1), (1, 2)] {
            let agent = cluster.start(node, epoch);
            let insert = format!("INSERT INTO t VALUES ({epoch})");
            cluster.write(&insert).await;
            cluster.consume_all();
            agent.drain().await;
        }
        let cursor = cluster.consume_all();
        cluster.sql("INSERT INTO t VALUES (3)").await;
        // This node's change log ends where the other node took over.
        let agent = start_alone(&mut cluster, 0, 3);
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (4)").await;
        assert_eq!(cluster.state.declared().len(), 0);
        assert_eq!(cluster.kind_after(cursor).await, EntryKind::Begin);
        let ids = cluster.inserted_ids().await;
        assert!(ids.ends_with(&[3, 4]), "{ids:?}");
        agent.drain().await;
        // After a restart, the node resumes from its own change log.
        let agent = start_alone(&mut cluster, 0, 4);
        cluster.write("INSERT INTO t VALUES (5)").await;
        assert_eq!(cluster.inserted_ids().await, [ids, vec![5]].concat());
        agent.drain().await;
    });
}

#[test]
fn a_former_single_node_hands_over_an_idle_source_without_a_gap() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let agent = start_alone(&mut cluster, 0, 1);
        cluster.write("INSERT INTO t VALUES (1)").await;
        let cursor = cluster.consume_all();
        agent.drain().await;
        assert!(cluster.confirmed().await > cursor.lsn);
        // Other nodes have joined, so the slot is now authoritative.
        let agent = cluster.start(0, 2);
        cluster.attested_beyond(cursor.lsn).await;
        agent.drain().await;
        let agent = cluster.start(1, 3);
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (2)").await;
        assert_eq!(cluster.state.declared().len(), 0);
        assert_eq!(cluster.inserted_ids().await, [2]);
        agent.drain().await;
    });
}

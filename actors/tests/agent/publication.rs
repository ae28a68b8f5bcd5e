//! Tests a publication that is recreated while no agent is running, and a gap that has not been
//! accepted. The next owner declares both, regardless of its own change log.

use std::sync::{Arc, atomic::Ordering};

use pgcapture_actors::agent::AgentState;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::Gap,
    codes,
    log::batch::EntryKind,
    lsn::PgTime,
};

use super::{
    cluster::{Cluster, FakeClusterState},
    world::{Harness, code_when, wait_for},
};
use crate::support::{runtime::on_node_runtime, wait::watch_for};

/// Recreates the publication, writing row 2 while it does not exist.
async fn recreate_publication(harness: &Harness) {
    harness.sql("DROP PUBLICATION p").await;
    harness.sql("INSERT INTO t VALUES (2)").await;
    harness.sql("CREATE PUBLICATION p FOR TABLE t").await;
}

/// Moves the source to the second node, expects it to halt with `code`, then accepts the gap and
/// resumes.
async fn halt_and_resume(cluster: &mut Cluster, cursor: Option<Checkpoint>, code: &str) {
    let agent = cluster.start(1, 2);
    assert_eq!(code_when(&agent, AgentState::Halted).await, code);
    assert_eq!(cluster.inserted_ids().await, Vec::<i64>::new());
    let open = cluster.gaps().await;
    let ends: Vec<u64> = open.iter().map(|gap| gap.to_lsn).collect();
    assert_eq!(ends, [0], "{open:?}");
    // Restarting does not skip the gap.
    agent.drain().await;
    let agent = cluster.start(1, 3);
    wait_for(&agent, AgentState::Halted).await;
    assert_eq!(cluster.gaps().await.len(), 1);
    assert!(agent.accept_gap());
    wait_for(&agent, AgentState::Following).await;
    cluster.write("INSERT INTO t VALUES (9)").await;
    if let Some(cursor) = cursor {
        assert_eq!(cluster.kind_after(cursor).await, EntryKind::Gap);
    }
    assert_eq!(cluster.inserted_ids().await, [9]);
    cluster.consume_all();
    agent.drain().await;
    // The gap stays accepted for every later owner.
    let before = cluster.state.declared().len();
    let agent = cluster.start(0, 4);
    wait_for(&agent, AgentState::Following).await;
    cluster.write("INSERT INTO t VALUES (10)").await;
    assert_eq!(cluster.state.declared().len(), before);
    agent.drain().await;
}

#[test]
fn a_publication_recreated_while_a_source_moves_is_a_declared_gap() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let cursor = cluster.captured_one().await;
        let before = *cluster.state.publication.borrow();
        recreate_publication(&cluster.harness).await;
        let code = codes::source::PUBLICATION_DROPPED.code;
        halt_and_resume(&mut cluster, Some(cursor), code).await;
        let gaps = cluster.state.declared();
        assert!(gaps.iter().all(|gap| gap.reason == "publication_dropped"));
        let after = *cluster.state.publication.borrow();
        assert!(before.is_some() && after.is_some() && before != after);
    });
}

#[test]
fn a_gap_acceptance_stays_valid_until_capture_passes_the_gap() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        cluster.captured_one().await;
        recreate_publication(&cluster.harness).await;
        let agent = cluster.start(1, 2);
        wait_for(&agent, AgentState::Halted).await;
        // The slot is recreated, and then committing the publication's OID fails once.
        cluster.state.keep_failures.store(1, Ordering::SeqCst);
        assert!(agent.accept_gap());
        wait_for(&agent, AgentState::Following).await;
        assert_eq!(cluster.state.keep_failures.load(Ordering::SeqCst), 0);
        cluster.write("INSERT INTO t VALUES (9)").await;
        assert_eq!(cluster.inserted_ids().await, [9]);
        let gaps = cluster.gaps().await;
        assert!(gaps.last().is_some_and(|gap| gap.to_lsn > gap.from_lsn));
        agent.drain().await;
    });
}

#[test]
fn a_publication_oid_that_could_not_be_stored_is_stored_later() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        // Simulate the cluster state of an earlier version, during an upgrade of the cluster.
        let state = Arc::clone(&cluster.state);
        state.keeps_publication.store(false, Ordering::SeqCst);
        let agent = cluster.start(0, 1);
        cluster.write("INSERT INTO t VALUES (1)").await;
        assert_eq!(*cluster.state.publication.borrow(), None);
        state.keeps_publication.store(true, Ordering::SeqCst);
        // The OID is stored without restarting the agent.
        watch_for(cluster.state.publication.subscribe(), Option::is_some).await;
        assert_eq!(agent.status().borrow().state, AgentState::Following);
        agent.drain().await;
    });
}

#[test]
fn an_altered_publication_is_not_treated_as_recreated() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        cluster.captured_one().await;
        cluster.sql("CREATE TABLE u (id bigint PRIMARY KEY)").await;
        for statement in [
            "ALTER PUBLICATION p ADD TABLE u",
            "ALTER PUBLICATION p SET (publish = 'insert, update')",
            "ALTER PUBLICATION p RENAME TO q",
            "ALTER PUBLICATION q RENAME TO p",
        ] {
            cluster.sql(statement).await;
        }
        let agent = cluster.start(1, 2);
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (2)").await;
        assert_eq!(cluster.state.declared().len(), 0);
        agent.drain().await;
    });
}

/// Adds an open gap, as if an owner had declared it and then died along with its change log.
fn declare_open(state: &FakeClusterState, cursor: Checkpoint) {
    let mut gaps = state.gaps.lock().expect("the lock is not poisoned");
    gaps.push(Gap {
        from: cursor.lsn,
        to: None,
        reason: "publication_dropped".to_owned(),
        declared_at: PgTime(0),
    });
}

#[test]
fn an_unaccepted_gap_halts_the_next_owner() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let cursor = cluster.captured_one().await;
        declare_open(&cluster.state, cursor);
        let code = codes::source::PUBLICATION_DROPPED.code;
        halt_and_resume(&mut cluster, Some(cursor), code).await;
    });
}

#[test]
fn an_unaccepted_gap_halts_the_next_owner_even_without_consumers() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let cursor = cluster.captured_one().await;
        cluster.state.low_watermark.send_replace(None);
        declare_open(&cluster.state, cursor);
        let code = codes::source::PUBLICATION_DROPPED.code;
        halt_and_resume(&mut cluster, None, code).await;
    });
}

#[test]
fn a_publication_recreated_while_a_single_node_is_down_is_a_declared_gap() {
    on_node_runtime(async {
        let cluster = Cluster::new().await;
        let start = |epoch| {
            let mut spec = Harness::spec();
            spec.epoch = Epoch(epoch);
            let host = Arc::<FakeClusterState>::clone(&cluster.state);
            cluster.harness.start_at(spec, host)
        };
        let agent = start(1);
        cluster.write("INSERT INTO t VALUES (1)").await;
        agent.drain().await;
        recreate_publication(&cluster.harness).await;
        let agent = start(2);
        let code = codes::source::PUBLICATION_DROPPED.code;
        assert_eq!(code_when(&agent, AgentState::Halted).await, code);
        assert!(agent.accept_gap());
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (9)").await;
        let gaps = cluster.gaps().await;
        assert!(gaps.last().is_some_and(|gap| gap.to_lsn > gap.from_lsn));
        assert_eq!(cluster.inserted_ids().await, [1, 9]);
        agent.drain().await;
        let agent = start(3);
        wait_for(&agent, AgentState::Following).await;
        assert_eq!(cluster.gaps().await.len(), gaps.len());
        agent.drain().await;
    });
}

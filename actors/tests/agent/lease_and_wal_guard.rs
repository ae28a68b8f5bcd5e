//! Tests for losing and regaining the lease, and for a source that exceeds its retained WAL limit.

use pgcapture_actors::agent::{AgentState, Lease};
use pgcapture_engine::{
    codes,
    slot::wal_guard::{WalGuard, WalLevel, WalPolicy},
};
use pgcapture_harness::until;
use tokio::sync::watch;

use super::world::{Harness, code_when, wait_for, wait_for_code};
use crate::support::{
    runtime::on_node_runtime,
    server::{Address as _, Sql as _},
    wait::watch_for,
};

fn with_lease() -> (watch::Sender<bool>, pgcapture_actors::agent::AgentSpec) {
    let (keeper, lease) = watch::channel(true);
    let mut spec = Harness::spec();
    spec.lease = Lease::watched(lease);
    (keeper, spec)
}

async fn until_slot_is_free(harness: &Harness) {
    let active = "SELECT active FROM pg_replication_slots WHERE slot_name = 's'";
    harness.server.until(active, "f").await.unwrap();
}

#[test]
fn without_the_lease_nothing_is_published_and_the_slot_is_free() {
    on_node_runtime(async {
        // Use an in-memory change log. On disk, a batch accepted under the lease may become durable
        // after the lease is lost.
        let (harness, _) = Harness::in_memory().await;
        let (keeper, spec) = with_lease();
        let agent = harness.start(spec);
        harness.write("INSERT INTO t VALUES (1)").await;
        keeper.send_replace(false);
        wait_for_code(&agent, codes::source::LEASE_LOST.code).await;
        until_slot_is_free(&harness).await;
        let before = *harness.log.tail().borrow();
        harness.sql("INSERT INTO t VALUES (2)").await;
        assert_eq!(*harness.log.tail().borrow(), before);
        keeper.send_replace(true);
        harness.caught_up().await;
        assert_eq!(harness.inserted_ids().await, [1, 2]);
        // Dropping the lease's sender counts as losing the lease.
        drop(keeper);
        wait_for_code(&agent, codes::source::LEASE_LOST.code).await;
        until_slot_is_free(&harness).await;
        agent.drain().await;
    });
}

#[test]
fn losing_the_lease_mid_transaction_leaves_no_partial_transaction() {
    on_node_runtime(async {
        let (harness, memory) = Harness::in_memory().await;
        let (keeper, spec) = with_lease();
        let agent = harness.start(spec);
        wait_for(&agent, AgentState::Following).await;
        memory.hold();
        harness
            .sql("INSERT INTO t SELECT i, repeat('x', 100) FROM generate_series(1, 200000) i")
            .await;
        // Each poll lets the change log write its queued batches, which hold at most a third of the transaction.
        let a_part = async || {
            memory.release();
            memory.hold();
            match harness.log.tail().borrow().last {
                Some(last) if last.seq > 1_000 => Ok(()),
                last => Err(format!("{last:?}")),
            }
        };
        until("a part of it in the log", a_part).await.unwrap();
        keeper.send_replace(false);
        memory.release();
        wait_for_code(&agent, codes::source::LEASE_LOST.code).await;
        let end = harness.wal_end().await;
        let tail = *harness.log.tail().borrow();
        assert!(
            tail.resume_lsn < end,
            "resuming finds the transaction again: {tail:?}"
        );
        keeper.send_replace(true);
        harness.caught_up().await;
        // Every row appears exactly once, with none missing. Reading the change log also checks its
        // order.
        assert_eq!(
            harness.inserted_ids().await,
            (1..=200_000).collect::<Vec<i64>>()
        );
        agent.drain().await;
    });
}

fn guard(policy: WalPolicy) -> Option<WalGuard> {
    Some(WalGuard {
        limit_bytes: 20 << 20,
        alert_percent: 50,
        policy,
    })
}

/// Writes more WAL than the guard allows, without any captured changes.
async fn fill(harness: &Harness) {
    for _ in 0..2 {
        harness
            .sql("SELECT pg_logical_emit_message(false, 'fill', repeat('x', 12000000))")
            .await;
    }
}

#[test]
fn the_alert_policy_keeps_the_slot() {
    on_node_runtime(async {
        let (harness, memory) = Harness::in_memory().await;
        let mut spec = Harness::spec();
        spec.wal_guard = guard(WalPolicy::Alert);
        let agent = harness.start(spec);
        wait_for(&agent, AgentState::Following).await;
        memory.hold();
        harness.sql("INSERT INTO t VALUES (1)").await;
        fill(&harness).await;
        watch_for(agent.status(), |it| {
            it.wal_forecast.level == WalLevel::Reached
        })
        .await;
        memory.release();
        harness.caught_up().await;
        assert_eq!(harness.inserted_ids().await, [1]);
        assert_eq!(harness.gaps().await.len(), 0);
        agent.drain().await;
    });
}

#[test]
fn the_drop_policy_drops_the_slot_and_declares_a_gap() {
    on_node_runtime(async {
        // Use an in-memory change log, because the guard waits only briefly for the gap to be
        // written.
        let (harness, _) = Harness::in_memory().await;
        // An open transaction makes the slot retain WAL regardless of the confirmed LSN.
        let mut open = harness.server.connect("postgres").await;
        open.run("BEGIN; INSERT INTO t VALUES (0)").await;
        let mut spec = Harness::spec();
        spec.wal_guard = guard(WalPolicy::DropWithGap);
        let agent = harness.start(spec);
        harness.write("INSERT INTO t VALUES (1)").await;
        fill(&harness).await;
        let code = code_when(&agent, AgentState::Halted).await;
        assert_eq!(code, codes::source::WAL_GUARD.code);
        let slots = harness
            .sql("SELECT slot_name FROM pg_replication_slots")
            .await;
        assert!(slots.is_empty(), "{slots:?}");
        assert_eq!(harness.gaps().await[0].reason, "wal_guard");
        open.run("ROLLBACK").await;
        assert!(agent.accept_gap());
        wait_for(&agent, AgentState::Following).await;
        harness.write("INSERT INTO t VALUES (2)").await;
        let gaps = harness.gaps().await;
        assert!(
            gaps.last().is_some_and(|gap| gap.to_lsn > gap.from_lsn),
            "{gaps:?}"
        );
        assert_eq!(harness.inserted_ids().await, [1, 2]);
        agent.drain().await;
    });
}

#[test]
fn the_wal_guard_protects_the_source_even_if_the_log_is_blocked() {
    on_node_runtime(async {
        let (harness, memory) = Harness::in_memory().await;
        let mut spec = Harness::spec();
        spec.wal_guard = guard(WalPolicy::DropWithGap);
        spec.accepts_gap = true;
        let agent = harness.start(spec);
        wait_for(&agent, AgentState::Following).await;
        harness.write("INSERT INTO t VALUES (1)").await;
        memory.hold();
        harness.sql("INSERT INTO t VALUES (2)").await;
        fill(&harness).await;
        wait_for_code(&agent, codes::source::WAL_GUARD.code).await;
        memory.release();
        wait_for(&agent, AgentState::Following).await;
        harness.write("INSERT INTO t VALUES (3)").await;
        let gaps = harness.gaps().await;
        assert!(gaps.iter().any(|gap| gap.to_lsn > gap.from_lsn), "{gaps:?}");
        assert_eq!(harness.inserted_ids().await.last(), Some(&3));
        agent.drain().await;
    });
}

//! Tests for clusters in which the slot is authoritative. Consumers hold the slot back, an idle
//! source frees its WAL, a node without the change log starts a new one, and advancing the slot too
//! early causes a gap.

use std::{sync::atomic::Ordering, time::Duration};

use pgcapture_actors::{
    agent::AgentState,
    log::{LogError, Start},
};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    codes,
    log::batch::EntryKind,
    lsn::Lsn,
    slot::wal_guard::{WalGuard, WalPolicy},
};
use tokio::time::sleep;

use super::{
    cluster::Cluster,
    world::{Harness, code_when, wait_for},
};
use crate::support::{
    runtime::on_node_runtime,
    server::assert_stops_promptly,
    wait::{watch_for, with_timeout},
};

/// Writes WAL without captured changes. Returns the end of that WAL minus 1 MiB; see `minus_attest_threshold`.
async fn write_uncaptured_wal(harness: &Harness) -> Lsn {
    harness
        .sql("CREATE TABLE IF NOT EXISTS elsewhere (v text)")
        .await;
    harness
        .sql("INSERT INTO elsewhere SELECT repeat('x', 1000) FROM generate_series(1, 3000)")
        .await;
    minus_attest_threshold(harness.wal_end().await)
}

/// Subtracts 1 MiB. The agent does not immediately record smaller progress beyond the committed
/// positions in the cluster state.
const fn minus_attest_threshold(end: Lsn) -> Lsn {
    Lsn(end.0 - (1 << 20))
}

#[test]
fn the_slot_advances_only_as_consumers_commit() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        cluster.sql("INSERT INTO t VALUES (0)").await;
        let agent = cluster.start(0, 1);
        cluster.caught_up().await;
        let first = cluster.consume_all();
        cluster
            .write("INSERT INTO t SELECT generate_series(1, 100)")
            .await;
        agent.drain().await;
        let held = cluster.confirmed().await;
        assert!(held <= first.lsn, "{held} {first}");
        let agent = cluster.start(0, 2);
        wait_for(&agent, AgentState::Following).await;
        let last = cluster.consume_all();
        watch_for(agent.status(), |status| status.confirmed_lsn >= last.lsn).await;
        // The table is now idle. The slot advances over the remaining WAL once the cluster state
        // records that everything before its end has been consumed.
        let end = write_uncaptured_wal(&cluster.harness).await;
        let freed = watch_for(agent.status(), |status| status.confirmed_lsn >= end).await;
        assert!(freed.confirmed_lsn <= freed.durable_lsn);
        let attested = cluster
            .state
            .attested()
            .expect("the position is committed to the cluster state");
        assert!(
            attested.resume_lsn >= end && attested.previous == Some(last),
            "{attested:?}"
        );
        agent.drain().await;
        assert!(cluster.confirmed().await >= end);
        assert_eq!(cluster.state.declared().len(), 0);
    });
}

/// The next walsender would sync the slot's file for each running-transactions record after the restart LSN.
#[test]
fn the_restart_lsn_of_a_quiet_source_passes_running_transactions_records() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let mut spec = cluster.spec(0, 1);
        spec.limits.standstill_max = Duration::from_secs(1);
        let agent = cluster.start_with(0, spec);
        cluster.write("INSERT INTO t VALUES (1)").await;
        let last = cluster.consume_all();
        // Each checkpoint logs the running transactions.
        for _ in 0..3 {
            cluster.sql("CHECKPOINT").await;
        }
        let records_end = cluster.wal_end().await;
        watch_for(agent.status(), |status| status.confirmed_lsn >= records_end).await;
        let has_passed =
            format!("SELECT FROM pg_replication_slots WHERE restart_lsn >= '{records_end}'");
        with_timeout("the restart LSN passes the records", async {
            while cluster.sql(&has_passed).await.is_empty() {
                cluster.sql("CHECKPOINT").await;
                sleep(Duration::from_secs(1)).await;
            }
        })
        .await;
        let end = cluster.wal_end().await;
        assert!(minus_attest_threshold(end) < last.lsn, "too much WAL");
        agent.drain().await;

        let agent = cluster.start(1, 2);
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (2)").await;
        assert_eq!(cluster.kind_after(last).await, EntryKind::Begin);
        assert_eq!(cluster.state.declared().len(), 0);
    });
}

#[test]
fn an_idle_source_moves_to_a_node_without_its_log() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let agent = cluster.start(0, 1);
        cluster
            .write("INSERT INTO t SELECT generate_series(1, 10)")
            .await;
        let cursor = cluster.consume_all();
        let end = write_uncaptured_wal(&cluster.harness).await;
        watch_for(agent.status(), |status| status.confirmed_lsn >= end).await;
        agent.drain().await;
        assert!(
            cluster.confirmed().await > cursor.lsn,
            "beyond every cursor"
        );

        let agent = cluster.start(1, 2);
        wait_for(&agent, AgentState::Following).await;
        assert_eq!(cluster.state.declared().len(), 0);
        cluster.write("INSERT INTO t VALUES (11)").await;
        let log = &cluster.log;
        assert!(cluster.next_after(cursor).await.entry_count >= 3);
        // An earlier start position is rejected, never silently moved forward.
        let before = Checkpoint::new(cursor.lsn, cursor.seq - 1);
        let rejected = log.open_reader(Start::After(before)).await.err();
        assert!(
            matches!(rejected, Some(LogError::Removed { .. })),
            "{rejected:?}"
        );
        assert_eq!(cluster.inserted_ids().await, [11]);
        agent.drain().await;
    });
}

#[test]
fn a_slot_advanced_past_a_consumer_is_a_gap_after_its_position() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let cursor = cluster.captured_one().await;
        cluster.sql("INSERT INTO t VALUES (2)").await;
        cluster
            .sql("SELECT pg_replication_slot_advance('s', pg_current_wal_flush_lsn())")
            .await;
        let agent = cluster.start(1, 2);
        let code = code_when(&agent, AgentState::Halted).await;
        assert_eq!(code, codes::source::POSITION_AHEAD.code);
        assert!(agent.accept_gap());
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (9)").await;
        // The gap comes right after the consumer's committed position.
        let batch = cluster.next_after(cursor).await;
        assert!(batch.span.is_some_and(|(first, _)| first > cursor));
        let gaps = cluster.gaps().await;
        assert!(gaps.iter().any(|gap| gap.to_lsn > gap.from_lsn), "{gaps:?}");
        assert!(
            gaps.iter().all(|gap| gap.from_lsn >= cursor.lsn.0),
            "{gaps:?}"
        );
        assert_eq!(cluster.inserted_ids().await, [9]);
        agent.drain().await;
    });
}

#[test]
fn a_gap_that_was_accepted_halts_no_later_owner() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let cursor = cluster.captured_one().await;
        cluster.sql("SELECT pg_drop_replication_slot('s')").await;
        let agent = cluster.start(0, 2);
        wait_for(&agent, AgentState::Halted).await;
        assert!(agent.accept_gap());
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (2)").await;
        // Another node, without this change log, takes over before the consumer has read the gap.
        agent.drain().await;
        let agent = cluster.start(1, 3);
        wait_for(&agent, AgentState::Following).await;
        cluster.caught_up().await;
        let gaps = cluster.gaps().await;
        assert_eq!(gaps.len(), 1, "{gaps:?}");
        assert_eq!(gaps[0].reason, "slot_dropped");
        assert!(gaps[0].to_lsn > gaps[0].from_lsn, "{gaps:?}");
        assert_eq!(cluster.kind_after(cursor).await, EntryKind::Gap);
        assert_eq!(cluster.inserted_ids().await, [2]);
        agent.drain().await;
    });
}

#[test]
fn the_next_owner_rejects_a_rewound_consumer_without_halting() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let agent = cluster.start(0, 1);
        cluster.write("INSERT INTO t VALUES (1)").await;
        let early = cluster.consume_all();
        cluster.write("INSERT INTO t VALUES (2)").await;
        let late = cluster.consume_all();
        watch_for(agent.status(), |status| status.confirmed_lsn >= late.lsn).await;
        cluster.state.seek(early);
        cluster.write("INSERT INTO t VALUES (3)").await;
        agent.drain().await;
        let agent = cluster.start(1, 2);
        wait_for(&agent, AgentState::Following).await;
        cluster.caught_up().await;
        assert_eq!(cluster.state.declared().len(), 0);
        let log = &cluster.log;
        let rejected = log.open_reader(Start::After(early)).await.err();
        assert!(
            matches!(rejected, Some(LogError::Removed { .. })),
            "{rejected:?}"
        );
        // The other consumers miss nothing.
        assert_eq!(cluster.inserted_ids().await.last(), Some(&3));
        cluster.next_after(late).await;
        agent.drain().await;
    });
}

#[test]
fn the_spill_policy_advances_the_slot_and_notifies_the_slow_consumer() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let mut spec = cluster.spec(0, 1);
        spec.wal_guard = Some(WalGuard {
            limit_bytes: 8 << 20,
            alert_percent: 25,
            policy: WalPolicy::Spill,
        });
        let agent = cluster.start_with(0, spec.clone());
        cluster.write("INSERT INTO t VALUES (1)").await;
        let slow = cluster.consume_all();
        cluster
            .write("INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(2, 8000) i")
            .await;
        let lost = cluster.log.tail().borrow().last.expect("an entry");
        cluster
            .write("INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(8001, 11000) i")
            .await;
        let freed = watch_for(agent.status(), |status| status.confirmed_lsn > lost.lsn).await;
        let forced_advance = cluster
            .state
            .behind()
            .forced_advance
            .expect("the position is committed to the cluster state");
        assert_eq!(forced_advance.reason, "wal_guard");
        assert!(freed.confirmed_lsn <= forced_advance.to && forced_advance.to <= freed.durable_lsn);
        // On this node, the slow consumer continues without a gap.
        assert_ne!(cluster.kind_after(slow).await, EntryKind::Gap);
        assert_eq!(cluster.gaps().await.len(), 0);
        agent.drain().await;

        spec.epoch = Epoch(2);
        spec.node = "n1".to_owned();
        let agent = cluster.start_with(1, spec);
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (-1)").await;
        let gaps = cluster.gaps().await;
        assert_eq!(gaps.len(), 1, "{gaps:?}");
        assert_eq!(gaps[0].reason, "wal_guard");
        assert!(
            gaps[0].from_lsn <= slow.lsn.0 + (1 << 20),
            "{gaps:?} {slow}"
        );
        assert_eq!(cluster.kind_after(slow).await, EntryKind::Gap);
        // WAL up to the alert threshold was retained for consumers with little lag.
        let expected: Vec<i64> = (8_001..=11_000).chain([-1]).collect();
        assert_eq!(cluster.inserted_ids().await, expected);
        agent.drain().await;
    });
}

#[test]
fn without_subscriptions_the_slot_follows_the_change_log() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let agent = cluster.start(0, 1);
        cluster
            .write("INSERT INTO t SELECT i, repeat('x', 500) FROM generate_series(1, 10000) i")
            .await;
        let end = write_uncaptured_wal(&cluster.harness).await;
        watch_for(agent.status(), |status| status.confirmed_lsn >= end).await;
        assert!(cluster.state.attest_count.load(Ordering::SeqCst) >= 2);
        assert!(Some(end) > cluster.log.tail().borrow().last.map(|last| last.lsn));
        agent.drain().await;
        let agent = cluster.start(1, 2);
        wait_for(&agent, AgentState::Following).await;
        cluster.write("INSERT INTO t VALUES (-1)").await;
        assert_eq!(cluster.inserted_ids().await, [-1]);
        agent.drain().await;
    });
}

#[test]
fn a_held_slot_does_not_delay_a_shutdown_of_the_server() {
    on_node_runtime(async {
        let mut cluster = Cluster::new().await;
        let agent = cluster.start(0, 1);
        cluster.write("INSERT INTO t VALUES (1)").await;
        let cursor = cluster.consume_all();
        cluster
            .write("INSERT INTO t SELECT generate_series(2, 1000)")
            .await;
        assert!(agent.status().borrow().confirmed_lsn <= cursor.lsn);
        assert_stops_promptly(&mut cluster.harness.server).await;
        cluster
            .harness
            .server
            .start_again()
            .await
            .expect("the agent starts");
        cluster.write("INSERT INTO t VALUES (1001)").await;
        assert_eq!(
            cluster.inserted_ids().await,
            (1..=1_001).collect::<Vec<i64>>()
        );
        agent.drain().await;
    });
}

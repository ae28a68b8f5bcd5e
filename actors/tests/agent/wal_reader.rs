//! Tests that an agent switches between the slot and the WAL reader without any effect on the
//! change log.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::{
    agent::{AgentSpec, AgentState},
    log::memory::MemoryLog,
};
use pgcapture_engine::slot::reader_choice::ReaderMode;

use pgcapture_harness::{Server, until};

use super::world::{Harness, wait_for};
use crate::support::{runtime::on_node_runtime, wait::watch_for};

fn spec(reader: ReaderMode) -> AgentSpec {
    let mut spec = Harness::spec();
    spec.limits.reader = reader;
    spec.limits.read_log_above = 1 << 20;
    spec.limits.reorder_bytes_max = 1 << 20;
    spec
}

fn rows(first: u32, count: u32) -> String {
    format!(
        "INSERT INTO t SELECT {first} + i, repeat('x', 100) FROM generate_series(1, {count}) i;"
    )
}

#[test]
fn falling_back_to_the_slot_mid_transaction_yields_the_same_change_log() {
    on_node_runtime(async {
        let mut harness = Harness::new().await;
        harness.sql("CREATE TABLE odd (id int PRIMARY KEY, p jsonpath); ALTER PUBLICATION p ADD TABLE odd").await;
        harness
            .sql("SELECT pg_copy_logical_replication_slot('s', 'copy')")
            .await;
        let agent = harness.start(spec(ReaderMode::Log));
        for (round, odd) in (0..).zip([
            "INSERT INTO odd VALUES (1, '$')",
            "ALTER TABLE t ADD c int",
            "TRUNCATE t",
        ]) {
            watch_for(agent.status(), |it| it.reader.name == "log").await;
            harness
                .sql(&format!(
                    "{} {odd}; {}",
                    rows(round * 100_000, 10_000),
                    rows(round * 100_000 + 50_000, 9)
                ))
                .await;
            // The slot reader is active only briefly, so wait for the handover count, which persists.
            watch_for(agent.status(), |it| it.reader.handover_count > round.into()).await;
        }
        watch_for(agent.status(), |it| it.reader.name == "log").await;
        harness.sql(&rows(900_000, 20_000)).await;
        let end = harness.wal_end().await;
        let moved = format!(
            "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = 's'"
        );
        harness.server.until(&moved, "t").await.unwrap();
        let status = watch_for(agent.status(), |it| it.row_count == 50_028).await;
        assert_eq!((status.reader.handover_count, status.rebuild_count), (3, 0));
        agent.drain().await;

        let mixed = harness.entries().await;
        harness.log = MemoryLog::new(Default::default()) as Arc<_>;
        let agent = harness.start(AgentSpec {
            slot: "copy".to_owned(),
            ..spec(ReaderMode::Slot)
        });
        harness.reached(end).await;
        assert!(mixed == harness.entries().await);
        agent.drain().await;
    });
}

#[test]
fn auto_mode_reads_a_backlog_from_the_wal_unless_the_server_rejects_it() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        for (first, reader, reason) in [(0, "log", "fell behind"), (20_000, "slot", "pg_hba.conf")]
        {
            harness.sql(&rows(first, 20_000)).await;
            let agent = harness.start(spec(ReaderMode::Auto));
            watch_for(agent.status(), |it| {
                it.reader.name == reader && it.reader.reason.contains(reason)
            })
            .await;
            harness.caught_up().await;
            agent.drain().await;
            std::fs::write(
                harness.server.data().join("pg_hba.conf"),
                "host all all all trust",
            )
            .unwrap();
            harness.sql("SELECT pg_reload_conf()").await;
        }
        assert_eq!(harness.inserted_ids().await, Vec::from_iter(1..=40_000));
    });
}

#[test]
fn a_mismatched_sample_stops_the_wal_reader_with_a_warning() {
    on_node_runtime(async {
        let harness = Harness::new().await;
        let mut spec = spec(ReaderMode::Log);
        spec.limits.verify_reader = Some(Duration::ZERO);
        let agent = harness.start(spec);
        let write = async {
            for id in 0..1_000_000_000 {
                harness.sql(&rows(id, 1)).await;
                harness.reached(harness.wal_end().await).await;
            }
        };
        let watch = async {
            let status = watch_for(agent.status(), |it| it.reader.verified_bytes > 0).await;
            assert_eq!((status.reader.name, status.warnings), ("log", vec![]));
            // The WAL reader knows built-in send functions by name. The new schema makes it reload them.
            harness
                .sql(
                    "ALTER FUNCTION byteasend RENAME TO other; ALTER FUNCTION int8send RENAME TO byteasend; \
                     CREATE SCHEMA reload",
                )
                .await;
            watch_for(agent.status(), |it| it.reader.name == "slot").await
        };
        tokio::select! {
            () = write => unreachable!(),
            status = watch => assert_eq!(status.warnings[0].code, "PGC-S36"),
        }
        harness.caught_up().await;
        agent.drain().await;
    });
}

/// Waits until the slot's idle timer restarts although the slot does not move.
async fn idle_timer_restarts(harness: &Harness) {
    let sql = "SELECT confirmed_flush_lsn, inactive_since FROM pg_replication_slots WHERE slot_name = 's'";
    let (mut last, mut restarts) = (vec![None, None], 0);
    let probe = async || {
        let now = harness.sql(sql).await.swap_remove(0);
        if now[0] != last[0] {
            restarts = 0;
        }
        if now[1].is_some() {
            restarts += u32::from(now[1] != last[1]);
            last = now;
        }
        (restarts > 3)
            .then_some(())
            .ok_or_else(|| format!("{restarts} restarts"))
    };
    until("the idle timer restarts", probe).await.unwrap();
}

#[test]
fn a_slot_without_a_walsender_does_not_count_as_idle() {
    on_node_runtime(async {
        let Some(setup) = Server::setup().with_major(18..).unwrap() else {
            return;
        };
        // Only a PostgreSQL checkpoint invalidates a slot, so a slow machine cannot make this test
        // fail.
        let setup = setup.settings(&[
            ("idle_replication_slot_timeout", "1s"),
            ("checkpoint_timeout", "1h"),
        ]);
        let mut harness = Harness::with_server(setup).await;
        let memory = MemoryLog::new(Default::default());
        harness.log = Arc::<MemoryLog>::clone(&memory);
        let agent = harness.start(spec(ReaderMode::Log));
        watch_for(agent.status(), |it| it.reader.name == "log").await;
        idle_timer_restarts(&harness).await;
        agent.drain().await;

        harness.sql(&rows(0, 20_000)).await;
        let mut by_copy = spec(ReaderMode::Slot);
        (by_copy.limits.catch_up_above, by_copy.limits.follow_below) = (1 << 20, 64 << 10);
        memory.block("a test");
        let agent = harness.start(by_copy);
        wait_for(&agent, AgentState::Blocked).await;
        idle_timer_restarts(&harness).await;
        memory.release();
        harness.caught_up().await;
        agent.drain().await;
    });
}

//! Tests of page ranges and sweeps: each row is read once, memory use stays flat and connections
//! are reused.

use std::time::Duration;

use pgcapture_actors::postgres::dump::{ReadError, Replica, ReplicaKind};
use pgcapture_engine::dump::{Extent, PageRange};

use super::world::{
    Harness, in_steps, numbers, pages, plan, read, read_remaining, request, table, whole,
};
use crate::support::{
    process::test_alone,
    server::{Address as _, Sql as _, V15},
};

const TABLE: &[&str] = &[
    "CREATE TABLE t (id int PRIMARY KEY, v text)",
    "INSERT INTO t SELECT i, repeat('x', 100) FROM generate_series(1, 5000) i",
    "CREATE PUBLICATION p FOR TABLE t",
    "VACUUM ANALYZE t",
];

#[tokio::test]
async fn adjacent_ranges_return_every_row_once() {
    let mut harness = Harness::with_standby(TABLE).await;
    harness.run(&["DELETE FROM t WHERE id % 10 = 0"]).await;
    harness.catch_up().await;
    for kind in [ReplicaKind::Source, ReplicaKind::Standby] {
        let replica = harness.replica(kind).await;
        let t = table(&replica, "t").await;
        assert!(t.page_count > 50, "{t:?}");
        let mut ids = Vec::new();
        for first in (0..t.page_count).step_by(7) {
            let last = if first + 7 < t.page_count {
                first + 6
            } else {
                PageRange::OPEN
            };
            ids.extend(numbers(
                &read(&replica, pages(&t, first, last)).await.unwrap(),
                "id",
            ));
        }
        ids.sort_unstable();
        let expected: Vec<i32> = (1..=5_000).filter(|id| id % 10 != 0).collect();
        assert_eq!(ids, expected);
        let whole = read(&replica, whole(&t)).await.unwrap();
        assert_eq!(numbers(&whole, "id"), expected);
        let change = &whole[0];
        assert_eq!(
            (&*change.schema, &*change.table, change.op),
            ("public", "t", 1)
        );
        assert!(change.old.is_empty());
    }
}

#[tokio::test]
async fn out_of_bounds_reversed_and_empty_table_ranges_complete_without_rows() {
    let mut harness = Harness::of(TABLE).await;
    harness
        .run(&["CREATE TABLE e (id int)", "ALTER PUBLICATION p ADD TABLE e"])
        .await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let (t, e) = (table(&replica, "t").await, table(&replica, "e").await);
    assert_eq!(
        (e.page_count, e.row_estimate, e.needs_sweep),
        (0, None, false)
    );
    let beyond = pages(&t, t.page_count, PageRange::OPEN);
    for request in [
        beyond,
        pages(&t, 4_000_000_000, 4_100_000_000),
        pages(&t, 3, 2),
        whole(&e),
    ] {
        assert!(read(&replica, request).await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn a_sweep_returns_rows_written_since_the_plan_on_any_page() {
    let mut harness = Harness::with_standby(TABLE).await;
    harness.run(&["VACUUM FREEZE t"]).await;
    // This transaction is open during planning, and its xid is older than that of a transaction
    // that commits before the plan.
    let mut open = harness.source.connect("postgres").await;
    open.run("BEGIN; INSERT INTO t VALUES (9001, 'open')").await;
    harness
        .run(&["INSERT INTO t VALUES (9000, 'before')"])
        .await;
    harness.catch_up().await;
    let replica = harness.replica(ReplicaKind::Standby).await;
    let position = plan(&replica, "t").await.position;
    let t = table(&replica, "t").await;
    open.run(
        "SAVEPOINT a; INSERT INTO t VALUES (9002, 'sub'); SAVEPOINT b; \
         UPDATE t SET v = 'moved' WHERE id = 7; COMMIT",
    )
    .await;
    harness
        .run(&[
            "DELETE FROM t WHERE id = 8",
            "UPDATE t SET v = 'late' WHERE id = 9",
        ])
        .await;
    harness.catch_up().await;
    for kind in [ReplicaKind::Source, ReplicaKind::Standby] {
        let since_xid = position.since_xid;
        let mut sweep = request(&t, Extent::Sweep { since_xid });
        sweep.at_least = position.at;
        let rows = read(&harness.replica(kind).await, sweep).await.unwrap();
        // Row 9000 is included because its xid is newer than the open transaction's. Extra rows are
        // harmless.
        assert_eq!(numbers(&rows, "id"), [7, 9, 9_000, 9_001, 9_002]);
    }
}

#[tokio::test]
async fn a_sweep_from_a_wrapped_around_xid_reads_everything() {
    let mut harness = Harness::of(TABLE).await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let t = table(&replica, "t").await;
    // Because of wraparound, an xid more than 2^31 transactions old appears to be in the future.
    let now = harness.sql.value("SELECT txid_current()").await;
    let since_xid = now.parse::<u32>().unwrap() + 1_000;
    let rows = read(&replica, request(&t, Extent::Sweep { since_xid }))
        .await
        .unwrap();
    assert_eq!(rows.len(), 5_000);
}

#[tokio::test]
async fn only_the_pages_of_a_range_are_read_on_each_major() {
    let mut harness = Harness::of(TABLE).await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let t = table(&replica, "t").await;
    let fetched = "SELECT heap_blks_read + heap_blks_hit FROM pg_statio_user_tables \
                   WHERE relname = 't'";
    if harness.sql.server_version() >= V15 {
        harness.run(&["SELECT pg_stat_force_next_flush()"]).await;
    } else {
        reset_table_stats(&mut harness).await;
    }
    for request in [pages(&t, 10, 19), in_steps(pages(&t, 20, 29))] {
        let before: u32 = harness.sql.value(fetched).await.parse().unwrap();
        let mut reader = replica.open(request).await.unwrap();
        read_remaining(&mut reader).await.unwrap();
        replica.close_idle();
        let mut after = before;
        // The statistics are updated once the session has ended.
        while after == before {
            after = harness.sql.value(fetched).await.parse().unwrap();
        }
        assert_eq!(after - before, 10);
    }
}

#[tokio::test]
async fn a_rate_limited_range_does_not_hit_the_idle_transaction_timeout() {
    let mut harness = Harness::of(TABLE).await;
    let t = table(&harness.replica(ReplicaKind::Source).await, "t").await;
    let mut options = harness.options(ReplicaKind::Source).await;
    options.limits.idle_transaction_timeout = Duration::from_secs(1);
    let replica = Replica::new(options);
    let mut reader = replica.open(in_steps(whole(&t))).await.unwrap();
    let first = reader.next().await.unwrap().unwrap();
    assert_eq!(
        first.rows.len(),
        16,
        "no more rows were produced than requested"
    );
    let waits = "SELECT count(*) FROM pg_stat_activity \
                 WHERE application_name = 'pgcapture/dump/d-41' \
                 AND state = 'idle in transaction' AND query LIKE 'FETCH%' \
                 AND clock_timestamp() > state_change + interval '2 s'";
    harness.sql.until(waits, "1").await;
    while reader.next().await.unwrap().is_some() {}
    assert_eq!(reader.row_count(), 5_000);
}

/// Resets the table's statistics on PostgreSQL 14 and older.
///
/// There a session sends its counters when it ends, and the statistics collector processes messages
/// in order. Once the reset is visible, no earlier counters are in flight.
async fn reset_table_stats(harness: &mut Harness) {
    let before = harness.sql.backend_pid();
    harness.sql = harness.source.connect("postgres").await;
    let ended = format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {before}");
    harness.sql.until(&ended, "0").await;
    let rows = "SELECT n_tup_ins FROM pg_stat_user_tables WHERE relname = 't'";
    harness.sql.until(rows, "5000").await;
    harness
        .run(&["SELECT pg_stat_reset_single_table_counters('t'::regclass)"])
        .await;
    harness.sql.until(rows, "0").await;
}

#[tokio::test]
async fn sessions_are_named_reused_and_closed_when_the_reader_is_dropped() {
    let mut harness = Harness::of(TABLE).await;
    let sessions = "SELECT coalesce(string_agg(application_name, ' '), '') FROM pg_stat_activity \
                    WHERE application_name LIKE 'pgcapture/dump/%'";
    let replica = harness.replica(ReplicaKind::Source).await;
    let t = table(&replica, "t").await;
    let pid =
        "SELECT max(pid) FROM pg_stat_activity WHERE application_name LIKE 'pgcapture/dump/%'";
    read(&replica, whole(&t)).await.unwrap();
    let first = harness.sql.value(pid).await;
    read(&replica, whole(&t)).await.unwrap();
    assert_eq!(harness.sql.value(pid).await, first);
    assert_eq!(harness.sql.value(sessions).await, "pgcapture/dump/d-41");
    let slots = "SELECT count(*) FROM pg_replication_slots";
    assert_eq!(
        harness.sql.value(slots).await,
        "0",
        "the slot is dropped before the rows are read"
    );
    // Two concurrent reads use two sessions. A third read waits for one of them.
    let mut one = replica.open(whole(&t)).await.unwrap();
    let two = replica.open(whole(&t)).await.unwrap();
    assert_eq!(
        harness.sql.value(sessions).await,
        "pgcapture/dump/d-41 pgcapture/dump/d-41"
    );
    let third = replica.open(whole(&t));
    tokio::pin!(third);
    assert!(futures_util::poll!(&mut third).is_pending());
    drop(two);
    let mut third = third.await.unwrap();
    assert_eq!(read_remaining(&mut one).await.unwrap().len(), 5_000);
    assert_eq!(read_remaining(&mut third).await.unwrap().len(), 5_000);
    while harness.sql.value(sessions).await.split(' ').count() > 2 {}
}

#[tokio::test]
async fn rows_flow_with_flat_memory_and_a_row_above_the_limit_is_refused() {
    // This test measures process memory, so it needs a process of its own.
    const IS_ALONE: &str = "PGCAPTURE_TEST_IS_ALONE";
    if std::env::var_os(IS_ALONE).is_none() {
        let name = "rows_flow_with_flat_memory_and_a_row_above_the_limit_is_refused";
        let mut alone = test_alone(module_path!(), name);
        let output = alone.env(IS_ALONE, "1").output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("ok. 1 passed"), "{output:?}");
        return;
    }
    let mut harness = Harness::of(&[
        "CREATE TABLE t (id int, v text)",
        "ALTER TABLE t ALTER v SET STORAGE EXTERNAL",
        "INSERT INTO t SELECT i, repeat('x', 500000) FROM generate_series(1, 400) i",
        "CREATE PUBLICATION p FOR TABLE t WITH (publish = 'insert')",
    ])
    .await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let t = table(&replica, "t").await;
    assert!(t.needs_sweep && t.byte_count > 200_000_000, "{t:?}");
    let mut reader = replica.open(whole(&t)).await.unwrap();
    let mut first = None;
    let (mut rows, mut bytes) = (0, 0);
    while let Some(batch) = reader.next().await.unwrap() {
        rows += batch.rows.len();
        bytes += batch.bytes.len();
        if rows == 40 {
            first = Some(resident_bytes());
        }
    }
    assert_eq!(rows, 400);
    assert!(bytes > 200_000_000);
    let grown = resident_bytes().saturating_sub(first.unwrap());
    assert!(grown < 100 << 20, "{grown} bytes more");
    harness
        .run(&["INSERT INTO t VALUES (401, repeat('x', 1100000))"])
        .await;
    let error = read(&replica, whole(&t)).await.unwrap_err();
    assert!(matches!(error, ReadError::RowUnreadable { .. }), "{error}");
    harness
        .run(&["INSERT INTO t VALUES (402, repeat('x', 5000000))"])
        .await;
    let error = read(&replica, whole(&t)).await.unwrap_err();
    assert_eq!(error.error_code().code, "PGC-E34", "{error}");
}

fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: usize = statm.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4_096
}

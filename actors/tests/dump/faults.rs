//! Tests of faults while a dump reads rows. Each fault has its own error, and a partial read never
//! counts as complete.

use std::time::Duration;

use pgcapture_actors::{
    dump::{DumpError, RangeRetryPolicy},
    postgres::dump::{RangeReader, RangeRequest, ReadError, Replica, ReplicaKind},
};
use pgcapture_harness::{Server, Stop};

use super::world::{
    Harness, in_steps, names, pages, plan, read, read_remaining, read_with_retry, table, whole,
};
use crate::support::server::{Address as _, Sql as _};

/// A table of 60 MiB, which exceeds the buffers between the server and the reader.
const LARGE: &[&str] = &[
    "CREATE TABLE t (id int PRIMARY KEY, v text)",
    "ALTER TABLE t ALTER v SET STORAGE EXTERNAL",
    "INSERT INTO t SELECT i, repeat('x', 60000) FROM generate_series(1, 1000) i",
    "CREATE PUBLICATION p FOR TABLE t",
];
const SMALL: &[&str] = &[
    "CREATE TABLE t (id int PRIMARY KEY, v text)",
    "INSERT INTO t VALUES (1, 'one'), (2, 'two')",
    "CREATE PUBLICATION p FOR TABLE t",
];

/// Makes WAL replay cancel conflicting queries almost immediately.
const SHORT_REPLAY_DELAY: &[(&str, &str)] = &[("max_standby_streaming_delay", "10ms")];

fn assert_is(error: ReadError, code: &str, policy: RangeRetryPolicy) {
    assert_eq!(error.error_code().code, code, "{}", error.message());
    assert_eq!(error.retry_policy(), policy, "{}", error.message());
    let error = DumpError::from(error);
    assert!(
        !error.message.contains("two"),
        "no value of a row: {}",
        error.message
    );
}

/// Asserts that the read was aborted because it blocked WAL replay. Normally the server cancels the
/// statement. It cannot while it is sending a row, and pgcapture then terminates the session.
fn assert_aborted_for_replay(error: &ReadError) {
    let code = error.error_code().code;
    assert!(
        ["PGC-E30", "PGC-E31"].contains(&code),
        "{}",
        error.message()
    );
    assert_eq!(
        error.retry_policy(),
        RangeRetryPolicy::Retry,
        "{}",
        error.message()
    );
}

async fn fails(replica: &Replica, request: &RangeRequest, code: &str, policy: RangeRetryPolicy) {
    let error = read(replica, request.clone()).await.unwrap_err();
    assert_is(error, code, policy);
}

/// Opens a COPY reader and a rate-limited reader of the range, and reads the first batch from each.
async fn start_both_readers(replica: &Replica, request: &RangeRequest) -> [RangeReader; 2] {
    let mut by_copy = replica.open(request.clone()).await.unwrap();
    let mut by_steps = replica.open(in_steps(request.clone())).await.unwrap();
    for reader in [&mut by_copy, &mut by_steps] {
        assert!(reader.next().await.unwrap().is_some());
    }
    [by_copy, by_steps]
}

/// Waits for the standby to catch up while polling its health, as a running dump does.
async fn catch_up_watched(harness: &Harness, replica: &Replica) {
    let watched = async {
        loop {
            if let Err(error) = replica.health().await {
                // Replay cancels any conflicting query, including the health check.
                assert!(
                    matches!(&error, ReadError::Unreachable { source, .. } if source.has_sqlstate("40001")),
                    "{}",
                    error.message()
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        () = harness.catch_up() => {}
        () = watched => {}
    }
}

/// PostgreSQL cannot cancel a statement whose session is blocked in the middle of sending a row.
/// Without our intervention, replay would wait until the reader continues.
#[tokio::test]
async fn a_stalled_reader_does_not_block_replay() {
    let mut harness = Harness::with_standby_settings(
        SHORT_REPLAY_DELAY,
        &[
            "CREATE TABLE t (id int PRIMARY KEY, v text)",
            "ALTER TABLE t ALTER v SET STORAGE EXTERNAL",
            "INSERT INTO t SELECT i, repeat('x', 30000000) FROM generate_series(1, 3) i",
            "CREATE PUBLICATION p FOR TABLE t",
        ],
    )
    .await;
    let mut options = harness.options(ReplicaKind::Standby).await;
    options.limits.row_bytes_max = 64 << 20;
    let replica = Replica::new(options);
    let t = table(&replica, "t").await;
    let mut reader = replica.open(whole(&t)).await.unwrap();
    harness
        .run(&["DELETE FROM t WHERE id > 1", "VACUUM t"])
        .await;
    catch_up_watched(&harness, &replica).await;
    let error = read_remaining(&mut reader).await.unwrap_err();
    assert_is(error, "PGC-E31", RangeRetryPolicy::Retry);
}

#[tokio::test]
async fn a_recovery_conflict_aborts_the_range() {
    let mut harness = Harness::with_standby_settings(SHORT_REPLAY_DELAY, LARGE).await;
    let replica = harness.replica(ReplicaKind::Standby).await;
    let t = table(&replica, "t").await;
    let mut readers = start_both_readers(&replica, &whole(&t)).await;
    harness
        .run(&["DELETE FROM t WHERE id > 3", "VACUUM t"])
        .await;
    catch_up_watched(&harness, &replica).await;
    for reader in &mut readers {
        assert_aborted_for_replay(&read_remaining(reader).await.unwrap_err());
    }
    // Idle readers must not block replay with their locks either. They stay idle while the table is dropped.
    harness
        .run(&["INSERT INTO t SELECT i, repeat('x', 60000) FROM generate_series(4, 1000) i"])
        .await;
    harness.catch_up().await;
    drop(readers);
    readers = start_both_readers(&replica, &whole(&t)).await;
    harness.run(&["DROP TABLE t"]).await;
    catch_up_watched(&harness, &replica).await;
    for reader in &mut readers {
        assert_aborted_for_replay(&read_remaining(reader).await.unwrap_err());
    }
    // A reader holds its pool permit even after its session was terminated.
    drop(readers);
    fails(&replica, &whole(&t), "PGC-E25", RangeRetryPolicy::Fail).await;
}

#[tokio::test]
async fn a_cancelled_or_terminated_statement_aborts_the_range() {
    let mut harness = Harness::of(LARGE).await;
    // The role's default timeout must not apply to dump sessions.
    harness
        .run(&["ALTER ROLE postgres SET statement_timeout = '1ms'"])
        .await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let t = table(&replica, "t").await;
    assert_eq!(read(&replica, whole(&t)).await.unwrap().len(), 1_000);
    let ours = "FROM pg_stat_activity WHERE application_name = 'pgcapture/dump/d-41'";
    for (how, code, request) in [
        ("pg_cancel_backend", "PGC-E30", whole(&t)),
        ("pg_terminate_backend", "PGC-E31", whole(&t)),
        ("pg_terminate_backend", "PGC-E31", in_steps(whole(&t))),
    ] {
        let mut reader = replica.open(request).await.unwrap();
        assert!(reader.next().await.unwrap().is_some());
        harness.run(&[&format!("SELECT {how}(pid) {ours}")]).await;
        let error = read_remaining(&mut reader).await.unwrap_err();
        assert_is(error, code, RangeRetryPolicy::Retry);
    }
}

#[tokio::test]
async fn a_killed_standby_aborts_the_range_and_serves_the_next_after_a_restart() {
    let mut harness = Harness::with_standby(LARGE).await;
    let replica = harness.replica(ReplicaKind::Standby).await;
    let position = plan(&replica, "t").await.position;
    let t = table(&replica, "t").await;
    read(&replica, pages(&t, 0, 0)).await.unwrap();
    let mut reader = replica.open(whole(&t)).await.unwrap();
    assert!(reader.next().await.unwrap().is_some());
    harness.standby_mut().stop(Stop::Immediate).await.unwrap();
    let error = read_remaining(&mut reader).await.unwrap_err();
    assert_is(error, "PGC-E31", RangeRetryPolicy::Retry);
    fails(&replica, &whole(&t), "PGC-E20", RangeRetryPolicy::Retry).await;
    let error = replica.health().await.unwrap_err();
    assert_is(error, "PGC-E20", RangeRetryPolicy::Retry);
    harness.standby_mut().start_again().await.unwrap();
    // A restarted standby accepts queries before it has replayed back to its previous position.
    let mut request = whole(&t);
    request.at_least = position.at;
    let count = async || read(&replica, request.clone()).await.unwrap().len();
    assert_eq!(count().await, 1_000);
    // A pooled session that broke while idle is replaced.
    harness.standby_mut().restart(Stop::Fast).await.unwrap();
    assert_eq!(count().await, 1_000);
    replica.health().await.unwrap();
}

#[tokio::test]
async fn a_promoted_standby_is_no_longer_read() {
    let mut harness = Harness::with_standby(SMALL).await;
    let replica = harness.replica(ReplicaKind::Standby).await;
    let request = whole(&table(&replica, "t").await);
    assert_eq!(read(&replica, request.clone()).await.unwrap().len(), 2);
    replica.health().await.unwrap();
    harness.standby().promote().await.unwrap();
    // The promotion is detected by the pooled session, a new session, planning and the health
    // check.
    fails(&replica, &request, "PGC-E21", RangeRetryPolicy::Retry).await;
    fails(&replica, &request, "PGC-E21", RangeRetryPolicy::Retry).await;
    for error in [
        replica.plan(&[]).await.unwrap_err(),
        replica.health().await.unwrap_err(),
    ] {
        assert_is(error, "PGC-E21", RangeRetryPolicy::Retry);
    }
}

#[tokio::test]
async fn a_server_that_does_not_replicate_the_source_is_rejected() {
    let mut harness = Harness::with_standby(SMALL).await;
    let other = Server::start().await.unwrap();
    let mut options = harness.options(ReplicaKind::Standby).await;
    options.config = other.config("postgres");
    let replica = Replica::new(options.clone());
    let error = replica.plan(&[]).await.unwrap_err();
    assert_is(error, "PGC-E22", RangeRetryPolicy::Retry);
    let subscribe = "CREATE SUBSCRIPTION s CONNECTION '' PUBLICATION p WITH (connect = false)";
    other.connect("postgres").await.run(subscribe).await;
    let error = replica.plan(&[]).await.unwrap_err();
    assert!(error.is_about_replica());
    assert_is(error, "PGC-E35", RangeRetryPolicy::Retry);
    // A server is rejected unless its role matches the configured kind.
    options.config = harness.source.config("postgres");
    let error = Replica::new(options.clone()).plan(&[]).await.unwrap_err();
    assert_is(error, "PGC-E21", RangeRetryPolicy::Retry);
    options.config = harness.standby().config("postgres");
    options.kind = ReplicaKind::Source;
    let error = Replica::new(options.clone()).plan(&[]).await.unwrap_err();
    assert_is(error, "PGC-S06", RangeRetryPolicy::Retry);
    options.config = harness.source.config("nowhere");
    let error = Replica::new(options).plan(&[]).await.unwrap_err();
    assert_is(error, "PGC-E20", RangeRetryPolicy::Retry);
}

/// Each case: setup before planning, a statement run after planning, and the range's expected error
/// code and retry policy.
const CHANGES: &[(&str, &str, &str, RangeRetryPolicy)] = &[
    ("", "VACUUM FULL t", "PGC-E24", RangeRetryPolicy::Replan),
    (
        "",
        "CLUSTER t USING t_pkey",
        "PGC-E24",
        RangeRetryPolicy::Replan,
    ),
    ("", "TRUNCATE t", "PGC-E24", RangeRetryPolicy::Replan),
    (
        "",
        "ALTER TABLE t ALTER id TYPE bigint",
        "PGC-E24",
        RangeRetryPolicy::Replan,
    ),
    (
        "",
        "ALTER TABLE t RENAME TO u",
        "PGC-E26",
        RangeRetryPolicy::Replan,
    ),
    (
        "ALTER TABLE u RENAME TO t; CREATE SCHEMA s",
        "ALTER TABLE t SET SCHEMA s",
        "PGC-E26",
        RangeRetryPolicy::Replan,
    ),
    (
        "ALTER TABLE s.t SET SCHEMA public",
        "ALTER PUBLICATION p DROP TABLE t",
        "PGC-E27",
        RangeRetryPolicy::Fail,
    ),
    (
        "ALTER PUBLICATION p ADD TABLE t",
        "DROP TABLE t; CREATE TABLE t (id int, v text); ALTER PUBLICATION p ADD TABLE t",
        "PGC-E26",
        RangeRetryPolicy::Replan,
    ),
    (
        "",
        "ALTER TABLE root ATTACH PARTITION t FOR VALUES IN (1)",
        "PGC-E26",
        RangeRetryPolicy::Replan,
    ),
    ("", "DROP TABLE t", "PGC-E26", RangeRetryPolicy::Replan),
    (
        "CREATE TABLE t (id int, v text); ALTER PUBLICATION p ADD TABLE t",
        "DROP TABLE t",
        "PGC-E25",
        RangeRetryPolicy::Fail,
    ),
];

#[tokio::test]
async fn a_table_that_changed_since_the_plan_is_replanned_or_fails() {
    let mut harness = Harness::with_standby(SMALL).await;
    harness
        .run(&[
            "CREATE TABLE root (id int, v text) PARTITION BY LIST (id)",
            "ALTER PUBLICATION p ADD TABLE root",
            "ALTER PUBLICATION p SET (publish_via_partition_root)",
        ])
        .await;
    let source = harness.replica(ReplicaKind::Source).await;
    let standby = harness.replica(ReplicaKind::Standby).await;
    for (before, after, code, policy) in CHANGES {
        change(&mut harness, before).await;
        let request = whole(&table(&standby, "*.t").await);
        change(&mut harness, after).await;
        for replica in [&source, &standby] {
            fails(replica, &request, code, *policy).await;
        }
    }
}

async fn change(harness: &mut Harness, sql: &str) {
    for statement in sql.split("; ").filter(|statement| !statement.is_empty()) {
        harness.run(&[statement]).await;
    }
    harness.catch_up().await;
}

#[tokio::test]
async fn rows_include_added_columns_and_omit_dropped_ones() {
    let mut harness = Harness::of(SMALL).await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let request = whole(&table(&replica, "t").await);
    harness
        .run(&["ALTER TABLE t ADD w int DEFAULT 7", "ALTER TABLE t DROP v"])
        .await;
    let rows = read(&replica, request).await.unwrap();
    assert_eq!(names(&rows[0]), ["id", "w"]);
}

#[tokio::test]
async fn waiting_for_a_locked_table_times_out() {
    let mut harness = Harness::with_standby(SMALL).await;
    harness.run(&["CREATE TABLE noise (id int)"]).await;
    let mut holder = harness.source.connect("postgres").await;
    for kind in [ReplicaKind::Source, ReplicaKind::Standby] {
        let replica = harness.replica(kind).await;
        let request = whole(&table(&replica, "t").await);
        holder.run("BEGIN; LOCK TABLE t").await;
        // The lock's WAL record reaches the standby with the next commit.
        harness.run(&["INSERT INTO noise VALUES (1)"]).await;
        harness.catch_up().await;
        let impatient = harness.with_short_timeouts(kind).await;
        let error = read(&impatient, request.clone()).await.unwrap_err();
        assert!(
            matches!(error.error_code().code, "PGC-E30" | "PGC-E32"),
            "{}",
            error.message()
        );
        holder.run("ROLLBACK").await;
        harness.catch_up().await;
        assert_eq!(read_with_retry(&impatient, &request).await.len(), 2);
        assert_eq!(read(&replica, request).await.unwrap().len(), 2);
    }
}

#[tokio::test]
async fn each_missing_privilege_has_its_own_error() {
    let mut harness = Harness::with_settings(&[("max_replication_slots", "1")], SMALL).await;
    harness.run(&["CREATE ROLE reader LOGIN REPLICATION"]).await;
    let mut options = harness.options(ReplicaKind::Source).await;
    options.config = harness.source.config_as("reader", "postgres");
    let replica = Replica::new(options);
    let plan = plan(&replica, "t").await;
    assert_eq!(plan.problems[0].error.error_code().code, "PGC-E28");
    let owner = harness.replica(ReplicaKind::Source).await;
    let request = whole(&table(&owner, "t").await);
    fails(&replica, &request, "PGC-E28", RangeRetryPolicy::Fail).await;
    harness.run(&["GRANT SELECT ON t TO reader"]).await;
    assert_eq!(read(&replica, request.clone()).await.unwrap().len(), 2);
    harness
        .run(&["ALTER TABLE t ENABLE ROW LEVEL SECURITY"])
        .await;
    fails(&replica, &request, "PGC-E29", RangeRetryPolicy::Fail).await;
    harness.run(&["ALTER ROLE reader BYPASSRLS"]).await;
    assert_eq!(read(&replica, request.clone()).await.unwrap().len(), 2);
    harness
        .run(&["SELECT pg_create_physical_replication_slot('taken')"])
        .await;
    fails(&replica, &request, "PGC-E33", RangeRetryPolicy::Retry).await;
    replica.close_idle();
    harness.run(&["ALTER ROLE reader NOREPLICATION"]).await;
    fails(&replica, &request, "PGC-E20", RangeRetryPolicy::Retry).await;
}

#[tokio::test]
async fn an_unreadable_row_fails_the_table_with_the_server_error() {
    let Some(setup) = Server::setup().with_major(15..).unwrap() else {
        return;
    };
    let mut harness = Harness::with_server(setup, &[]).await;
    harness
        .run(&[
            "CREATE TABLE t (id int)",
            "INSERT INTO t VALUES (0)",
            "CREATE PUBLICATION p FOR TABLE t WHERE (1 / id > 0) WITH (publish = 'insert')",
        ])
        .await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let request = whole(&table(&replica, "t").await);
    let error = read(&replica, request).await.unwrap_err();
    assert!(error.message().contains("zero"), "{}", error.message());
    assert_is(error, "PGC-E36", RangeRetryPolicy::Fail);
}

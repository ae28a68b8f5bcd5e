//! Tests that a snapshot's LSN is correct under load, on a standby and on the source.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use pgcapture_actors::{
    postgres::{
        catalog,
        dump::{PositionAccuracy, ReadError, ReplicaKind},
    },
    supervise::{self, Task, TaskKind},
};
use pgcapture_engine::lsn::Lsn;

use super::world::{Harness, changes_in, number, read_remaining, read_with_retry, table, whole};
use crate::support::server::{Address as _, Sql as _, connect};

const WRITERS: i32 = 6;

const EMPTY: &[&str] = &[
    "CREATE TABLE t (id int)",
    "CREATE PUBLICATION p FOR TABLE t",
];

/// Starts the writers. Each increments its own row, once per transaction.
fn write(harness: &Harness, stop: &Arc<AtomicBool>) -> Vec<Task<()>> {
    let start = |id: i32| {
        let (stop, config) = (Arc::clone(stop), harness.source.config("postgres"));
        supervise::spawn(TaskKind::Tool, "writer", async move {
            let mut sql = connect(&config).await;
            let statement = format!("UPDATE t SET n = n + 1 WHERE id = {id}");
            while !stop.load(Ordering::Relaxed) {
                sql.run(&statement).await;
            }
        })
    };
    (0..WRITERS).map(start).collect()
}

/// Reads the slot and returns the commit LSNs of each row, in order.
async fn commits(harness: &mut Harness) -> BTreeMap<i32, Vec<Lsn>> {
    let mut commits: BTreeMap<i32, Vec<Lsn>> = BTreeMap::new();
    for (lsn, change) in harness.changes(true, None).await {
        commits.entry(number(&change.new[0])).or_default().push(lsn);
    }
    commits
}

async fn is_a_prefix(kind: ReplicaKind, reads: usize) {
    let mut harness = Harness::with_standby(&[
        "CREATE TABLE t (id int PRIMARY KEY, n int)",
        "INSERT INTO t SELECT i, 0 FROM generate_series(0, 5) i",
        "CREATE PUBLICATION p FOR TABLE t",
    ])
    .await;
    let config = harness.source.config("postgres");
    catalog::create_slot(&config, &mut harness.sql, "s")
        .await
        .unwrap();
    harness.catch_up().await;
    let replica = harness.replica(kind).await;
    let request = whole(&table(&replica, "t").await);
    let stop = Arc::new(AtomicBool::new(false));
    let writers = write(&harness, &stop);
    let mut seen = Vec::new();
    let mut at_least = Lsn::ZERO;
    while seen.len() < reads {
        let mut request = request.clone();
        request.at_least = at_least;
        let mut reader = replica.open(request).await.unwrap();
        assert!(reader.at() >= at_least);
        let mut rows = Vec::new();
        while let Some(batch) = reader.next().await.unwrap() {
            rows.extend(changes_in(&batch));
        }
        let rows: Vec<_> = rows
            .iter()
            .map(|row| (number(&row.new[0]), number(&row.new[1])))
            .collect();
        assert_eq!(rows.len(), 6);
        seen.push((reader.at(), reader.accuracy(), rows));
        at_least = harness.insert_lsn().await;
    }
    let at_work = "SELECT count(*) FROM t WHERE n > 0";
    harness.sql.until(at_work, &WRITERS.to_string()).await;
    stop.store(true, Ordering::Relaxed);
    for mut writer in writers {
        writer.join().await.unwrap();
    }
    let commits = commits(&mut harness).await;
    let count = |wanted| {
        seen.iter()
            .filter(|(_, accuracy, _)| *accuracy == wanted)
            .count()
    };
    let (exact, loose) = (
        count(PositionAccuracy::Exact),
        count(PositionAccuracy::LowerBound),
    );
    assert!(loose * 2 < reads, "{loose} of {reads} were not exact");
    assert!(exact * 10 > reads, "{exact} of {reads} were provably exact");
    for (at, accuracy, rows) in seen {
        for (id, n) in rows {
            let before = commits[&id].iter().filter(|lsn| **lsn < at).count();
            let n = usize::try_from(n).unwrap();
            // The snapshot must always include every commit before its position.
            assert!(n >= before, "row {id} at {at}: {n} of {before}");
            assert!(
                accuracy != PositionAccuracy::Exact || n == before,
                "row {id} at {at}: {n} instead of {before}"
            );
        }
    }
}

#[tokio::test]
async fn rows_of_a_standby_are_a_prefix_of_the_stream() {
    is_a_prefix(ReplicaKind::Standby, 300).await;
}

/// WAL that is received but not reported as replayed may be partly applied. A client cannot detect
/// this.
#[tokio::test]
async fn a_snapshot_position_is_exact_only_while_no_more_wal_was_received() {
    let mut harness = Harness::with_standby(EMPTY).await;
    let replica = harness.replica(ReplicaKind::Standby).await;
    let request = whole(&table(&replica, "t").await);
    let idle = replica.open(request.clone()).await.unwrap();
    assert_eq!(
        (idle.accuracy(), idle.snapshot_tries()),
        (PositionAccuracy::Exact, 1)
    );
    drop(idle);
    harness.standby().pause_replay().await.unwrap();
    harness.run(&["INSERT INTO t VALUES (1)"]).await;
    let sent = harness.insert_lsn().await;
    let question = format!("SELECT pg_last_wal_receive_lsn() >= '{sent}'");
    harness.standby().until(&question, "t").await.unwrap();
    let behind = replica.open(request).await.unwrap();
    assert_eq!(behind.accuracy(), PositionAccuracy::Probable);
    assert!(behind.snapshot_tries() > 1);
}

#[tokio::test]
async fn rows_of_the_source_are_a_prefix_of_the_stream() {
    is_a_prefix(ReplicaKind::Source, 60).await;
}

#[tokio::test]
async fn a_range_waits_for_a_lagging_standby_until_the_timeout() {
    let mut harness = Harness::with_standby(EMPTY).await;
    let replica = harness.replica(ReplicaKind::Standby).await;
    let mut request = whole(&table(&replica, "t").await);
    harness.standby().pause_replay().await.unwrap();
    harness.run(&["INSERT INTO t VALUES (1)"]).await;
    request.at_least = harness.insert_lsn().await;
    let impatient = harness.with_short_timeouts(ReplicaKind::Standby).await;
    let error = impatient.open(request.clone()).await.unwrap_err();
    let ReadError::Lagging {
        replayed, wanted, ..
    } = &error
    else {
        panic!("{error}");
    };
    assert!(replayed < wanted && *wanted == request.at_least);
    assert_eq!(error.error_code().code, "PGC-E23");
    assert!(error.is_about_replica());
    assert!(replica.health().await.unwrap().is_replay_paused);
    // Resume replay while a range is waiting for it.
    let opened = replica.open(request.clone());
    tokio::pin!(opened);
    assert!(futures_util::poll!(&mut opened).is_pending());
    let (opened, resumed) = tokio::join!(opened, harness.standby().resume_replay());
    resumed.unwrap();
    let mut reader = opened.unwrap();
    assert!(reader.at() >= request.at_least && reader.accuracy() == PositionAccuracy::Exact);
    assert_eq!(read_remaining(&mut reader).await.unwrap().len(), 1);
}

#[tokio::test]
async fn an_open_transaction_blocks_a_range_on_the_source_and_is_reported() {
    let mut harness = Harness::with_settings(&[("max_prepared_transactions", "2")], EMPTY).await;
    let replica = harness.replica(ReplicaKind::Source).await;
    let request = whole(&table(&replica, "t").await);
    let mut open = harness.source.connect("postgres").await;
    open.run("BEGIN; INSERT INTO t VALUES (1)").await;
    let impatient = harness.with_short_timeouts(ReplicaKind::Source).await;
    let error = impatient.open(request.clone()).await.unwrap_err();
    assert_eq!(error.error_code().code, "PGC-E32", "{error}");
    let pid = open.backend_pid().to_string();
    assert!(error.to_string().contains(&pid), "{error} names {pid}");
    // A read-only transaction does not delay the read.
    open.run("COMMIT; BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT * FROM t")
        .await;
    assert_eq!(read_with_retry(&impatient, &request).await.len(), 1);
    open.run("COMMIT; BEGIN; INSERT INTO t VALUES (2); PREPARE TRANSACTION 'two'")
        .await;
    let error = impatient.open(request.clone()).await.unwrap_err();
    assert!(error.to_string().contains("\"two\""), "{error}");
    open.run("COMMIT PREPARED 'two'").await;
    assert_eq!(read_with_retry(&impatient, &request).await.len(), 2);
    // The temporary slots were dropped with their sessions.
    harness
        .sql
        .until("SELECT count(*) FROM pg_replication_slots", "0")
        .await;
}

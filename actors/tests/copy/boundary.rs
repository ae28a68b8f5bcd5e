//! Tests that the initial copy ends exactly where the change stream starts, with no missing or
//! duplicate rows.

use std::{cell::Cell, collections::BTreeSet};

use futures_util::future::join_all;
use pgcapture_actors::{
    copy::{CopyOptions, copy},
    postgres::Connection,
};
use pgcapture_engine::apply::initial_copy::{CopyProgress, CopyStep};
use tokio::sync::watch;

use super::world::{Harness, rows, until_unlocked};
use crate::support::server::{Address as _, Sql as _};

const LEDGER: &str = "CREATE TABLE ledger (id bigserial PRIMARY KEY, xid bigint DEFAULT txid_current(), note text); \
     INSERT INTO ledger (xid, note) SELECT 0, repeat('x', 500) FROM generate_series(1, 20000); \
     CREATE PUBLICATION p FOR TABLE ledger";

/// Selects the xids of the stream's transactions from their `Begin` messages. The caller appends a
/// comparison for the commit LSN.
///
/// A `Begin` message holds the tag `B`, the commit LSN, the commit time and the xid.
const STREAM_XIDS: &str = "SELECT ('x' || encode(substr(data, 18, 4), 'hex'))::bit(32)::bigint \
     FROM pg_logical_slot_peek_binary_changes('seen', NULL, NULL, 'proto_version', '1', \
     'publication_names', 'p') WHERE get_byte(data, 0) = 66 \
     AND ('x' || encode(substr(data, 2, 8), 'hex'))::bit(64)::bigint";

#[tokio::test]
async fn the_copy_holds_exactly_the_transactions_before_its_position() {
    let mut harness = Harness::start(LEDGER).await;
    let slot = "SELECT pg_create_logical_replication_slot('seen', 'pgoutput')";
    harness.shop.run(slot).await;
    let is_over = Cell::new(false);
    let writers = join_all((0..4).map(|_| async {
        let mut writer = harness.server.connect("shop").await;
        while !is_over.get() {
            let insert = "INSERT INTO ledger (note) VALUES ('new')";
            writer.run(insert).await;
        }
    }));
    let copies = async {
        let mut copies = Vec::new();
        for number in 0..5 {
            let name = format!("copy_{number}");
            let replica = harness.replica(&name).await;
            copies.push((replica, harness.copy(&name).await.unwrap()));
        }
        is_over.set(true);
        copies
    };
    let (_, copies) = tokio::join!(writers, copies);
    let mut last_count = 0;
    for (mut replica, position) in copies {
        let until = position.checkpoint.lsn.0;
        let before = harness
            .shop
            .column(&format!("{STREAM_XIDS} <= {until}"))
            .await;
        let copied = "SELECT xid FROM ledger WHERE xid > 0";
        let copied = replica.column(copied).await;
        assert!(copied.len() > last_count, "rows were written concurrently");
        last_count = copied.len();
        assert_eq!(BTreeSet::from_iter(copied), BTreeSet::from_iter(before));
        let noted = "SELECT commit - '0/0' FROM pgcapture.sources WHERE id = 'shop'";
        assert_eq!(replica.column(noted).await, [until.to_string()]);
    }
}

#[tokio::test]
async fn a_copy_interrupted_at_any_step_is_finished_by_the_next() {
    let mut harness = Harness::start(LEDGER).await;
    let mut replica = harness.replica("r").await;
    let theirs = "CREATE TABLE theirs (id int); INSERT INTO theirs VALUES (7)";
    replica.run(theirs).await;
    for last in [CopyStep::Schema, CopyStep::Rows] {
        until_unlocked(&harness.server).await;
        let (progress, mut seen) = watch::channel(CopyProgress::default());
        let options = harness.options("r");
        tokio::select! {
            biased;
            step = seen.wait_for(|progress| progress.step >= last) => drop(step.unwrap()),
            copied = copy(&options, &progress, async |at| Ok(at)) => panic!("{copied:?}"),
        }
    }
    until_unlocked(&harness.server).await;
    interrupt_copy(&harness.options("r"), &mut replica).await;
    harness.shop.run("DELETE FROM ledger WHERE id < 100").await;
    harness.copy("r").await.unwrap();
    assert_eq!(
        rows(&mut replica, "ledger").await,
        rows(&mut harness.shop, "ledger").await
    );
    assert_eq!(rows(&mut replica, "theirs").await, ["(7)"]);
    assert!(rows(&mut replica, "pgcapture.copies").await.is_empty());
}

/// Interrupts a copy after all rows, before its indexes are committed, and terminates its sessions.
async fn interrupt_copy(options: &CopyOptions, replica: &mut Connection) {
    let (progress, mut seen) = watch::channel(CopyProgress::default());
    // The last step is one request, which could commit before it is interrupted. It also stores the position.
    let block_commit = async |at| {
        replica
            .run("BEGIN; LOCK pgcapture.sources IN SHARE MODE")
            .await;
        Ok(at)
    };
    tokio::select! {
        biased;
        step = seen.wait_for(|progress| progress.step == CopyStep::Indexes) => drop(step.unwrap()),
        copied = copy(options, &progress, block_commit) => panic!("{copied:?}"),
    }
    let end = "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE application_name = 'pgcapture/copy'; \
         ROLLBACK";
    replica.run(end).await;
}

#[tokio::test]
async fn a_resumed_copy_keeps_the_unchanged_pieces() {
    let more = "ALTER TABLE ledger SET (autovacuum_enabled = off); CREATE SCHEMA s; CREATE EXTENSION citext SCHEMA s; \
         CREATE TYPE s.e AS ENUM (); CREATE CAST (s.e AS text) WITH INOUT; CREATE VIEW s.v AS SELECT id FROM ledger; \
         CREATE TABLE parted (id int) PARTITION BY LIST (id); CREATE TYPE r AS RANGE (subtype = s.e); \
         CREATE FOREIGN DATA WRAPPER w; CREATE AGGREGATE a (int) (sfunc = int4pl, stype = int)";
    let mut harness = Harness::start(&format!("{LEDGER}; {more}")).await;
    let mut replica = harness.replica("r").await;
    let mut options = harness.options("r");
    options.scope.is_whole = true;
    let writers = "SELECT xmin FROM ledger WHERE id IN (1, 5000, 10000, 15000) ORDER BY id";
    interrupt_copy(&options, &mut replica).await;
    for (change, expected) in [
        (
            "DELETE FROM ledger WHERE id = 2; UPDATE ledger SET note = '' WHERE id = 10000",
            [false, true, false, true],
        ),
        (
            "INSERT INTO ledger (note) SELECT repeat('y', 900) FROM generate_series(1, 3000)",
            [true; 4],
        ),
        ("VACUUM FULL ledger", [false; 4]),
        ("ALTER TABLE ledger DROP note, ADD note text", [false; 4]),
        (
            "CREATE TYPE pair AS (a int, b int); ALTER TABLE ledger ADD p pair DEFAULT '(1,2)'; \
             ALTER TABLE ledger ALTER p DROP DEFAULT",
            [false; 4],
        ),
        (
            "ALTER TYPE pair DROP ATTRIBUTE b, ADD ATTRIBUTE b int",
            [false; 4],
        ),
    ] {
        let before = replica.column(writers).await;
        harness.shop.run(change).await;
        interrupt_copy(&options, &mut replica).await;
        let after = replica.column(writers).await;
        let same: Vec<_> = before.iter().zip(&after).map(|(a, b)| a == b).collect();
        assert_eq!(same, expected, "{change}");
        assert!(
            rows(&mut replica, "ledger").await == rows(&mut harness.shop, "ledger").await,
            "{change}"
        );
    }
}

#[tokio::test]
async fn a_column_that_is_renamed_or_dropped_after_the_snapshot_restarts_the_copy_on_each_major() {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a int, b int); INSERT INTO t VALUES (1, 2, 3); \
                  CREATE PUBLICATION p FOR TABLE t";
    let mut harness = Harness::start(schema).await;
    let mut replica = harness.replica("r").await;
    let options = harness.options("r");
    let (progress, _) = watch::channel(CopyProgress::default());
    let swap =
        "ALTER TABLE t RENAME a TO c; ALTER TABLE t RENAME b TO a; ALTER TABLE t RENAME c TO b";
    for change in [swap, "ALTER TABLE t DROP a"] {
        until_unlocked(&harness.server).await;
        let copied = copy(&options, &progress, async |at| {
            harness.shop.run(change).await;
            Ok(at)
        });
        let error = copied.await.expect_err(change).to_string();
        assert!(error.contains("a column was renamed or dropped"), "{error}");
    }
    harness.copy("r").await.unwrap();
    assert_eq!(rows(&mut replica, "t").await, ["(1,2)"]);
}

#[tokio::test]
async fn an_index_that_is_replaced_after_the_snapshot_restarts_the_copy() {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a int); CREATE INDEX i ON t (a); \
                  CREATE UNIQUE INDEX i_new ON t (a); CREATE PUBLICATION p FOR TABLE t";
    let mut harness = Harness::start(schema).await;
    harness.replica("r").await;
    let (options, (progress, _)) = (
        harness.options("r"),
        watch::channel(CopyProgress::default()),
    );
    let copied = copy(&options, &progress, async |at| {
        harness
            .shop
            .run("ALTER INDEX i RENAME TO i_old; ALTER INDEX i_new RENAME TO i")
            .await;
        Ok(at)
    });
    assert_eq!(copied.await.unwrap_err().error_code().code, "PGC-I17");
    harness.copy("r").await.unwrap();
}

#[tokio::test]
async fn an_unfinished_copy_is_dropped_unless_an_object_of_the_replica_depends_on_it() {
    let cycle = "CREATE TABLE settings (n int); CREATE FUNCTION setting() RETURNS int RETURN (SELECT n FROM settings); \
         ALTER TABLE ledger ADD n int DEFAULT setting(); ALTER PUBLICATION p ADD TABLE settings";
    let mut harness = Harness::start(&format!("{LEDGER}; {cycle}")).await;
    let mut replica = harness.replica("r").await;
    interrupt_copy(&harness.options("r"), &mut replica).await;
    harness.shop.run("ALTER TABLE settings ADD m int").await;
    replica.run("CREATE VIEW theirs AS TABLE settings").await;
    let error = format!("{:?}", harness.copy("r").await.unwrap_err());
    assert!(error.contains("theirs"), "{error}");
    replica.run("DROP VIEW theirs").await;
    harness.copy("r").await.unwrap();
}

#[tokio::test]
async fn a_restarted_copy_drops_the_extensions_that_it_has_installed() {
    let more = "CREATE EXTENSION citext SCHEMA public; ALTER TABLE ledger ADD mail public.citext";
    let mut harness = Harness::start(&format!("{LEDGER}; {more}")).await;
    let mut replica = harness.replica("r").await;
    let options = harness.options("r");
    let installed = "SELECT count(*) FROM pg_extension WHERE extname = 'citext'";
    interrupt_copy(&options, &mut replica).await;
    assert_eq!(replica.column(installed).await, ["1"]);
    harness.shop.run("DROP EXTENSION citext CASCADE").await;
    interrupt_copy(&options, &mut replica).await;
    assert_eq!(replica.column(installed).await, ["0"]);
}

#[tokio::test]
async fn reading_the_schema_does_not_make_a_migration_the_victim_of_a_deadlock() {
    tokio::join!(copy_beside("LOCK b"), copy_beside("LOCK v"));
}

/// Copies while a migration runs `first`, and later locks the table `a`.
async fn copy_beside(first: &str) {
    let schema = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE a (); CREATE TABLE b (); CREATE VIEW v AS SELECT; \
         CREATE PUBLICATION p FOR TABLE t";
    let mut harness = Harness::start(schema).await;
    harness.replica("r").await;
    let (options, (progress, _)) = (
        harness.options("r"),
        watch::channel(CopyProgress::default()),
    );
    let migration = tokio::sync::Mutex::new(harness.server.connect("shop").await);
    let copied = copy(&options, &progress, async |at| {
        migration.lock().await.run(&format!("BEGIN; {first}")).await;
        Ok(at)
    });
    let migrated = async {
        let waits =
            "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted AND mode = 'AccessShareLock'";
        harness.server.until(waits, "t").await.unwrap();
        // After this time, PostgreSQL no longer checks the first waiter for a deadlock.
        harness.shop.run("SELECT pg_sleep(1.5)").await;
        migration.lock().await.run("LOCK a; COMMIT").await;
    };
    tokio::join!(copied, migrated).0.unwrap();
}

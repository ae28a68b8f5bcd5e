//! Compares the WAL reader with pgoutput on the same WAL. Each transaction must either have
//! identical bytes or cause a fallback to the slot.

mod backlog;
mod extensions;
mod harness;
mod random;
mod replacement;

use std::process::Stdio;

use pgcapture_engine::decode::wal::FallbackReason;
use pgcapture_harness::{EDGE_VALUES, Regression, Result, Stop};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use self::harness::Harness;
use crate::support::server::Address as _;

const TABLES: &str = "CREATE TYPE mood AS ENUM ('a'); CREATE TYPE pair AS (x int, y int); CREATE SCHEMA app; \
     CREATE TABLE app.t (id serial PRIMARY KEY, m mood DEFAULT 'a', p pair DEFAULT (1, 2), v text); \
     CREATE TABLE other (id serial PRIMARY KEY); CREATE TABLE calm (id serial PRIMARY KEY); \
     CREATE TABLE root (id serial PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE leaf PARTITION OF root DEFAULT; \
     CREATE PUBLICATION p FOR TABLE app.t, calm, root WITH (publish_via_partition_root)";

const ROWS: &str = "INSERT INTO app.t DEFAULT VALUES; INSERT INTO other DEFAULT VALUES; INSERT INTO root DEFAULT VALUES";

#[tokio::test]
async fn every_built_in_type_is_sent_as_the_server_sends_it() -> Result<()> {
    let mut both = Harness::start(&format!(
        "{EDGE_VALUES} CREATE PUBLICATION p FOR ALL TABLES"
    ))
    .await?;
    let tables = "SELECT quote_ident('of ' || type) FROM edges";
    for table in both
        .server
        .sql(tables)
        .await?
        .into_iter()
        .flatten()
        .flatten()
    {
        both.sql(&format!("UPDATE {table} SET round = 1")).await?;
    }
    let found = both.compare().await?;
    let left = found.fallbacks.iter().map(|fallback_reason| {
        let FallbackReason::Value { table, .. } = fallback_reason else {
            panic!("{fallback_reason}")
        };
        table.trim_start_matches("public.of ")
    });
    let of_extensions =
        "cube earth query_int seg lquery ltxtquery ean13 upc isbn isbn13 ismn ismn13 issn issn13";
    assert_eq!(
        left.collect::<Vec<_>>().join(" "),
        format!("jsonpath aclitem {of_extensions}")
    );
    Ok(())
}

/// The WAL reader sees the catalog only as it is after the DDL, which usually leaves no trace of the old table
/// definition. It must decode earlier rows with the old definition, or fall back to the slot.
#[tokio::test]
async fn rows_that_are_older_than_the_catalog_are_never_guessed() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    for change in [
        "ALTER TABLE app.t ADD c int DEFAULT 7",
        "ALTER TABLE app.t DROP c",
        "ALTER TABLE app.t RENAME v TO w",
        "ALTER TABLE app.t ALTER w TYPE varchar",
        "ALTER TYPE mood RENAME VALUE 'a' TO 'b'",
        "ALTER TYPE pair DROP ATTRIBUTE y; ALTER TABLE app.t ALTER p DROP DEFAULT",
        "VACUUM FULL app.t",
        "TRUNCATE app.t",
        "ALTER TABLE app.t ADD d int; UPDATE app.t SET d = 1; ALTER TABLE app.t RENAME d TO e",
        "ALTER PUBLICATION p ADD TABLE other",
        "ALTER PUBLICATION p DROP TABLE other",
        "ALTER PUBLICATION p SET (publish_via_partition_root = false)",
        "ALTER TABLE root DETACH PARTITION leaf; CREATE TABLE next PARTITION OF root DEFAULT",
        "ALTER SCHEMA app RENAME TO gone; CREATE SCHEMA app; CREATE TABLE app.t (id serial PRIMARY KEY); \
         ALTER PUBLICATION p ADD TABLE app.t",
        "ALTER TABLE app.t DROP CONSTRAINT t_pkey",
    ] {
        both.settle().await?;
        for sql in ROWS
            .split(';')
            .chain([change, "INSERT INTO calm DEFAULT VALUES"])
        {
            both.sql(sql).await?;
        }
        let found = both
            .compare()
            .await
            .map_err(|error| error.context(change))?;
        assert!(found.messages >= 2, "{change}: {found:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_caught_up_reader_follows_schema_changes_automatically() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    for change in [
        "ANALYZE; CREATE TEMP TABLE scratch AS TABLE other",
        "VACUUM FULL pg_attribute",
        "ALTER TABLE app.t ADD c text[] DEFAULT '{old}', REPLICA IDENTITY FULL",
        "UPDATE app.t SET v = 'rows without the column have its default'",
        "ALTER TYPE mood RENAME VALUE 'a' TO 'b'",
        "VACUUM FULL app.t",
        "ALTER TABLE calm ADD d int; UPDATE calm SET d = 1",
        "TRUNCATE other, app.t RESTART IDENTITY; INSERT INTO app.t DEFAULT VALUES",
        "TRUNCATE other",
        "TRUNCATE leaf",
        "TRUNCATE root, calm CASCADE",
        "ALTER PUBLICATION p SET (publish_via_partition_root = false); TRUNCATE root",
        "ALTER PUBLICATION p SET (publish = 'insert'); TRUNCATE calm",
        "ALTER PUBLICATION p ADD TABLE other",
        "ALTER PUBLICATION p DROP TABLE root",
        "CREATE DATABASE elsewhere",
    ] {
        for sql in [ROWS, change] {
            both.sql(sql).await?;
            both.read().await?;
        }
    }
    let elsewhere = both.server.session("elsewhere").await?;
    elsewhere
        .sql(&format!(
            "{TABLES}; {ROWS}; TRUNCATE other; SELECT pg_logical_emit_message(false, 'a', 'b')"
        ))
        .await?;
    assert_eq!(both.compare().await?.fallbacks, []);
    Ok(())
}

#[tokio::test]
async fn a_message_that_pgoutput_sends_after_a_later_row_falls_back_to_pgoutput() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    let (row, message) = (
        "INSERT INTO calm DEFAULT VALUES",
        "SELECT pg_logical_emit_message(true, 'a', 'b')",
    );
    // Repeat three times, because a page boundary between the message and the row would give them
    // distinct LSNs.
    let tied = format!("SAVEPOINT s; {message}; RELEASE s; {row};").repeat(3);
    both.sql(&format!("BEGIN; {row}; {tied} COMMIT")).await?;
    both.sql(&format!(
        "BEGIN; {row}; SAVEPOINT s; {message}; {row}; COMMIT"
    ))
    .await?;
    assert_eq!(both.compare().await?.fallbacks, [FallbackReason::Order]);
    Ok(())
}

#[tokio::test]
async fn no_reader_starts_after_a_schema_change_that_is_not_yet_visible() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    both.sql("ALTER SYSTEM SET synchronous_standby_names = 'away'")
        .await?;
    both.restart(Stop::Fast).await?;
    let session = both.server.session("postgres").await?;
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let meanwhile = async {
        both.server
            .until(&format!("SELECT count(*) {waiting}"), "1")
            .await?;
        both.settle().await?;
        let rejected = both.read().await.unwrap_err();
        assert!(
            rejected.to_string().contains("not visible yet"),
            "{rejected}"
        );
        both.sql(&format!("SELECT pg_cancel_backend(pid) {waiting}"))
            .await
    };
    tokio::try_join!(
        session.sql("ALTER PUBLICATION p ADD TABLE other"),
        meanwhile
    )
    .map(drop)
}

#[tokio::test]
async fn a_reloaded_catalog_includes_every_commit_that_was_read() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    both.sql("ALTER SYSTEM SET synchronous_standby_names = 'away'")
        .await?;
    both.sql("ALTER SYSTEM SET synchronous_commit = local")
        .await?;
    both.restart(Stop::Fast).await?;
    both.read().await?;
    both.sql("CREATE TABLE pay (id int PRIMARY KEY, payer text)")
        .await?;
    let session = both.server.session("postgres").await?;
    session.sql("SET synchronous_commit = on").await?;
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let meanwhile = async {
        both.server
            .until(&format!("SELECT count(*) {waiting}"), "1")
            .await?;
        // The reader has not loaded `pay`, so the rename alone does not stop it. The reader reloads the
        // catalog when it finds a data file that it does not know.
        both.read().await?;
        both.sql("CREATE TABLE late AS SELECT 1").await?;
        let rejected = both.read().await.unwrap_err();
        assert!(
            rejected.to_string().contains("not visible yet"),
            "{rejected}"
        );
        both.sql(&format!("SELECT pg_cancel_backend(pid) {waiting}"))
            .await
    };
    tokio::try_join!(
        session.sql("ALTER TABLE pay RENAME payer TO payee"),
        meanwhile
    )
    .map(drop)
}

#[tokio::test]
async fn transactions_that_cannot_have_changed_the_schema_do_not_stop_the_reader() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    both.sql("CREATE DATABASE elsewhere").await?;
    both.sql("ALTER SYSTEM SET synchronous_standby_names = 'away'")
        .await?;
    both.sql("ALTER SYSTEM SET synchronous_commit = local")
        .await?;
    both.restart(Stop::Fast).await?;
    let idle = both.server.session("postgres").await?;
    idle.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    let elsewhere = both.server.session("elsewhere").await?;
    elsewhere.sql("SET synchronous_commit = on").await?;
    let waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    let meanwhile = async {
        both.server
            .until(&format!("SELECT count(*) {waiting}"), "1")
            .await?;
        both.settle().await?;
        both.sql(ROWS).await?;
        let found = both.compare().await?;
        assert_eq!((found.messages, found.fallbacks), (3, vec![]));
        both.sql(&format!("SELECT pg_cancel_backend(pid) {waiting}"))
            .await
    };
    tokio::try_join!(elsewhere.sql("CREATE TABLE t ()"), meanwhile).map(drop)
}

#[tokio::test]
async fn other_access_methods_and_changed_send_functions_fall_back_to_the_slot() -> Result<()> {
    let mut both = Harness::start(&format!(
        "{TABLES}; CREATE ACCESS METHOD own TYPE TABLE HANDLER heap_tableam_handler; \
         CREATE TABLE odd (id int) USING own; ALTER TABLE odd REPLICA IDENTITY FULL; \
         ALTER PUBLICATION p ADD TABLE odd; ALTER TABLE app.t ALTER v TYPE varchar"
    ))
    .await?;
    for sql in [
        "INSERT INTO odd VALUES (1)",
        "INSERT INTO app.t (v) VALUES ('binary')",
        "ALTER TYPE varchar SET (SEND = NONE)",
        "INSERT INTO app.t (v) VALUES ('text')",
    ] {
        both.sql(sql).await?;
        both.read().await?;
    }
    let fallbacks = both.compare().await?.fallbacks;
    let expected = [
        "public.odd uses a table access method other than heap",
        "only the server can encode a value of app.t, column v: its type is unsupported or has changed",
    ];
    assert_eq!(
        fallbacks
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>(),
        expected
    );
    Ok(())
}

#[tokio::test]
async fn a_large_transaction_is_spilled_or_else_its_wal_is_sent_again() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    let rows = "INSERT INTO calm SELECT FROM generate_series(1, 1000)";
    let walsender = "SELECT pid FROM pg_stat_replication ORDER BY backend_start DESC LIMIT 1";
    for spills in [true, false] {
        (both.spills, both.buffer_bytes_max) = (spills, 10_000);
        both.read().await?;
        let before = both.server.value(walsender).await?;
        both.sql(&format!(
            "BEGIN; {rows}; SAVEPOINT s; {rows}; ROLLBACK TO s; {rows}; RELEASE s; {rows}; COMMIT"
        ))
        .await?;
        both.read().await?;
        assert_eq!(both.server.value(walsender).await? == before, spills);
        let found = both.compare().await?;
        assert_eq!((found.messages, found.fallbacks), (3_001, vec![]));
    }
    Ok(())
}

#[tokio::test]
async fn a_record_truncated_by_a_crash_is_never_delivered() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    both.sql(&format!("BEGIN; {ROWS}; PREPARE TRANSACTION 'kept'"))
        .await?;
    // The record is larger than the WAL buffers, so its start is written before the crash but its
    // end is not.
    both.sql(&format!(
        "BEGIN; {ROWS}; SELECT pg_logical_emit_message(true, 'cut', repeat('x', 20000000))"
    ))
    .await?;
    both.restart(Stop::Immediate).await?;
    both.sql("COMMIT PREPARED 'kept'").await?;
    let found = both.compare().await?;
    assert_eq!((found.messages, found.fallbacks), (3, vec![]));
    Ok(())
}

#[tokio::test]
async fn a_diverged_standby_on_the_same_timeline_is_not_used_for_wal() -> Result<()> {
    let mut both = Harness::start(TABLES).await?;
    let copy = both.server.copy_data().await?;
    let standby = both.server.standby().await?;
    both.server.sql(ROWS).await?;
    standby.caught_up(&both.server).await?;
    standby.stop_streaming().await?;
    both.server.restore(&copy).await?;
    both.restart(Stop::Fast).await?;
    // Write until the primary's WAL is longer than the standby's.
    let more = format!("{ROWS}; SELECT pg_switch_wal();");
    both.sql(&more.repeat(4)).await?;
    both.read().await?;
    let stream = both.stream.as_mut().unwrap();
    let rejected = stream
        .read_from_standby(standby.config("postgres"))
        .await
        .unwrap_err();
    assert!(
        rejected.to_string().contains("matches the primary's"),
        "{rejected}"
    );
    both.compare().await.map(drop)
}

/// Reads after every statement, because most tables in these tests are short-lived.
#[tokio::test]
async fn the_regression_tests_of_postgres_are_read_as_pgoutput_reads_them() -> Result<()> {
    let mut both = Harness::start(&format!(
        "{} CREATE PUBLICATION p FOR ALL TABLES",
        Regression::HARNESS
    ))
    .await?;
    let Some(regression) = Regression::of(&both.server, "compression enum rowtypes").await? else {
        return Ok(());
    };
    let (mut messages, mut fallbacks) = (0, 0);
    for name in &regression.names {
        let mut psql = regression.psql(&both.server, name);
        let mut psql = psql
            .arg("--single-step")
            .env("LC_MESSAGES", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut lines = BufReader::new(psql.stdout.take().unwrap()).split(b'\n');
        while let Some(line) = lines.next_segment().await? {
            if String::from_utf8_lossy(&line).contains("(press return to proceed") {
                both.read().await?;
                psql.stdin.as_mut().unwrap().write_all(b"\n").await?;
            }
        }
        assert!(psql.wait().await?.success(), "{name}");
        let found = match both.compare().await {
            Err(error) if format!("{error:#}").contains("no binary output function") => {
                eprintln!("{name}: not compared, since pgoutput itself cannot send it in binary");
                both.settle().await?;
                continue;
            }
            found => found.map_err(|error| error.context(name.clone()))?,
        };
        (messages, fallbacks) = (messages + found.messages, fallbacks + found.fallbacks.len());
        eprintln!(
            "{name}: {messages} equal messages so far, {fallbacks} transactions left to the slot"
        );
    }
    assert!(messages > 10_000 && fallbacks < messages / 100);
    Ok(())
}

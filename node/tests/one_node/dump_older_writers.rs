//! Dumps of tables that joined the publication, or whose types changed, while a transaction was writing to them.

use std::pin::pin;

use pgcapture_harness::{Harness, Result, Server};

use super::{
    dump_partitions::take_dump,
    dumps::{replica, start_dump},
};
use crate::PROGRAM;

const SCHEMA: &str = "CREATE TYPE mood AS ENUM ('ok'); CREATE TYPE pair AS (m mood[], n int); CREATE DOMAIN checked AS pair; \
    CREATE TABLE typed (id int PRIMARY KEY, v checked); CREATE TABLE t (id int PRIMARY KEY); \
    CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE p0 PARTITION OF p DEFAULT";

/// Returns statements that make a captured table join the publication again. The node cannot add it in between.
fn rejoin(table: &str) -> String {
    let alter = "ALTER PUBLICATION pgcapture_shop";
    format!("{alter} DROP TABLE {table}; {alter} ADD TABLE {table}")
}

async fn start() -> Result<(Harness, Server)> {
    let harness = Harness::of(PROGRAM, SCHEMA).await?;
    let standby = replica(&harness).await?;
    Ok((harness, standby))
}

async fn assert_refused(harness: &Harness, table: &str) -> Result<()> {
    let start = format!("dump start shop --detach --table public.{table} # 3: PGC-E43");
    harness.node.run(&start).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_waits_for_a_writer_that_started_before_its_table_joined() -> Result<()> {
    let (harness, _standby) = start().await?;
    let source = &harness.server;
    let (admin, writer) = tokio::try_join!(source.session("postgres"), source.session("postgres"))?;
    admin.sql(&format!("BEGIN; {}", rejoin("p"))).await?;
    writer.sql("BEGIN; INSERT INTO p0 VALUES (0)").await?;
    admin.sql("COMMIT").await?;
    assert_refused(&harness, "p").await?;

    writer.sql("COMMIT").await?;
    let dump = start_dump(&harness, "--table public.p").await?;
    take_dump(&harness, &dump, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_from_a_lagging_standby_has_the_rows_of_an_older_writer() -> Result<()> {
    let (harness, standby) = start().await?;
    let source = &harness.server;
    let (other, writer) = tokio::try_join!(source.session("postgres"), source.session("postgres"))?;
    // This transaction keeps the slot's `catalog_xmin` from passing the change.
    other.sql("BEGIN; INSERT INTO p VALUES (0)").await?;
    standby.sql("SELECT pg_wal_replay_pause()").await?;
    standby
        .until("SELECT pg_get_wal_replay_pause_state()", "paused")
        .await?;
    writer
        .sql("BEGIN; INSERT INTO t SELECT generate_series(1, 1000)")
        .await?;
    source.sql(&rejoin("t")).await?;
    writer.sql("COMMIT").await?;

    // The table has no pages on the standby yet.
    let dump = start_dump(&harness, "--table public.t").await?;
    standby.sql("SELECT pg_wal_replay_resume()").await?;
    take_dump(&harness, &dump, 1000).await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_tables_that_use_a_changed_type_wait_for_their_writers() -> Result<()> {
    let (harness, _standby) = start().await?;
    let source = &harness.server;
    source.sql("INSERT INTO t VALUES (0)").await?;
    let writer = source.session("postgres").await?;
    writer
        .sql("BEGIN; INSERT INTO t VALUES (1); INSERT INTO typed VALUES (1, '({ok},1)')")
        .await?;
    source
        .sql("ALTER TYPE mood RENAME VALUE 'ok' TO 'fine'")
        .await?;
    assert_refused(&harness, "typed").await?;
    let dump = start_dump(&harness, "--table public.t").await?;
    take_dump(&harness, &dump, 1).await?;

    writer.sql("COMMIT").await?;
    let dump = start_dump(&harness, "--table public.typed").await?;
    take_dump(&harness, &dump, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_dump_does_not_wait_for_a_writer_that_started_after_the_first_attempt()
-> Result<()> {
    let (harness, _standby) = start().await?;
    let source = &harness.server;
    let (older, newer) = tokio::try_join!(source.session("postgres"), source.session("postgres"))?;
    // This transaction keeps the slot's `catalog_xmin` from passing the change.
    newer.sql("BEGIN; INSERT INTO p VALUES (0)").await?;
    older.sql("BEGIN; INSERT INTO t VALUES (1)").await?;
    source.sql(&rejoin("t")).await?;
    assert_refused(&harness, "t").await?;
    newer.sql("INSERT INTO t VALUES (2)").await?;
    older.sql("COMMIT").await?;
    let dump = start_dump(&harness, "--table public.t").await?;
    take_dump(&harness, &dump, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_fails_if_the_source_disconnects_during_the_wait() -> Result<()> {
    let (harness, _standby) = start().await?;
    let source = &harness.server;
    let writer = source.session("postgres").await?;
    writer.sql("BEGIN; INSERT INTO t VALUES (1)").await?;
    source.sql(&rejoin("t")).await?;
    let terminate = "SELECT bool_or(pg_terminate_backend(pid)) IS TRUE FROM pg_stat_activity \
        WHERE pid <> pg_backend_pid() AND query LIKE '%backend_xid = $1::text::xid%'";
    // An attempt whose wait ends before the connection is terminated fails with PGC-E43.
    for _ in 0..20 {
        let mut refused = pin!(
            harness
                .node
                .run("dump start shop --detach --table public.t # 3: PGC-E4")
        );
        let output = tokio::select! {
            output = &mut refused => output?,
            terminated = source.until(terminate, "t") => terminated.and(refused.await)?,
        };
        if output.stderr.contains("PGC-E44") {
            return Ok(());
        }
    }
    panic!("no attempt failed with PGC-E44")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_has_not_replayed_a_join_is_reported_as_lagging() -> Result<()> {
    let (harness, standby) = start().await?;
    let source = &harness.server;
    source
        .sql("CREATE SCHEMA other; CREATE TABLE other.late (id int PRIMARY KEY)")
        .await?;
    standby.caught_up(source).await?;
    standby.sql("SELECT pg_wal_replay_pause()").await?;
    standby
        .until("SELECT pg_get_wal_replay_pause_state()", "paused")
        .await?;
    let commands = "source set shop --tables 'public.*,other.*'
        dump start shop --detach --table other.late # 3: does not have other.late yet";
    harness.node.run(commands).await.map(drop)
}

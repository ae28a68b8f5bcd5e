//! Dumps of a partitioned table whose partitions change.

use pgcapture_harness::{Harness, Result, Server};

use super::dumps::{finished, is_dump_row, replica, start_dump};
use crate::PROGRAM;

/// Each of three partitions has two rows.
const PARTITIONED: &str = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE p0 PARTITION OF p FOR VALUES IN (0, 1); CREATE TABLE p1 PARTITION OF p FOR VALUES IN (2, 3); \
         CREATE TABLE p2 PARTITION OF p FOR VALUES IN (4, 5); INSERT INTO p SELECT generate_series(0, 5)";

async fn partitioned() -> Result<(Harness, Server)> {
    let harness = Harness::of(PROGRAM, PARTITIONED).await?;
    let standby = replica(&harness).await?;
    Ok((harness, standby))
}

/// Consumes a dump, which must have `rows` rows.
pub(super) async fn take_dump(harness: &Harness, dump: &str, rows: i64) -> Result<()> {
    let mut consumer = harness.node.join("shop", &[]).await?;
    let mut count = 0;
    while count < rows {
        count += i64::from(is_dump_row(&consumer.take().await?));
    }
    finished(harness, dump, rows).await?;
    consumer.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_is_not_planned_on_a_standby_that_lacks_a_partition() -> Result<()> {
    let (harness, standby) = partitioned().await?;
    standby.sql("SELECT pg_wal_replay_pause()").await?;
    standby
        .until("SELECT pg_get_wal_replay_pause_state()", "paused")
        .await?;
    let late =
        "DROP TABLE p2; CREATE TABLE p2 PARTITION OF p DEFAULT; INSERT INTO p VALUES (4), (5), (9)";
    harness.server.sql(late).await?;
    let refused = harness
        .node
        .run("dump start shop --detach --table public.p # 3: does not have public.p2 yet");
    refused.await?;
    standby.sql("SELECT pg_wal_replay_resume()").await?;
    let dump = start_dump(&harness, "--table public.p").await?;
    take_dump(&harness, &dump, 7).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_continues_after_partitions_are_dropped_and_renamed() -> Result<()> {
    let (harness, standby) = partitioned().await?;
    let dump = start_dump(&harness, "--table public.p").await?;
    harness
        .server
        .sql("DROP TABLE p0; ALTER TABLE p1 RENAME TO old")
        .await?;
    standby.caught_up(&harness.server).await?;
    take_dump(&harness, &dump, 4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_from_a_follower_reads_a_partition_whose_name_another_has_taken() -> Result<()> {
    let (harness, follower) = tokio::try_join!(Harness::of(PROGRAM, PARTITIONED), Server::start())?;
    let url = follower.url("postgres");
    harness
        .node
        .run(&format!(
            "replica add r1 --source shop --follow --url {url}"
        ))
        .await?;
    let dump = start_dump(&harness, "--table public.p").await?;
    harness
        .server
        .sql("ALTER TABLE p2 RENAME TO old; CREATE TABLE p2 PARTITION OF p DEFAULT")
        .await?;
    follower
        .until("SELECT to_regclass('old') IS NOT NULL", "t")
        .await?;
    take_dump(&harness, &dump, 6).await
}

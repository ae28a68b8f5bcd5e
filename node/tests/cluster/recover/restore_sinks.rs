//! After a restore, the target of each kind of sink becomes equal to the source again.

use std::fs;

use pgcapture_harness::{
    Result, Rows,
    targets::{
        clickhouse::{ClickHouse, PASSWORD},
        kafka::Kafka,
        webhook::{Receiver, SECRET},
    },
};

use super::backups::{ACCEPT, BACKUP, lose, restore};
use crate::support::sinks::{
    FILLED, ROWS_OF_T, SinkFixture, compacted, current_rows, until_settled,
};

/// Adds a sink with `options`, and restores one backup twice: with the change log, and without it.
async fn survives_restores(
    it: &mut SinkFixture,
    options: &str,
    mut read: impl AsyncFnMut() -> Result<Rows>,
) -> Result<()> {
    let add = format!("sink add out {options} --dump # finished");
    it.node.run(&add).await?;
    until_settled(&it.node, "out").await?;
    it.node.run(BACKUP).await?;

    // The target is ahead of the backup.
    let written = "UPDATE t SET v = 'new' WHERE id < 9; DELETE FROM t WHERE id = 1";
    it.server.sql(written).await?;
    it.until_equal(ROWS_OF_T, &mut read).await?;
    it.node.kill().await?;
    for name in ["node.redb", "node.attested", "snapshots"] {
        fs::rename(it.node.data().join(name), it.node.file(name))?;
    }
    it.server.sql("INSERT INTO t VALUES (1, 'back')").await?;
    restore(&mut it.node, "--keep-logs", "continues without a gap").await?;
    it.until_equal(ROWS_OF_T, &mut read).await?;
    until_settled(&it.node, "out").await?;

    // Only a resync can tell the target about these changes.
    it.node.run("sink pause out").await?;
    let lost = "DELETE FROM t WHERE id = 2; UPDATE t SET v = 'lost' WHERE id = 3";
    it.server.sql(lost).await?;
    let end = it.server.value("SELECT pg_current_wal_flush_lsn()").await?;
    let is_confirmed = format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots");
    it.server.until(&is_confirmed, "t").await?;
    lose(&mut it.node).await?;
    it.server.sql("INSERT INTO t VALUES (500, 'later')").await?;
    restore(&mut it.node, "", "source shop: declares a gap").await?;
    it.node.until_state("shop", "halted").await?;
    it.node.run(ACCEPT).await?;
    it.until_equal(ROWS_OF_T, &mut read).await?;
    until_settled(&it.node, "out").await?;
    it.server.sql("DELETE FROM t WHERE id = 4").await?;
    it.until_equal(ROWS_OF_T, read).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_webhook_equals_the_source_after_a_restore() -> Result<()> {
    if !Receiver::available()? {
        return Ok(());
    }
    let (receiver, mut it) = tokio::try_join!(Receiver::start(), SinkFixture::start(FILLED))?;
    let (url, secret) = (receiver.url("/changes"), it.secret("webhook", SECRET)?);
    let read = async || Ok(current_rows(&receiver.events()?, &["id", "v"]));
    survives_restores(&mut it, &format!("--to {url} --secret {secret}"), read).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn kafka_equals_the_source_after_a_restore() -> Result<()> {
    if !Kafka::available()? {
        return Ok(());
    }
    let (kafka, mut it) = tokio::try_join!(Kafka::start(), SinkFixture::start(FILLED))?;
    let options = format!("--to {} --format debezium", kafka.url("shop"));
    let read = async || compacted(&kafka.read("shop.public.t").await?);
    survives_restores(&mut it, &options, read).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn clickhouse_equals_the_source_after_a_restore() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let (clickhouse, mut it) = tokio::try_join!(ClickHouse::start(), SinkFixture::start(FILLED))?;
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let options = format!("--to {url} --password {password} --option flush_interval=100ms");
    let read = async || clickhouse.query("SELECT * FROM shop.t ORDER BY id").await;
    survives_restores(&mut it, &options, read).await
}

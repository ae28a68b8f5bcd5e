//! After `sink add --dump` under writes, an independent client finds each target equal to the source.

use std::collections::BTreeSet;

use pgcapture_harness::{
    Result,
    targets::{
        kafka::Kafka,
        lake::{DuckDb, S3},
        webhook::{Receiver, SECRET},
    },
};
use serde_json::Value;

use crate::support::sinks::{
    FILLED, JSON, ROWS_OF_T, SinkFixture, compacted, current_rows, events_in, text, under_writes,
    until_settled,
};

#[tokio::test(flavor = "multi_thread")]
async fn kafka_equals_the_source_after_a_dump_a_crash_and_a_resync() -> Result<()> {
    if !Kafka::available()? {
        return Ok(());
    }
    let (kafka, mut it) = tokio::try_join!(Kafka::start(), SinkFixture::start(FILLED))?;
    let url = kafka.url("shop");
    let add = format!(
        "sink add events --source shop --to {url} --format debezium --option partitions=3 --dump"
    );
    under_writes(&it.server, it.node.run(&add)).await?;
    crash_between_writes(&mut it).await?;
    let read = async || compacted(&kafka.read("shop.public.t").await?);
    it.until_equal(ROWS_OF_T, read).await?;

    let (mut operations, mut changes) = (BTreeSet::new(), BTreeSet::new());
    for record in kafka.read("shop.public.t").await? {
        let Some(value) = &record.value else { continue };
        let value: Value = serde_json::from_str(value)?;
        let operation = text(&value["payload"]["op"]).expect("an operation");
        let change = (
            record.headers["pgcapture.version"].clone(),
            operation.clone(),
        );
        assert!(operation == "r" || changes.insert(change), "{record:?}");
        operations.insert(operation);
    }
    assert!(operations.iter().eq(["c", "d", "r", "u"]), "{operations:?}");

    let commands = format!(
        "sink add second --to {url} # 3: PGC-K10
         sink set events 'filter=public.t: id > 200' # resync"
    );
    it.node.run(&commands).await?;
    until_settled(&it.node, "events").await?;
    let narrowed = "SELECT id, v FROM t WHERE id > 200 ORDER BY id";
    it.until_equal(narrowed, read).await
}

/// Kills the node right after some changes, and writes more after its restart.
async fn crash_between_writes(it: &mut SinkFixture) -> Result<()> {
    let update = "UPDATE t SET v = v || '!' WHERE id % 3 = 0";
    it.server.sql(update).await?;
    it.node.crash().await?;
    let more = "DELETE FROM t WHERE id = 4; INSERT INTO t VALUES (1000, NULL)";
    it.server.sql(&format!("{update}; {more}")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn parquet_files_and_a_webhook_equal_the_source_after_a_dump_and_a_crash() -> Result<()> {
    if !DuckDb::available()? || !Receiver::available()? {
        return Ok(());
    }
    let mut duckdb = DuckDb::start()?;
    let (receiver, mut it) = tokio::try_join!(Receiver::start(), SinkFixture::start(FILLED))?;
    let (url, secret) = (receiver.url("/changes"), it.secret("webhook", SECRET)?);
    let add = format!(
        "sink add lake --to $LAKE/lake --option flush_interval=200ms --dump # finished
         sink add hook --to {url} --secret {secret} --dump # finished
         sink ls # lake … hook … running"
    );
    under_writes(&it.server, it.node.run(&add)).await?;
    crash_between_writes(&mut it).await?;
    let table = it.path("lake/public/t");
    let parquet = async || duckdb.current_rows(&table, "id", "id, v").await;
    it.until_equal(ROWS_OF_T, parquet).await?;
    let webhook = async || Ok(current_rows(&receiver.events()?, &["id", "v"]));
    it.until_equal(ROWS_OF_T, webhook).await?;

    let migration = "TRUNCATE t; INSERT INTO t VALUES (1, 'before'); \
         ALTER TABLE t ADD n int DEFAULT 7; INSERT INTO t VALUES (2, 'after', 8)";
    it.server.sql(migration).await?;
    let parquet = async || duckdb.current_rows(&table, "id", "id, v, n").await;
    it.until_equal("SELECT * FROM t ORDER BY id", parquet)
        .await?;
    it.until_equal(ROWS_OF_T, webhook).await
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_equals_the_source_after_a_dump_from_a_standby() -> Result<()> {
    if !S3::available()? {
        return Ok(());
    }
    let (s3, it) = tokio::try_join!(S3::start(), SinkFixture::without_dump_source(FILLED))?;
    let standby = it.server.standby().await?;
    let add = format!(
        "replica add r1 --source shop --url {}
         sink add lake --to {} {JSON} --dump --option endpoint={} --option access_key_id={} \
             --password {}",
        standby.url("postgres"),
        s3.url("shop"),
        s3.endpoint(),
        S3::ACCESS_KEY_ID,
        it.secret("s3", S3::SECRET_KEY)?
    );
    under_writes(&it.server, it.node.run(&add)).await?;
    let read = async || {
        let copy = s3.download("shop/public").await?;
        Ok(current_rows(
            &events_in(&copy.path().join("t"))?,
            &["id", "v"],
        ))
    };
    it.until_equal(ROWS_OF_T, read).await
}

//! `limits.memory` holds when many sinks of each kind write large rows, and when their target is down.

use pgcapture_harness::{
    Result,
    targets::{
        clickhouse::{ClickHouse, PASSWORD},
        kafka::Kafka,
        webhook::{Receiver, SECRET},
    },
    until,
};

use super::{
    assert_within_limit, backlog, insert, limits, limits_with_rows_of, metric, row_bytes_max,
    run_each, sized,
};
use crate::{
    T,
    support::sinks::{JSON, SinkFixture},
};

fn sink_count() -> usize {
    sized(6, 12)
}

/// Adds paused sinks with `options`, in which `NAME` stands for each sink's name. Then inserts `ids`.
async fn prepare(it: &SinkFixture, options: &str, ids: &[i64], row_bytes: usize) -> Result<()> {
    for number in 0..sink_count() {
        let add = format!("sink add NAME {options}\nsink pause NAME");
        it.node
            .run(&add.replace("NAME", &format!("n{number}")))
            .await?;
    }
    insert(&it.server, &it.node, ids, row_bytes).await.map(drop)
}

async fn until_written(it: &SinkFixture, rows: usize) -> Result<()> {
    for number in 0..sink_count() {
        let show = format!("sink show n{number}");
        it.node.until(&show, |it| it["rows"] == rows).await?;
    }
    assert_within_limit(&it.node).await
}

async fn take_turns(it: &SinkFixture, options: &str) -> Result<()> {
    let (ids, row_bytes) = backlog();
    prepare(it, options, &ids, row_bytes).await?;
    run_each(&it.node, sink_count(), "sink resume NAME").await?;
    until_written(it, ids.len()).await
}

async fn fixture() -> Result<SinkFixture> {
    SinkFixture::configured(T, &limits_with_rows_of(16)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn json_files_take_turns_at_large_rows() -> Result<()> {
    take_turns(&fixture().await?, &format!("--to $LAKE/NAME {JSON}")).await
}

/// Each narrow row becomes 3 kB with Debezium's schema, and the large row grows sixfold.
#[tokio::test(flavor = "multi_thread")]
async fn rows_that_grow_in_json_stay_within_the_limit() -> Result<()> {
    let it = SinkFixture::configured(T, &limits()).await?;
    let options =
        "--option format=debezium --option debezium_schema=true --option flush_interval=5s";
    let add = format!("sink add NAME --to $LAKE/NAME {options}");
    let sinks = sized(1, 2);
    run_each(&it.node, sinks, &add).await?;
    let (rows, row_bytes) = (sized(30_000, 200_000), row_bytes_max() - 4_096);
    let inserts = format!(
        "INSERT INTO t SELECT generate_series(1, {rows}), '';
         INSERT INTO t VALUES (0, repeat(chr(1), {row_bytes}))"
    );
    it.server.sql(&inserts).await?;
    for number in 0..sinks {
        let show = format!("sink show n{number}");
        it.node.until(&show, |it| it["rows"] == rows + 1).await?;
    }
    assert_within_limit(&it.node).await
}

/// As text, the narrow rows have 160 MB or more, and the row with the array has 1 GB.
#[tokio::test(flavor = "multi_thread")]
async fn numbers_with_a_long_text_stay_within_the_limit() -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, a numeric, b numeric, many numeric[])";
    let it = SinkFixture::configured(schema, &limits()).await?;
    let add = "sink add lake --to $LAKE/lake --option flush_interval=1s";
    it.node.run(add).await?;
    let rows = sized(800, 4_000);
    let inserts = format!(
        "INSERT INTO t SELECT n, n * 1e100000, n * 1e100000 FROM generate_series(1, {rows}) AS n;
         INSERT INTO t (id, many) VALUES (0, array_fill(1e100000, '{{10000}}'))"
    );
    it.server.sql(&inserts).await?;
    let halted = it.until_error("lake", "halted", "PGC-K12").await?;
    assert_eq!(halted["rows"], rows);
    assert_within_limit(&it.node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_halted_sink_keeps_its_share_of_memory_and_reports_its_lag() -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, many numeric[])";
    let it = SinkFixture::configured(schema, &limits()).await?;
    run_each(&it.node, 4, "sink add NAME --to $LAKE/NAME").await?;
    it.node.run("sink pause n3").await?;
    let insert = "INSERT INTO t VALUES (0, array_fill(1e100000, '{100}'))";
    it.server.sql(insert).await?;
    for name in ["n0", "n1", "n2"] {
        it.until_error(name, "halted", "PGC-K12").await?;
    }
    // The advised factor is the row's 10 MB of text divided by this sink's share, a quarter of the batch memory.
    let advice = format!("`limits.memory` {} times as large", sized(10, 4));
    it.node.run("sink resume n3").await?;
    let halted = it.until_error("n3", "halted", "PGC-K12").await?;
    assert!(halted.to_string().contains(&advice), "{halted}");
    let lag = "pgcapture_sink_lag_seconds{sink=\"n3\",source=\"shop\"}";
    until("the lag of the halted sink", async || {
        match metric(&it.node, lag).await {
            Ok(seconds) if seconds > 0.0 => Ok(()),
            found => Err(format!("{found:?}")),
        }
    })
    .await
}

/// The first row has nearly the longest text that the limit allows, and the others have far more.
#[tokio::test(flavor = "multi_thread")]
async fn values_that_grow_as_text_are_written_or_kept_as_dead_letters() -> Result<()> {
    let schema = "CREATE TYPE level0 AS (a text);
         DO $$ BEGIN FOR n IN 1..30 LOOP
             EXECUTE format('CREATE TYPE level%s AS (a level%s)', n, n - 1);
         END LOOP; END $$;
         CREATE TABLE t (id int PRIMARY KEY, bits varbit, nested level30)";
    let it = SinkFixture::configured(schema, &limits()).await?;
    let add =
        "sink add lake --to $LAKE/lake --option flush_interval=1s --option dead_letter=$LAKE/dead";
    it.node.run(add).await?;
    let row_bytes = row_bytes_max() - 4_096;
    let bits = |bytes: u64| format!("('x' || repeat('a5', {bytes}))::varbit");
    let nested = (0..=30).fold("'x'".to_owned(), |inner, n| {
        format!("ROW({inner})::level{n}")
    });
    let inserts = format!(
        "INSERT INTO t VALUES (1, {}, NULL), (2, {}, NULL), (3, NULL, {nested}), (4, NULL, NULL)",
        bits(row_bytes / 12),
        bits(row_bytes)
    );
    it.server.sql(&inserts).await?;
    let shown = it.node.until("sink show lake", |it| {
        it["rows"] == 2 && it["dead_letters"] == 2
    });
    shown.await?;
    assert_within_limit(&it.node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn webhooks_that_are_down_keep_no_large_rows() -> Result<()> {
    if !Receiver::available()? {
        return Ok(());
    }
    let ((mut receiver, it), (ids, row_bytes)) =
        (tokio::try_join!(Receiver::start(), fixture())?, backlog());
    let (url, secret) = (receiver.url("/NAME"), it.secret("webhook", SECRET)?);
    let options = format!("--to {url} --secret {secret} --option max_body_bytes=16MiB");
    prepare(&it, &options, &ids, row_bytes).await?;
    receiver.kill().await?;
    run_each(&it.node, sink_count(), "sink resume NAME").await?;
    for number in 0..sink_count() {
        it.until_error(&format!("n{number}"), "retrying", "PGC-K05")
            .await?;
    }
    receiver.restart().await?;
    until_written(&it, ids.len()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn parquet_files_take_turns_at_large_rows() -> Result<()> {
    take_turns(&fixture().await?, "--to $LAKE/NAME").await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn clickhouse_sinks_take_turns_at_large_rows() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let (clickhouse, it) = tokio::try_join!(ClickHouse::start(), fixture())?;
    let (url, password) = (clickhouse.url("NAME"), it.secret("clickhouse", PASSWORD)?);
    take_turns(&it, &format!("--to {url} --password {password}")).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn kafka_sinks_take_turns_at_large_rows() -> Result<()> {
    if !Kafka::available()? {
        return Ok(());
    }
    let (kafka, it) = tokio::try_join!(Kafka::start(), fixture())?;
    let bytes_max = "16777216";
    for topic in (0..sink_count()).map(|number| format!("n{number}.public.t")) {
        kafka
            .create_topic(&topic, 1, &[("max.message.bytes", bytes_max)])
            .await?;
    }
    let options = format!(
        "--to {} --option max_record_bytes={bytes_max}",
        kafka.url("NAME")
    );
    take_turns(&it, &options).await
}

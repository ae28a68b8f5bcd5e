//! A sink that is paused, halted or without its target loses nothing, and operators see its state.

use pgcapture_harness::{
    Result,
    targets::webhook::{Receiver, Rules, SECRET},
    until,
};
use serde_json::Value;

use crate::{
    T,
    support::{
        assertions::until_runs,
        sinks::{JSON, ROWS_OF_T, SinkFixture, current_rows, events_in},
    },
};

async fn until_metric(it: &SinkFixture, name: &str, labels: &str, value: u32) -> Result<()> {
    let line = format!("pgcapture_sink_{name}{{sink=\"hook\",source=\"shop\"{labels}}} {value}\n");
    until(&line, async || {
        let page = it.node.page("/metrics").await;
        let page = page.map_err(|error| format!("{error:#}"))?;
        let own = page.lines().filter(|it| it.starts_with("pgcapture_sink"));
        let is_there = page.contains(&line);
        is_there.then_some(()).ok_or_else(|| own.collect())
    })
    .await
}

async fn until_received(it: &SinkFixture, receiver: &Receiver, query: &str) -> Result<()> {
    let read = async || Ok(current_rows(&receiver.events()?, &["id", "v"]));
    it.until_equal(query, read).await
}

async fn a_paused_sink_keeps_its_changes(it: &SinkFixture, receiver: &Receiver) -> Result<()> {
    it.node.run("sink pause hook # paused").await?;
    it.server.sql("INSERT INTO t VALUES (1, 'paused')").await?;
    it.until_files("files/public/t", &["id", "v"], ROWS_OF_T)
        .await?;
    until_metric(it, "state", ",state=\"paused\"", 1).await?;
    let paused = it.node.json("sink show hook").await?;
    assert!(paused["lag_bytes"].as_u64() > Some(0), "{paused}");
    assert!(receiver.attempts()?.is_empty());
    it.node.run("sink resume hook").await?;
    until_received(it, receiver, ROWS_OF_T).await
}

async fn a_dead_target_is_retried(it: &SinkFixture, receiver: &mut Receiver) -> Result<()> {
    receiver.kill().await?;
    let insert = "INSERT INTO t SELECT n, 'outage' FROM generate_series(2, 50) AS n";
    it.server.sql(insert).await?;
    let retrying = it.until_error("hook", "retrying", "PGC-K05").await?;
    assert!(retrying["lag_bytes"].as_u64() > Some(0), "{retrying}");
    let unhealthy = "cluster health # 3: sink hook is retrying … PGC-K05";
    it.node.run(unhealthy).await?;
    until_metric(it, "state", ",state=\"retrying\"", 1).await?;
    receiver.restart().await?;
    until_received(it, receiver, ROWS_OF_T).await?;
    until_runs(&it.node, "cluster health").await?;
    until_metric(it, "state", ",state=\"retrying\"", 0).await?;
    until_metric(it, "rows_total", "", 50).await
}

async fn a_rejected_row_halts_or_is_diverted(it: &SinkFixture, receiver: &Receiver) -> Result<()> {
    receiver.set_rules(&Rules {
        refused_text: Some("poison".to_owned()),
        ..Rules::default()
    })?;
    let insert = "INSERT INTO t VALUES (51, 'before'), (52, 'poison'), (53, 'after')";
    it.server.sql(insert).await?;
    let halted = it.until_error("hook", "halted", "PGC-K12").await?;
    assert!(!halted.to_string().contains("poison"), "{halted}");
    assert!(halted["lag_bytes"].as_u64() > Some(0), "{halted}");
    until_received(it, receiver, "SELECT * FROM t WHERE id < 52 ORDER BY id").await?;
    let retry = "cluster health # 3: sink hook is halted … PGC-K12
                 sink resume hook";
    it.node.run(retry).await?;
    it.until_error("hook", "halted", "PGC-K12").await?;

    it.node.run("sink set hook dead_letter=$LAKE/dead").await?;
    until_received(it, receiver, "SELECT * FROM t WHERE id <> 52 ORDER BY id").await?;
    until_metric(it, "dead_letters_total", "", 1).await?;
    let letters = events_in(&it.path("dead/pgcapture/dead_letters"))?;
    let [letter] = &letters[..] else {
        panic!("{letters:?}");
    };
    assert_eq!(letter["new"]["sink"], "hook");
    assert_eq!(letter["new"]["event"]["new"]["v"], "poison", "{letter}");
    it.node
        .run("sink show hook # rows were written as dead letters")
        .await?;
    it.node.run("sink resync hook --dismiss").await?;
    it.node.run("sink show hook # 1 dead letter").await?;
    Ok(())
}

async fn a_sink_halts_after_retry_for(it: &SinkFixture, receiver: &mut Receiver) -> Result<()> {
    it.node.run("sink set hook retry_for=1s").await?;
    receiver.kill().await?;
    it.server.sql("DELETE FROM t WHERE id IN (1, 52)").await?;
    it.until_error("hook", "halted", "PGC-K16").await?;
    receiver.restart().await?;
    it.node.run("sink resume hook").await?;
    until_received(it, receiver, ROWS_OF_T).await
}

async fn a_sink_can_start_earlier_and_halt_at_a_truncate(it: &SinkFixture) -> Result<()> {
    let add =
        format!("sink add late --to $LAKE/late {JSON} --start earliest --option truncate=halt");
    it.node.run(&add).await?;
    let columns = ["id", "v"];
    it.until_files("late/public/t", &columns, ROWS_OF_T).await?;
    let before = events_in(&it.path("late/public/t"))?;
    let truncate = "TRUNCATE t; INSERT INTO t VALUES (1, 'only')";
    it.server.sql(truncate).await?;
    it.until_error("late", "halted", "PGC-K14").await?;
    assert_eq!(events_in(&it.path("late/public/t"))?, before);
    it.node.run("sink set late truncate=apply").await?;
    it.until_files("files/public/t", &columns, ROWS_OF_T)
        .await?;
    it.until_files("late/public/t", &columns, ROWS_OF_T).await
}

async fn removal_frees_the_subscriptions(it: &SinkFixture) -> Result<()> {
    let remove = "consumer ls # sink.hook … sink.files
                  sink rm hook # 7: --yes
                  sink rm hook --yes
                  sink show hook # 4: PGC-K03";
    it.node.run(remove).await?;
    let consumers = it.node.run("consumer ls").await?.stdout;
    assert!(!consumers.contains("sink.hook"), "{consumers}");
    it.node.join("shop/sink.hook", &[]).await?.close().await?;

    let remove = "source rm shop --dry-run # remove sink files
                  sink show files # running
                  source rm shop --yes
                  sink show files # 4: PGC-K03";
    it.node.run(remove).await?;
    assert!(it.node.rows("consumer ls").await?.is_empty());
    it.until_files("files/public/t", &["id", "v"], ROWS_OF_T)
        .await?;
    // A source that is removed and added again counts as a different source, so the sink cannot reuse its old files.
    let again = format!(
        "source add shop --url $URL
         sink add files --to $LAKE/files {JSON} # 3: PGC-K10"
    );
    it.node.run(&again).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sink_loses_nothing_through_a_pause_an_outage_and_a_rejected_row() -> Result<()> {
    if !Receiver::available()? {
        return Ok(());
    }
    let fixture = SinkFixture::without_dump_source(T);
    let (mut receiver, it) = tokio::try_join!(Receiver::start(), fixture)?;
    let (url, secret) = (receiver.url("/changes"), it.secret("webhook", SECRET)?);
    let add = format!(
        "sink add hook --to {url} --secret {secret} # running
         sink add files --to $LAKE/files {JSON} # running"
    );
    it.node.run(&add).await?;
    a_paused_sink_keeps_its_changes(&it, &receiver).await?;
    a_dead_target_is_retried(&it, &mut receiver).await?;
    a_rejected_row_halts_or_is_diverted(&it, &receiver).await?;
    a_sink_halts_after_retry_for(&it, &mut receiver).await?;
    a_sink_can_start_earlier_and_halt_at_a_truncate(&it).await?;
    removal_frees_the_subscriptions(&it).await?;
    let log = it.node.log();
    assert!(!log.contains("poison") && !log.contains(SECRET), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_waits_for_its_batch_counts_as_lag() -> Result<()> {
    let it = SinkFixture::without_dump_source(T).await?;
    let add = "sink add lake --to $LAKE/lake --format json --option flush_interval=15m";
    it.node.run(add).await?;
    it.server.sql("INSERT INTO t VALUES (1, 'a')").await?;
    let lags = |sink: &Value| sink["lag_seconds"].as_f64() > Some(0.5);
    assert_eq!(it.node.until("sink show lake", lags).await?["rows"], 0);
    it.node.run("sink set lake flush_interval=0").await?;
    let is_written = |sink: &Value| sink["rows"] == 1 && sink["lag_seconds"] == 0.0;
    it.node.until("sink show lake", is_written).await.map(drop)
}

//! A topic writer that fails after it has accepted every change. Only that failure itself can
//! trigger a restart of the capture.

use pgcapture_harness::{Consumer, Result, SOURCE, until};
use serde_json::{Value, json};

use super::go_setup;

#[tokio::test(flavor = "multi_thread")]
async fn queued_changes_are_captured_again_after_the_topic_has_moved() -> Result<()> {
    let Some(old) = go_setup().await? else {
        return Ok(());
    };
    let table = "CREATE TABLE t (id int PRIMARY KEY, v text)";
    old.server.sql(table).await?;
    let running = old.capture().await?;
    running.until_output("reading the slot").await?;
    let reader = old.reader().await?;
    let consumer = Consumer::of(SOURCE).open(&[&reader]).await?;
    let topic = format!("/admin/v2/{}", old.topic.replace("://", "/"));
    let rate = format!("{topic}/publishRate");
    let slow = json!({"publishThrottlingRateInMsg": -1, "publishThrottlingRateInByte": 100_000});
    old.pulsar.post(&rate, slow).await?;
    let until_reported = async |path: &str, is_so: fn(&Value) -> bool| {
        until(path, async || {
            let response = old.pulsar.get(path).await.map_err(|it| it.to_string())?;
            is_so(&response).then_some(()).ok_or(response.to_string())
        })
        .await
    };
    until_reported(&rate, Value::is_object).await?;

    let rows = "INSERT INTO t SELECT i, (SELECT string_agg(md5(i || '.' || j), '') FROM generate_series(1, 200) j) \
                FROM generate_series(1, 500) i";
    old.server.sql(rows).await?;
    let stats = format!("{topic}/internalStats");
    until_reported(&stats, |it| it["totalSize"].as_u64() > Some(200_000)).await?;
    let unload = format!("{topic}/unload");
    old.pulsar.put(&unload, Value::Null).await?;
    running
        .until_output("pipeline failed; restarting it")
        .await?;
    old.pulsar.delete(&rate).await?;
    consumer.caught_up(&old.server).await?;
    assert_eq!(consumer.rows("t").len(), 500);
    Ok(())
}

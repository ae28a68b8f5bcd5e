//! Lag and progress as scripts and alerts see them.

use pgcapture_harness::{Node, Result, until};

use crate::{
    PROGRAM, T,
    support::{
        advice::commands,
        assertions::has_metrics,
        setups::{captured_by, captured_with},
        sinks::{JSON, SinkFixture, events_in},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_of_a_stopped_consumer_grows_while_one_change_is_pending() -> Result<()> {
    let harness = captured_with(T, "").await?;
    let node = &harness.node;
    node.run("consumer seek shop/search --to latest --yes")
        .await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    node.until("consumer show shop/search", |it| {
        it["lag_seconds"].as_f64() > Some(1.0)
    })
    .await?;
    let page = node.page("/metrics").await?;
    let series = "pgcapture_consumer_lag_seconds{stream=\"shop\",consumer=\"search\"} ";
    let lag: f64 = page
        .lines()
        .find_map(|it| it.strip_prefix(series))
        .unwrap()
        .parse()?;
    assert!((1.0..86_400.0).contains(&lag), "{lag}");
    node.run("consumer seek shop/search --to latest --yes")
        .await?;
    assert_eq!(
        node.json("consumer show shop/search").await?["lag_seconds"],
        0.0
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_delay_of_a_consumer_within_a_transaction_is_the_age_of_that_transaction() -> Result<()>
{
    let harness = captured_with(T, "").await?;
    let (node, server) = (&harness.node, &harness.server);
    server.sql("INSERT INTO t VALUES (1), (2)").await?;
    server.sql("SELECT pg_sleep(3)").await?;
    server.sql("INSERT INTO t VALUES (3)").await?;
    node.run("source show shop --until caught-up").await?;
    let rows = node
        .rows("tail shop --table t --from earliest --exit-at-end")
        .await?;
    let first = rows[0]["checkpoint"].as_str().unwrap();
    node.run(&format!("consumer seek shop/search --to '{first}' --yes"))
        .await?;
    let lag = node.json("lag search").await?;
    assert!(lag["delay_seconds"].as_f64() >= Some(3.0), "{lag}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_is_not_caught_up_while_its_walsender_holds_back_a_commit() -> Result<()> {
    let harness = captured_with(T, "").await?;
    let (node, server) = (&harness.node, &harness.server);
    node.run("source show shop --until caught-up").await?;
    let walsender = server
        .value("SELECT active_pid FROM pg_replication_slots")
        .await?;
    let walsender = rustix::process::Pid::from_raw(walsender.parse()?).unwrap();
    server.until("SELECT wait_event_type IN ('Client', 'Activity') FROM pg_stat_activity WHERE backend_type = 'walsender'", "t").await?;
    rustix::process::kill_process(walsender, rustix::process::Signal::STOP)?;
    server.sql("INSERT INTO t VALUES (1), (2)").await?;
    let waited = node
        .run("source show shop --until caught-up --timeout 2s # 6: timed out")
        .await;
    rustix::process::kill_process(walsender, rustix::process::Signal::CONT)?;
    waited?;
    node.run("source show shop --until caught-up").await?;
    let rows = node
        .rows("tail shop --table t --from earliest --exit-at-end")
        .await?;
    assert_eq!(rows.len(), 2);

    let first = rows[0]["checkpoint"].as_str().unwrap();
    let rest = node
        .rows(&format!(
            "tail shop --table t --from '{first}' --exit-at-end"
        ))
        .await?;
    assert_eq!(rest, rows[1..]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_retention_has_overtaken_makes_the_node_unhealthy() -> Result<()> {
    let small_log = "[limits]\nmax_row = \"1MiB\"\n[log]\ncompress = false\nsegment = \"1MiB\"\n\
                     [log.retention]\nsize = \"2MiB\"";
    let harness = captured_by(Node::setup(PROGRAM).config(small_log)).await?;
    let (node, server) = (&harness.node, &harness.server);
    // The last two are ordinary consumers whose names resemble a sink's and a replica's subscription.
    for uri in ["shop/search", "shop/sink.mine", "shop/replica:mine"] {
        node.join(uri, &[]).await?.close().await?;
    }
    server.sql("INSERT INTO t VALUES (0)").await?;
    node.run("source show shop --until caught-up\ncluster health")
        .await?;
    let fill = "INSERT INTO t SELECT max(id) + 1, repeat('x', 600000) FROM t";
    until("retention to overtake the consumer", async || {
        let step = async {
            server.sql(fill).await?;
            node.json("consumer show shop/search").await
        };
        let status = step.await.map_err(|error| format!("{error:#}"))?;
        let is_overtaken = status["overtaken"] == true;
        is_overtaken.then_some(()).ok_or(status.to_string())
    })
    .await?;
    let named = "cluster health # 3: consumer shop/sink.mine … consumer shop/replica:mine
                 consumer rm shop/sink.mine --yes
                 consumer rm shop/replica:mine --yes";
    node.run(named).await?;
    let labels = "{stream=\"shop\",consumer=\"search\"}";
    has_metrics(node, &[&format!("pgcapture_consumer_overtaken{labels} 1")]).await?;
    node.run(
        "cluster health # 3: consumer shop/search … PGC-G06\nsource show shop --until caught-up",
    )
    .await?;
    let listed = node.run("consumer ls # PGC-G06").await?;
    let seek = commands(&(listed.stdout + &listed.stderr)).remove(0);
    node.run(&format!("{seek}\ncluster health")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_can_be_moved_to_a_checkpoint_within_a_transaction() -> Result<()> {
    let harness = captured_with(T, "").await?;
    let node = &harness.node;
    harness
        .server
        .sql("INSERT INTO t VALUES (1), (2), (3)")
        .await?;
    node.run("source show shop --until caught-up").await?;
    let rows = node
        .rows("tail shop --table t --from earliest --exit-at-end")
        .await?;
    let first = rows[0]["checkpoint"].as_str().unwrap();
    node.run(&format!("consumer seek shop/app --to '{first}' --yes"))
        .await?;
    let mut consumer = node.capture("shop/app", &[]).await?;
    assert_eq!(consumer.take_until(3).await?, [2, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_consumers_and_sources_leave_no_series() -> Result<()> {
    let harness = captured_with(T, "").await?;
    let node = &harness.node;
    let mut consumer = node.join("shop/search", &[]).await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    consumer.take_until(1).await?;
    consumer.close().await?;
    let labels = "{stream=\"shop\",consumer=\"search\"}";
    let delivered = format!("pgcapture_delivered_events_total{labels} 1");
    let last_seen = format!("pgcapture_consumer_last_seen_timestamp_seconds{labels} 1");
    has_metrics(node, &[&delivered, &last_seen, "pgcapture_slot_state{"]).await?;
    let histogram = "pgcapture_log_fsync_duration_seconds_count{source=\"shop\"}";
    let cpu_time = "# TYPE process_cpu_seconds_total counter";
    has_metrics(node, &[histogram, cpu_time]).await?;
    // Prometheus rejects a page that describes a metric twice.
    let page = node.page("/metrics").await?;
    let count = |words: &str| page.matches(words).count();
    assert!(
        count("pgcapture_event_latency_seconds_count{") > 1,
        "{page}"
    );
    assert_eq!(
        count("# TYPE pgcapture_event_latency_seconds "),
        1,
        "{page}"
    );
    assert_eq!(
        count("# HELP pgcapture_event_latency_seconds "),
        1,
        "{page}"
    );
    for (removal, label) in [
        ("consumer rm shop/search --yes", "consumer=\"search\""),
        ("source rm shop --yes", "source=\"shop\""),
    ] {
        node.run(removal).await?;
        until("the series to be removed", async || {
            let page = node.page("/metrics").await;
            let page = page.map_err(|error| format!("{error:#}"))?;
            let left: Vec<_> = page.lines().filter(|it| it.contains(label)).collect();
            left.is_empty().then_some(()).ok_or(left.join("\n"))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sink_that_is_caught_up_has_written_every_earlier_commit() -> Result<()> {
    let it = SinkFixture::without_dump_source(T).await?;
    let add = format!("sink add out --source shop --to $LAKE/out {JSON}");
    it.node.run(&add).await?;
    for id in 1..=3 {
        let insert = format!("INSERT INTO t VALUES ({id})");
        it.server.sql(&insert).await?;
        it.node.run("sink show out --until caught-up").await?;
        assert_eq!(events_in(&it.path("out/public/t"))?.len(), id);
    }
    Ok(())
}

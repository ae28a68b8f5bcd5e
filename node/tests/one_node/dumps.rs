//! Dumps with the real binary, read from a real standby.

use std::process::Stdio;

use pgcapture_harness::{Capture, Harness, Node, Result, Server, TIMEOUT, id, until};
use pgcapture_proto::pgcapture::{CaptureMessage, change::Operation};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    time::timeout,
};

use crate::{PROGRAM, T, support::advice::printed};

/// Number of rows in `t` before capture starts.
const ROW_COUNT: i64 = 500;

/// Tables with 20 rows each. Each table is one range.
pub(crate) const RANGES: [&str; 4] = ["a", "b", "c", "d"];

/// Returns SQL that creates and fills these tables.
pub(crate) fn ranges(tables: &[&str]) -> String {
    let tables = tables.iter().map(|table| {
        format!(
            "CREATE TABLE {table} (id bigint PRIMARY KEY); \
             INSERT INTO {table} SELECT generate_series(1, 20); ANALYZE {table};"
        )
    });
    tables.collect()
}

/// Creates a standby, waits until it has caught up, and registers it as replica `r1`.
pub(crate) async fn replica(harness: &Harness) -> Result<Server> {
    let standby = harness.server.standby().await?;
    // A standby that has not replayed the rows yet would deliver them again in the sweep.
    standby.caught_up(&harness.server).await?;
    let url = standby.url("postgres");
    let add = format!("replica add r1 --source shop --url {url}");
    let added = harness.node.json(&add).await?;
    let kind = (&added["name"], &added["kind"]);
    assert_eq!(kind, (&json!("r1"), &json!("standby")));
    Ok(standby)
}

/// Starts a harness that captures a filled table `t`, with a standby as replica `r1`.
pub(crate) async fn harness_with_rows() -> Result<(Harness, Server)> {
    let rows = format!("{T}; INSERT INTO t SELECT n, 'old' FROM generate_series(1, {ROW_COUNT}) n");
    let harness = Harness::of(PROGRAM, &format!("{rows}; ANALYZE t")).await?;
    let standby = replica(&harness).await?;
    Ok((harness, standby))
}

/// Starts a dump in the background and returns its id.
pub(crate) async fn start_dump(harness: &Harness, options: &str) -> Result<String> {
    let start = format!("dump start shop --detach {options}");
    let started = harness.node.json(&start).await?;
    Ok(started["id"].as_str().unwrap_or_default().to_owned())
}

/// Waits until the dump's status satisfies `is_wanted`.
pub(crate) async fn dump_when(
    harness: &Harness,
    id: &str,
    is_wanted: impl Fn(&Value) -> bool,
) -> Result<Value> {
    harness
        .node
        .until(&format!("dump show {id}"), is_wanted)
        .await
}

/// Waits until a dump has finished and checks its row count.
pub(crate) async fn finished(harness: &Harness, id: &str, rows: i64) -> Result<Value> {
    let ended = dump_when(harness, id, |dump| dump["state"] == "finished").await?;
    assert_eq!(ended["rows"], rows, "{ended}");
    Ok(ended)
}

/// Waits until `/metrics` contains all of `wanted`. Dump gauges are updated later than command
/// output and log lines.
pub(crate) async fn until_metrics(node: &Node, wanted: &[&str]) -> Result<()> {
    until("the metrics of dumps", async || {
        let page = node.page("/metrics").await;
        let page = page.map_err(|error| format!("{error:#}"))?;
        let missing = wanted.iter().find(|words| !page.contains(**words));
        missing.map_or(Ok(()), |words| Err(format!("no {words}: {page}")))
    })
    .await
}

/// Returns whether a message is a dumped row, as defined in `pgcapture.proto`.
pub(crate) fn is_dump_row(message: &CaptureMessage) -> bool {
    let checkpoint = message
        .checkpoint
        .as_ref()
        .expect("every message has a checkpoint");
    let change = message.change.as_ref().expect("a change");
    if checkpoint.lsn != 0 {
        return false;
    }
    assert_eq!((change.op(), change.old.len()), (Operation::Update, 0));
    assert!(checkpoint.data.is_empty() || checkpoint.data.as_ref() == [1]);
    true
}

/// Reads and acknowledges dumped rows through the end of a range. Returns their ids, sorted.
async fn take_range(consumer: &mut Capture) -> Result<Vec<i64>> {
    let mut ids = Vec::new();
    loop {
        let message = consumer.take().await?;
        assert!(is_dump_row(&message), "{message:?}");
        ids.push(id(&message));
        if message.checkpoint.is_some_and(|it| !it.data.is_empty()) {
            ids.sort_unstable();
            return Ok(ids);
        }
    }
}

/// Inserts a row and checks that it is the next message, delivered as a change.
async fn expect_change(harness: &Harness, consumer: &mut Capture, number: i64) -> Result<()> {
    let insert = format!("INSERT INTO t VALUES ({number}, 'new')");
    harness.server.sql(&insert).await?;
    let message = consumer.take().await?;
    assert_eq!((is_dump_row(&message), id(&message)), (false, number));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_standby_arrive_between_changes() -> Result<()> {
    let (harness, _standby) = harness_with_rows().await?;
    let node = &harness.node;
    let mut consumer = node.join("shop/search", &[]).await?;
    expect_change(&harness, &mut consumer, 1_001).await?;
    let dump = start_dump(&harness, "--table public.t --consumer search").await?;
    let rows = take_range(&mut consumer).await?;
    let wanted = (1..=ROW_COUNT).chain([1_001]);
    assert!(
        rows.into_iter().eq(wanted),
        "earlier commits are part of the snapshot"
    );
    expect_change(&harness, &mut consumer, 1_002).await?;

    let ended = finished(&harness, &dump, ROW_COUNT + 1).await?;
    assert_eq!(ended["uri"], "shop/search");
    assert_eq!(ended["progress_ratio"], 1.0, "{ended}");
    node.run("dump ls # finished … public.t").await?;
    let status = node.json("source show shop").await?;
    assert_eq!(status["replicas"], json!(["r1"]));
    let metrics = [
        "pgcapture_dumps{state=\"finished\"} 1",
        "pgcapture_dump_rows_total 501",
        "pgcapture_dump_bytes_total ",
        "pgcapture_dump_chunks_total{result=\"finished\"} 1",
        "pgcapture_dump_chunk_duration_seconds",
        "pgcapture_dump_progress_ratio",
        "pgcapture_replica_lag_seconds{replica=\"r1\"",
        "pgcapture_replica_busy_ratio{replica=\"r1\"",
    ];
    until_metrics(node, &metrics).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_waits_for_a_consumer_to_connect() -> Result<()> {
    let (harness, _standby) = harness_with_rows().await?;
    let dump = start_dump(&harness, "--table t").await?;
    let waits = |dump: &Value| dump["waiting_for"] == "a consumer of shop";
    dump_when(&harness, &dump, waits).await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    let open = harness.node.json("consumer show shop").await?;
    assert_eq!(open["open_dumps"], json!([dump]));
    assert!(
        take_range(&mut consumer)
            .await?
            .into_iter()
            .eq(1..=ROW_COUNT)
    );
    finished(&harness, &dump, ROW_COUNT).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_itself_can_be_a_dump_source() -> Result<()> {
    let harness = Harness::of(PROGRAM, T).await?;
    let insert = "INSERT INTO t SELECT n, 'old' FROM generate_series(1, 50) AS n";
    harness.server.sql(insert).await?;
    harness.caught_up().await?;
    harness
        .node
        .run(
            "dump start shop --table public.t # 3: PGC-E01 … next: add a standby … pgcapture replica add … --kind source
             replica add self --source shop --url $URL --kind source",
        )
        .await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    let dump = start_dump(&harness, "--table public.*").await?;
    assert_eq!(take_range(&mut consumer).await?.len(), 50);
    finished(&harness, &dump, 50).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_is_paused_resumed_and_cancelled() -> Result<()> {
    let (harness, _standby) = harness_with_rows().await?;
    let node = &harness.node;
    let dump = start_dump(&harness, "--table public.t").await?;
    let paused = node.json(&format!("dump pause {dump}")).await?;
    assert_eq!(paused["state"], "paused");
    let mut consumer = node.join("shop", &[]).await?;
    // No dumped rows arrive while the dump is paused.
    expect_change(&harness, &mut consumer, 1_001).await?;
    node.run(&format!("dump resume {dump}")).await?;
    assert!(is_dump_row(&consumer.next().await?));
    let unconfirmed = format!("dump cancel {dump} # 7: nothing was done");
    node.run(&unconfirmed).await?;
    let cancelled = node.json(&format!("dump cancel {dump} --yes")).await?;
    assert_eq!(cancelled["state"], "cancelled");
    let late = format!("dump resume {dump} # 7: PGC-E06\ndump retry {dump} # 7");
    node.run(&late).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_dump_can_be_retried() -> Result<()> {
    let (harness, standby) = harness_with_rows().await?;
    let Harness { server, node, .. } = &harness;
    let dump = start_dump(&harness, "--table public.t").await?;
    let remove = "ALTER TABLE t RENAME TO u; DROP TABLE u";
    server.sql(remove).await?;
    standby.caught_up(server).await?;
    let consumer = node.join("shop", &[]).await?;
    let is_failed = |dump: &Value| dump["state"] == "failed";
    let failed = dump_when(&harness, &dump, is_failed).await?;
    let code = failed["trouble"]["code"].as_str().unwrap_or_default();
    assert!(code.starts_with("PGC-E"), "{failed}");
    let reported = format!(
        "dump ls # {code}
         dump watch {dump} # 1: {code}"
    );
    let advice = node.run(&reported).await?.stderr;
    let retried = node.json(&printed(&advice, "dump retry")?).await?;
    assert_eq!(retried["state"], "active", "{retried}");
    dump_when(&harness, &dump, is_failed).await?;
    let table = "CREATE TABLE after_all (id bigint PRIMARY KEY)";
    server.sql(table).await?;
    let status = node.source("shop").await?.status.unwrap_or_default();
    assert_eq!(status.state, "following");
    consumer.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_resumes_after_its_finished_ranges_when_the_node_is_killed() -> Result<()> {
    let mut harness = Harness::of(PROGRAM, &ranges(&RANGES[..3])).await?;
    let _standby = replica(&harness).await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    let dump = start_dump(&harness, "--table public.* --parallel 1").await?;
    take_range(&mut consumer).await?;
    let has_started = |dump: &Value| dump["ranges_finished"] == 1;
    dump_when(&harness, &dump, has_started).await?;
    let half = consumer.next().await?;
    assert!(is_dump_row(&half));

    harness.node.crash().await?;
    drop(consumer);
    let mut consumer = harness.node.join("shop", &[]).await?;
    let mut tables = Vec::new();
    for _ in 0..2 {
        let first = consumer.take().await?;
        tables.push(first.change.unwrap_or_default().table);
        assert_eq!(take_range(&mut consumer).await?.len(), 19);
    }
    let table = half.change.unwrap_or_default().table;
    assert!(
        tables.contains(&table),
        "unacknowledged messages are redelivered: {tables:?}"
    );
    let ended = finished(&harness, &dump, 60).await?;
    assert_eq!(ended["ranges_finished"], 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watched_dump_reports_progress_until_it_finishes() -> Result<()> {
    let (harness, _standby) = harness_with_rows().await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    let order = "dump start shop --table public.t -o ndjson";
    let mut order = harness.node.command(order);
    let mut child = order
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut talk = BufReader::new(child.stderr.take().expect("the stream is piped"));
    // Consume no rows until the heading is printed: a dump that has already finished at the first
    // poll gets no heading.
    let mut output = String::new();
    while !output.contains("dump d-1  shop") {
        let count = timeout(TIMEOUT, talk.read_line(&mut output)).await??;
        assert!(count > 0, "no heading: {output}");
    }
    let followed = tokio::select! {
        followed = timeout(TIMEOUT, child.wait_with_output()) => followed??,
        ended = consumer.take_forever() => return ended,
    };
    assert!(followed.status.success(), "{followed:?}");
    let data = String::from_utf8(followed.stdout)?;
    let last = data.lines().last().unwrap_or_default();
    let last: Value = serde_json::from_str(last)?;
    let reported = (&last["state"], &last["rows"]);
    assert_eq!(reported, (&json!("finished"), &json!(ROW_COUNT)));
    let again = harness.node.run("dump watch d-1").await?.stdout;
    assert!(again.starts_with("dump d-1 finished in "), "{again}");
    Ok(())
}

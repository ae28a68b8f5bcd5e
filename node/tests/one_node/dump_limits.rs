//! Dumps at their limits: a range far larger than the allowed memory growth, a full disk, and no
//! load on the source.

use std::collections::{BTreeMap, BTreeSet};

use pgcapture_harness::{Capture, Harness, Node, Result, Server, id, until};
use pgcapture_proto::pgcapture::{CaptureMessage, field};
use serde_json::Value;

use super::{
    disk::harness_on_disk,
    dumps::{RANGES, dump_when, finished, is_dump_row, ranges, replica, start_dump},
};
use crate::{PROGRAM, T, support::setups::without_source};

/// Rows of 1 MiB each, 1 GiB in total.
const WIDE_ROWS: i64 = 1_024;
const WIDE_BYTES: usize = 1 << 20;

/// Allowed memory growth while the node reads them: a consumer's in-flight limit, plus the same
/// amount in buffers. The data is sixteen times as large.
const GROWTH_MAX: u64 = 64 << 20;

/// Returns the second column of a row, which must not be NULL.
fn body(message: &CaptureMessage) -> &[u8] {
    let change = message.change.as_ref().expect("a change");
    let Some(field::Value::Binary(bytes)) = &change.new[1].value else {
        panic!("no binary value: {:?}", change.new[1].name)
    };
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_one_gibibyte_range_is_delivered_with_bounded_memory() -> Result<()> {
    let harness = without_source().await?;
    // The server compresses the rows: 1 GiB on the wire but only a few megabytes on disk.
    let schema = format!(
        "CREATE TABLE wide (id bigint PRIMARY KEY, body bytea); \
         INSERT INTO wide SELECT n, convert_to(repeat(chr(97 + n % 26), {WIDE_BYTES}), 'UTF8') \
         FROM generate_series(1, {WIDE_ROWS}) AS n"
    );
    harness.captures(&schema, "").await?;
    let _standby = replica(&harness).await?;
    let node = &harness.node;
    let mut consumer = node.join("shop", &[]).await?;
    let before = node.rss()?;
    let dump = start_dump(&harness, "--table public.wide --pages 0-").await?;
    let bodies = (b'a'..=b'z').map(|letter| vec![letter; WIDE_BYTES]);
    let bodies: Vec<_> = bodies.collect();
    let (mut ids, mut highest) = (BTreeSet::new(), before);
    for _ in 0..WIDE_ROWS {
        let message = consumer.next().await?;
        assert!(is_dump_row(&message));
        let (id, body) = (id(&message), body(&message));
        let wanted = &bodies[usize::try_from(id % 26)?];
        assert!(body == wanted, "row {id} of {} bytes", body.len());
        ids.insert(id);
        consumer.ack(&message).await?;
        highest = highest.max(node.rss()?);
    }
    assert!(ids.into_iter().eq(1..=WIDE_ROWS), "each row once");
    let ended = finished(&harness, &dump, WIDE_ROWS).await?;
    assert_eq!(ended["ranges_finished"], 1);
    let grown = highest - before;
    println!("the node grew by {} MiB", grown >> 20);
    assert!(grown < GROWTH_MAX, "{grown} bytes, from {before}");
    Ok(())
}

/// Everything that a consumer has received.
#[derive(Debug, Default)]
struct Received {
    /// Delivery count of each dumped row, by table and id.
    rows: BTreeMap<String, BTreeMap<i64, u32>>,
    changes: BTreeSet<i64>,
}

impl Received {
    async fn take(&mut self, consumer: &mut Capture) -> Result<()> {
        let message = consumer.next().await?;
        if is_dump_row(&message) {
            let table = message.change.clone().unwrap_or_default().table;
            let rows = self.rows.entry(table).or_default();
            *rows.entry(id(&message)).or_default() += 1;
        } else {
            self.changes.insert(id(&message));
        }
        consumer.ack(&message).await
    }

    fn row_count(&self) -> usize {
        self.rows.values().map(BTreeMap::len).sum()
    }
}

/// Starts dumps for other consumers until the store has no free page. The next dump must then be
/// rejected with an error code and leave nothing behind.
async fn refused_by_the_full_disk(node: &Node) -> Result<()> {
    until("a command to be rejected", async || {
        let rejected = async {
            let count = node.rows("dump ls").await?.len();
            let order = format!("dump start shop --table public.* --detach --consumer c{count}");
            let is_taken = node.output(&order).await?.is_success();
            let rejected = format!("{order} # 6: PGC-E12 … PGC-N04 … the disk may be full");
            anyhow::ensure!(!is_taken, "{count} dumps were taken");
            node.run(&rejected).await
        };
        rejected.await.map_err(|error| format!("{error:#}"))
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_waits_while_the_disk_is_full_and_resumes_automatically() -> Result<()> {
    let (mut harness, disk) = harness_on_disk().await?;
    let schema = format!("{}{T}", ranges(&RANGES));
    harness.captures(&schema, "").await?;
    let _standby = replica(&harness).await?;
    let Harness { server, node, .. } = &harness;
    let mut consumer = node.join("shop", &[]).await?;
    let dump = start_dump(&harness, "--table a,b,c,d --parallel 1").await?;
    let mut taken = Received::default();
    while taken.row_count() < 20 {
        taken.take(&mut consumer).await?;
    }
    let has_started = |dump: &Value| dump["ranges_finished"].as_u64() >= Some(1);
    dump_when(&harness, &dump, has_started).await?;

    disk.fill()?;
    let insert = "INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(1, 8000) i";
    server.sql(insert).await?;
    node.until_state("shop", "blocked").await?;
    refused_by_the_full_disk(node).await?;
    let during = node.json(&format!("dump show {dump}")).await?;
    assert_eq!(during["state"], "active", "{during}");

    disk.empty()?;
    while taken.row_count() < 80 || taken.changes.len() < 8_000 {
        taken.take(&mut consumer).await?;
    }
    // A range whose completion could not be stored is delivered again.
    let ended = {
        let mut finished = std::pin::pin!(finished(&harness, &dump, 80));
        loop {
            tokio::select! {
                ended = &mut finished => break ended?,
                taken = taken.take(&mut consumer) => taken?,
            }
        }
    };
    assert_eq!(
        ended["ranges_finished"], 4,
        "each range counts once: {ended}"
    );
    for (table, rows) in &taken.rows {
        assert!(rows.keys().copied().eq(1..=20), "{table}: {rows:?}");
    }
    let came_once = |rows: &BTreeMap<i64, u32>| rows.values().all(|count| *count == 1);
    let is_kept = taken.rows.values().any(came_once);
    assert!(is_kept, "finished ranges do not run again");
    // The store accepts commands again without a restart.
    start_dump(&harness, "--table public.a --consumer later").await?;
    consumer.close().await?;
    harness.node.stop().await?;
    Ok(())
}

/// Returns the statements in a server log, each with its session's application name.
fn statements(log: &str) -> Vec<(&str, &str)> {
    log.lines()
        .filter_map(|line| {
            let (name, rest) = line.strip_prefix('<')?.split_once("> LOG:")?;
            let rest = rest.trim_start();
            let is_one = rest.starts_with("statement:")
                || rest.starts_with("execute ")
                || rest.starts_with("received replication command:");
            is_one.then_some((name, rest))
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_executes_no_statement_of_a_dump_that_reads_a_standby() -> Result<()> {
    // Log every statement, prefixed with the application name.
    let server = Server::setup()
        .setting("log_statement", "all")
        .setting("log_replication_commands", "on")
        .setting("log_line_prefix", "<%a> ");
    let harness = Harness::bare(server, Node::setup(PROGRAM)).await?;
    let schema = "CREATE TABLE watched (id bigint PRIMARY KEY, v text); \
         ALTER TABLE watched ALTER v SET STORAGE EXTERNAL; \
         INSERT INTO watched SELECT n, repeat('x', 3000) FROM generate_series(1, 300) AS n";
    harness.captures(schema, "").await?;
    let standby = replica(&harness).await?;
    let is_ready = |replica: &Value| replica["state"] == "ready";
    harness.node.until("replica show r1", is_ready).await?;
    let mut consumer = harness.node.join("shop", &[]).await?;
    let before = harness.server.log().len();

    let dump = start_dump(&harness, "--table public.watched").await?;
    let mut taken = Received::default();
    while taken.row_count() <= 10 {
        taken.take(&mut consumer).await?;
    }
    // Move some rows so that the sweep has something to deliver.
    let update = "/* by hand */ UPDATE watched SET id = id + 1000 WHERE id <= 5";
    harness.server.sql(update).await?;
    let is_finished = |dump: &Value| dump["state"] == "finished";
    let ended = tokio::select! {
        ended = dump_when(&harness, &dump, is_finished) => ended?,
        ended = consumer.take_forever() => return ended,
    };
    assert!(ended["rows"].as_u64() >= Some(300), "{ended}");

    let log = harness.server.log();
    let on_source = statements(&log[before..]);
    for (name, statement) in &on_source {
        let is_by_hand = statement.contains("/* by hand */");
        let is_of_dump = name.starts_with("pgcapture/dump") || statement.contains("watched");
        assert!(is_by_hand || !is_of_dump, "<{name}> {statement}");
    }
    let of_table = |(_, text): &&(&str, &str)| text.contains("watched");
    let by_hand = on_source.iter().filter(of_table).count();
    assert_eq!(by_hand, 1, "the server log records executed statements");
    let log = standby.log();
    let name = format!("pgcapture/dump/{dump}");
    let on_standby = statements(&log);
    let mut of_dump = on_standby.iter().filter(|(session, _)| *session == name);
    let is_executed = of_dump.any(|(_, text)| text.contains("watched"));
    assert!(is_executed, "the standby executed them: {on_standby:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configured_dump_source_uses_the_configured_rate() -> Result<()> {
    let mut harness = Harness::of(PROGRAM, T).await?;
    let standby = harness.server.standby().await?;
    let bare = harness.node.configuration()?;
    let url = standby.url("postgres");
    let declared = format!("{bare}[replica.r1]\nsource = \"shop\"\nurl = \"{url}\"\n");
    for (line, wanted) in [
        ("rate = \"20MiB/s\"\n", 20 << 20),
        ("rate = \"1MiB/s\"\n", 1 << 20),
        // Removing the key keeps the previously configured rate.
        ("", 1 << 20),
    ] {
        harness.node.configure(&format!("{declared}{line}"))?;
        harness.node.crash().await?;
        let has_rate = |all: &Value| all[0]["bytes_per_second"] == wanted;
        harness.node.until("replica ls", has_rate).await?;
    }
    Ok(())
}

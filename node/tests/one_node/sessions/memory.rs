//! `limits.memory` holds under stalled and lagging consumers, and every consumer that reads gets
//! all its rows.
//!
//! `PGCAPTURE_MEMORY_FULL=1` runs the sizes that `CONTRIBUTING.md` reports. `PGCAPTURE_MEMORY_CONSUMERS`
//! sets the number of consumers that catch up.

mod large_rows;
mod mixed;
mod sinks;
mod sources;

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use pgcapture_harness::{
    Capture, Cluster, Harness, Node, NodeSetup, Pulsar, Result, Server, id, until,
};
use pgcapture_proto::pgcapture::{Credit, capture_request::Type};
use tonic::{
    Code,
    transport::{Channel, Endpoint},
};

use super::until_held;
use crate::{
    PROGRAM, T,
    support::{
        clusters::LONG_TIMEOUTS,
        setups::{captured_by, topic_name},
    },
};

/// Long, because a consumer may have to wait for every stalled consumer, and the machine may be busy.
const READ_TIMEOUT: Duration = Duration::from_mins(15);

/// Lagging consumers per connection.
const STREAMS: usize = 50;

/// Sessions opened concurrently.
const WAVE: usize = 500;

fn sized<T>(usual: T, full: T) -> T {
    match std::env::var_os("PGCAPTURE_MEMORY_FULL") {
        Some(_) => full,
        None => usual,
    }
}

fn limit_mib() -> u64 {
    sized(128, 256)
}

fn limits() -> String {
    format!("[limits]\nmemory = \"{}MiB\"", limit_mib())
}

/// The default of `limits.max_row`.
fn row_bytes_max() -> u64 {
    ((limit_mib() - 64) << 20) / 16
}

/// Allows larger rows than the default does.
fn limits_with_rows_of(mib: u64) -> String {
    format!("{}\nmax_row = \"{mib}MiB\"", limits())
}

/// Returns a node setup with the memory limit. Without `PGCAPTURE_MEMORY_FULL` it also raises
/// `limits.max_row`, whose default is then too small for the tests' rows.
fn limited() -> NodeSetup {
    Node::setup(PROGRAM).config(&sized(limits_with_rows_of(8), limits()))
}

/// Returns the ids of the rows, and the bytes of each.
fn backlog() -> (Vec<i64>, usize) {
    sized(
        ((1..=2).collect(), 9_000_000),
        ((1..=8).collect(), 10_000_000),
    )
}

/// Runs a command for each of the names `n0`, `n1` and so on, all at once.
async fn run_each(node: &Node, count: usize, line: &str) -> Result<()> {
    let lines = (0..count).map(|number| line.replace("NAME", &format!("n{number}")));
    let running = lines.map(async |line| node.run(&line).await);
    try_join_all(running).await.map(drop)
}

/// Inserts each row in its own transaction, and waits until `owner` has captured it. Returns for
/// each row a `Start` just before it.
async fn insert(server: &Server, owner: &Node, ids: &[i64], bytes: usize) -> Result<Vec<String>> {
    let mut starts = Vec::new();
    for id in ids {
        starts.push(server.value("SELECT pg_current_wal_insert_lsn()").await?);
        let insert = format!(
            "INSERT INTO t VALUES ({id}, repeat('x', {bytes})) RETURNING pg_current_wal_insert_lsn() - '0/0'"
        );
        let end: u64 = server.value(&insert).await?.parse()?;
        let captured = owner.until_source("shop", "the row", |status| status.durable_lsn > end);
        captured.await?;
    }
    Ok(starts)
}

/// A small window keeps the client's library from reading rows on the consumer's behalf.
fn narrow_channel(node: &Node) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}", node.address()))?;
    Ok(endpoint.initial_stream_window_size(65_535).connect_lazy())
}

async fn open(channel: Channel, uri: &str, start: &str) -> Result<Capture> {
    let start = [("Start", start.to_owned().into())];
    Ok(Capture::open(channel, uri, &start).await?)
}

/// Reads and acknowledges the rows up to `last`. Reconnects after an eviction, like a real
/// consumer, and omits the rows that are then delivered again.
async fn read_until(channel: Channel, uri: &str, start: &str, last: i64) -> Result<Vec<i64>> {
    let consumer = open(channel.clone(), uri, start).await?;
    continue_until(consumer, channel, uri, start, last).await
}

async fn continue_until(
    mut consumer: Capture,
    channel: Channel,
    uri: &str,
    start: &str,
    last: i64,
) -> Result<Vec<i64>> {
    let mut ids = Vec::new();
    while ids.last() != Some(&last) {
        match tokio::time::timeout(READ_TIMEOUT, consumer.try_next()).await? {
            Ok(message) => {
                if ids.last() < Some(&id(&message)) {
                    ids.push(id(&message));
                }
                // If the session has ended, the next read reports why.
                drop(consumer.ack(&message).await);
            }
            Err(status) if status.message().starts_with("PGC-G23") => {
                consumer = open(channel.clone(), uri, start).await?;
            }
            Err(status) => return Err(status.into()),
        }
    }
    Ok(ids)
}

async fn metric(node: &Node, name: &str) -> Result<f64> {
    let page = node.page("/metrics").await?;
    let mut values = page.lines().filter_map(|line| line.strip_prefix(name));
    Ok(values.next().unwrap_or("missing").trim().parse()?)
}

async fn assert_within_limit(node: &Node) -> Result<()> {
    let (peak, limit) = (node.peak_rss()?, limit_mib() << 20);
    let waits = metric(node, "pgcapture_memory_waits_total").await?;
    let evictions = metric(node, "pgcapture_memory_evictions_total").await?;
    let peak_mib = peak >> 20;
    println!("peak {peak_mib} MiB, {waits} waits, {evictions} evictions");
    assert!(peak <= limit + limit / 5, "the peak was {peak_mib} MiB");
    let reported = metric(node, "pgcapture_memory_limit_bytes").await?;
    assert_eq!(reported as u64, limit);
    Ok(())
}

/// Stalls consumers on `node`, which may differ from the source's `owner`.
async fn stall_at_wide_rows(server: &Server, owner: &Node, node: &Node) -> Result<()> {
    let (consumers, rows, row_bytes) = sized((40, 24, 6_000_000), (400, 40, 10_000_000));
    let ids: Vec<i64> = (1..=rows + 2).collect();
    let (backlog, later) = ids.split_at(rows as usize);
    let starts = insert(server, owner, backlog, row_bytes).await?;

    // The consumers stall at different rows, so sharing rows is not enough.
    let mut stalled = Vec::new();
    for (number, start) in starts.iter().cycle().take(consumers).enumerate() {
        let uri = format!("shop/stalled-{number}");
        stalled.push(open(narrow_channel(node)?, &uri, start).await?);
    }
    insert(server, owner, later, row_bytes).await?;
    let last = rows + 2;
    let read = read_until(node.channel()?, "shop/reader", "earliest", last).await?;
    assert_eq!(read, ids);
    assert!(metric(node, "pgcapture_memory_waits_total").await? > 0.0);

    // An evicted consumer learns the reason when it reads again, and has lost nothing.
    let evicted = node.until_logged("PGC-G23 … stalled-").await?;
    let name = evicted["consumer"].as_str().unwrap_or_default();
    let number: usize = name.trim_start_matches("stalled-").parse()?;
    let status = stalled[number].end().await?;
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    assert!(status.message().starts_with("PGC-G23"), "{status:?}");
    let (uri, first) = (format!("shop/{name}"), number % backlog.len());
    let read = read_until(node.channel()?, &uri, "latest", ids[first + 1]).await?;
    assert_eq!(read, ids[first..=first + 1]);
    assert_within_limit(node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_consumers_stop_neither_capture_nor_other_consumers() -> Result<()> {
    let harness = captured_by(limited()).await?;
    stall_at_wide_rows(&harness.server, &harness.node, &harness.node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_holds_when_another_node_has_the_change_log() -> Result<()> {
    let nodes = vec![limited().config(LONG_TIMEOUTS); 3];
    let cluster = Cluster::start(Server::setup(), nodes).await?;
    cluster.captures(T, "").await?;
    let owner = cluster.owner().await?;
    let (owner, other) = (cluster.node(owner), cluster.node((owner + 1) % 3));
    stall_at_wide_rows(&cluster.server, owner, other).await?;
    assert_within_limit(owner).await?;

    // The owner closes the reader of a stream that has had no credit for a second, and reopens it.
    let ids: Vec<i64> = (101..=108).collect();
    let start = insert(&cluster.server, owner, &ids, 600_000)
        .await?
        .remove(0);
    let parameters = [
        ("Start", start.into()),
        ("Peek", true.into()),
        ("Credits", 1.into()),
    ];
    let third = cluster.node((cluster.owner().await? + 2) % 3);
    let mut peek = third.capture("shop", &parameters).await?;
    assert_eq!(id(&peek.next().await?), ids[0]);
    tokio::time::sleep(Duration::from_secs(2)).await;
    peek.send(Type::Credit(Credit { messages: 100 })).await?;
    for wanted in &ids[1..] {
        assert_eq!(id(&peek.next().await?), *wanted);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn many_consumers_catch_up_within_the_limit() -> Result<()> {
    let mut harness = captured_by(limited()).await?;
    // In the full run, the backlog has 80 MB. One consumer per connection reads to its end, and the
    // others read 2 MB, because all of it would add up to 200 GB.
    let (transactions, rows_each, row_bytes) = sized((20, 2, 12_000), (100, 20, 40_000));
    let (end, rows_read) = (transactions * rows_each, 50);
    let mut starts = Vec::new();
    for first in (0..transactions).map(|number| number * rows_each + 1) {
        let start = harness.server.value("SELECT pg_current_wal_insert_lsn()");
        starts.push((first, start.await?));
        let last = first + rows_each - 1;
        let insert = format!(
            "INSERT INTO t SELECT generate_series({first}, {last}), repeat('x', {row_bytes})"
        );
        harness.server.sql(&insert).await?;
    }
    harness.caught_up().await?;
    // A restart empties the tail cache, so that the consumers read the files.
    harness.node.stop().await?;
    harness.node.start_again().await?;
    let node = &harness.node;
    node.until_state("shop", "following").await?;

    // Open the sessions with zero credits, so that all of them are open before any receives a row.
    let mut consumers = Vec::new();
    let count = std::env::var("PGCAPTURE_MEMORY_CONSUMERS");
    let count = count.map_or(Ok(sized(500, 5_000)), |it| it.parse())?;
    for connection in 0..count / STREAMS {
        let channel = node.channel()?;
        let opening = (0..STREAMS).map(async |stream| {
            let uri = format!("shop/lagging-{connection}-{stream}");
            let (first, start) = &starts[(connection + 2 * stream) % starts.len()];
            let last = if stream == 0 {
                end
            } else {
                end.min(first + rows_read - 1)
            };
            let parameters = [("Start", start.clone().into()), ("Credits", 0.into())];
            let consumer = Capture::open(channel.clone(), &uri, &parameters).await?;
            Result::<_>::Ok((uri, start, *first..=last, channel.clone(), consumer))
        });
        consumers.extend(try_join_all(opening).await?);
        if consumers.len() % WAVE == 0 {
            until_held(node, consumers.len()).await?;
        }
    }
    let (started, finished) = (Instant::now(), Cell::new(0));
    let reading = consumers
        .into_iter()
        .map(async |(uri, start, ids, channel, consumer)| {
            let messages = u32::try_from(ids.end() - ids.start() + 1)?;
            consumer.send(Type::Credit(Credit { messages })).await?;
            let read = continue_until(consumer, channel, &uri, start, *ids.end()).await?;
            assert!(read.into_iter().eq(ids), "{uri}");
            // A run that is stopped early still shows how far it came.
            finished.set(finished.get() + 1);
            if finished.get() % WAVE == 0 {
                let (done, took, peak) =
                    (finished.get(), started.elapsed(), node.peak_rss()? >> 20);
                println!("{done} consumers finished after {took:.0?}, peak {peak} MiB");
            }
            Result::<u32>::Ok(messages)
        });
    let rows: u32 = try_join_all(reading).await?.into_iter().sum();
    println!("{rows} rows of {row_bytes} bytes were delivered");
    assert_within_limit(node).await
}

/// Returns a node whose source has its change log in Pulsar, or `None` without Pulsar.
async fn captured_in_pulsar() -> Result<Option<Harness>> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(None);
    };
    let harness = Harness::bare(Server::setup(), limited()).await?;
    let log = format!("--log {}", pulsar.topic(&topic_name()));
    harness.captures(T, &log).await?;
    Ok(Some(harness))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn the_limit_holds_when_pulsar_has_the_change_log() -> Result<()> {
    let Some(harness) = captured_in_pulsar().await? else {
        return Ok(());
    };
    stall_at_wide_rows(&harness.server, &harness.node, &harness.node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn consumers_that_lag_on_a_topic_share_few_connections() -> Result<()> {
    let Some(mut harness) = captured_in_pulsar().await? else {
        return Ok(());
    };
    // The rows fill more than one fetch.
    let ids: Vec<i64> = (1..=8).collect();
    let starts = insert(&harness.server, &harness.node, &ids, 300_000).await?;
    // A restart empties the tail cache, so that the consumers read the topic.
    harness.node.stop().await?;
    harness.node.start_again().await?;
    let node = &harness.node;
    node.until_state("shop", "following").await?;

    let before = metric(node, "process_open_fds").await?;
    let (channel, mut peeks) = (node.channel()?, Vec::new());
    for first in (0..4).cycle().take(30) {
        let start = ("Start", starts[first].clone().into());
        let parameters = [start, ("Peek", true.into()), ("Credits", 1.into())];
        let mut peek = Capture::open(channel.clone(), "shop", &parameters).await?;
        assert_eq!(id(&peek.next().await?), ids[first]);
        peeks.push((first, peek));
    }
    let opened = metric(node, "process_open_fds").await? - before;
    assert!(opened < 15.0, "{opened} more files are open");
    for (first, mut peek) in peeks {
        peek.send(Type::Credit(Credit { messages: 100 })).await?;
        for wanted in &ids[first + 1..] {
            assert_eq!(id(&peek.next().await?), *wanted);
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dumps_for_stalled_consumers_stay_within_the_limit() -> Result<()> {
    let (consumers, rows, row_bytes) = sized((8, 12, 2_000_000), (40, 20, 4_000_000));
    let harness = Harness::bare(Server::setup(), limited()).await?;
    let fill = format!("INSERT INTO t SELECT generate_series(1, {rows}), repeat('x', {row_bytes})");
    harness.captures(&format!("{T}; {fill}"), "").await?;
    let node = &harness.node;
    let url = harness.server.url("postgres");
    let add = format!("replica add r1 --source shop --kind source --url {url} --max-ranges 64");
    node.run(&add).await?;

    let mut stalled = Vec::new();
    for number in 0..consumers {
        let uri = format!("shop/stalled-{number}");
        stalled.push(open(narrow_channel(node)?, &uri, "latest").await?);
        node.until_joined(&uri).await?;
        let start = format!("dump start shop --table t --consumer stalled-{number} --detach");
        node.run(&start).await?;
    }
    let ranges_max = (limit_mib() / 64) as f64;
    until("the rows of the ranges to be counted", async || {
        let reserved = metric(node, "pgcapture_memory_reserved_bytes").await;
        let reserved = reserved.map_err(|error| format!("{error:#}"))?;
        let is_counted = reserved >= ranges_max * f64::from(row_bytes);
        is_counted.then_some(()).ok_or(format!("{reserved} bytes"))
    })
    .await?;
    let ranges = metric(node, "pgcapture_dump_reading_ranges{replica=\"r1\"}").await?;
    assert!(ranges <= ranges_max, "{ranges} ranges are being read");

    drop(stalled);
    let reading = (0..consumers).map(async |number| {
        let uri = format!("shop/stalled-{number}");
        let read = read_until(node.channel()?, &uri, "latest", rows).await?;
        assert!(read.into_iter().eq(1..=rows), "{uri}");
        Result::<()>::Ok(())
    });
    try_join_all(reading).await?;
    assert_within_limit(node).await
}

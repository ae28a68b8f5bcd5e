//! Rolling restart of three nodes under write load, as in an upgrade. Each node hands over its
//! source before it exits, and consumers receive every row once and in order.

use futures_util::future::try_join_all;
use pgcapture_harness::{Capture, Node, Numbers, Result, until};
use serde_json::Value;

use crate::support::clusters::{captured_within, memory, take_in_order};

/// Limit on the time from assignment to the first read. It normally takes a few tenths of a second,
/// but the machine may be busy with other tests. The order of events, not this limit, proves that
/// the source was handed over.
const TAKEN_OVER_SECONDS_MAX: f64 = 20.0;

fn time(value: &Value) -> jiff::Timestamp {
    let text = value.as_str().unwrap_or_default();
    text.parse().expect("a timestamp")
}

/// Checks the node's log and the cluster events to verify that the node handed over before it
/// exited.
async fn handed_over(log: &str, name: &str, witness: &Node) -> Result<()> {
    assert!(
        !log.contains("no other node took over this node's sources"),
        "{log}"
    );
    let lines = log.lines().map(serde_json::from_str::<Value>);
    let stopped = lines.flatten().find(|line| line["message"] == "stopped");
    let stopped = stopped.unwrap_or_else(|| panic!("no clean end: {log}"));
    let stopped = time(&stopped["timestamp"]);
    let (assigned, taken) = until("the source to be taken over", async || {
        let events = witness.json("cluster events").await;
        let events = events.map_err(|error| format!("{error:#}"))?;
        let newest = |kind: &str, words: &str| {
            let is_it = |event: &&Value| {
                let has_words = event["text"].as_str().is_some_and(|it| it.contains(words));
                event["kind"] == kind && event["subject"] == "shop" && has_words
            };
            events.as_array()?.iter().rfind(is_it).cloned()
        };
        let assigned = newest("assigned", &format!("assigned from {name} to"));
        let taken = newest("taken_over", &format!("took over shop from {name}"));
        assigned.zip(taken).ok_or_else(|| events.to_string())
    })
    .await?;
    let is_before = time(&assigned["at"]) <= stopped;
    assert!(is_before, "{assigned} came after the end at {stopped}");
    let took = taken["took_seconds"].as_f64();
    assert!(
        took.is_some_and(|took| took <= TAKEN_OVER_SECONDS_MAX),
        "{taken}"
    );
    Ok(())
}

/// A consumer with its own subscription, owned by the node that it connects to.
struct Reader {
    index: usize,
    consumer: Capture,
    seen: i64,
}

impl Reader {
    async fn open(node: &Node, index: usize, seen: i64) -> Result<Self> {
        let consumer = node.join(&format!("shop/c{index}"), &[]).await?;
        Ok(Self {
            index,
            consumer,
            seen,
        })
    }

    /// Reads every row up to `last`, each exactly once and in order.
    async fn read_to(&mut self, last: i64) -> Result<()> {
        take_in_order(&mut self.consumer, self.seen + 1, last).await?;
        self.seen = last;
        Ok(())
    }
}

async fn all_read_to(readers: &mut [Reader], last: i64) -> Result<()> {
    let reading = readers.iter_mut().map(|reader| reader.read_to(last));
    try_join_all(reading).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_causes_no_loss_or_duplicates() -> Result<()> {
    // A stopping node waits only three seconds for its source to be reassigned.
    let memory = memory()?;
    let (mut cluster, ..) = captured_within(&memory).await?;
    let mut readers = Vec::new();
    for index in 0..3 {
        readers.push(Reader::open(cluster.node(index), index, 0).await?);
    }
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    for index in 0..3 {
        let witness = (index + 1) % 3;
        // Move the source to this node so that it has an agent to hand over.
        cluster.move_source(witness, index).await?;
        let written = writer.more().await?;
        all_read_to(&mut readers, written).await?;
        // This node's consumer disconnects first. The other consumers' streams continue.
        let at = readers.iter().position(|reader| reader.index == index);
        let Reader { consumer, seen, .. } = readers.swap_remove(at.expect("its reader"));
        consumer.close().await?;
        let reads = all_read_to(&mut readers, written + 100);
        let (log, ()) = tokio::try_join!(cluster.nodes[index].stop(), reads)?;
        let name = format!("n{}", index + 1);
        handed_over(&log, &name, cluster.node(witness)).await?;
        cluster.owner_after(index).await?;
        let written = writer.more().await?;
        all_read_to(&mut readers, written).await?;
        cluster.nodes[index].start_again().await?;
        readers.push(Reader::open(cluster.node(index), index, seen).await?);
        let written = writer.more().await?;
        all_read_to(&mut readers, written).await?;
    }
    let last = writer.stop().await?;
    all_read_to(&mut readers, last).await
}

//! Tests the `pgcapture` client crate and `tail` against three node processes and a real
//! PostgreSQL. When their node is killed or drains, the stream resumes on another node with no
//! missing rows.

use std::{pin::pin, time::Duration};

use pgcapture::{Client, RawEvents, RawMessage};
use pgcapture_harness::{Cluster, Numbers, Result, TIMEOUT};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::support::clusters::captured;

/// Reads and acknowledges rows in order up to `last`. Rows may be redelivered after a lost
/// connection, but none may be missing.
async fn take(events: &mut RawEvents, seen: &mut i64, last: i64) -> Result<()> {
    while *seen < last {
        let event = timeout(TIMEOUT, events.next()).await?;
        let event = event.expect("the stream stays open")?;
        let RawMessage::Change(change) = event.message() else {
            panic!("no change: {event:?}");
        };
        let id: i64 = change.new_row().get("id")?;
        assert!(id <= *seen + 1, "rows are missing between {seen} and {id}");
        *seen = id.max(*seen);
        event.ack().await?;
    }
    Ok(())
}

/// Starts a cluster with a source, and a consumer that is connected to node `index` and has
/// discovered the other nodes from it.
async fn connected_to(index: usize) -> Result<(Cluster, RawEvents)> {
    let (cluster, ..) = captured("").await?;
    let node = cluster.node(index);
    node.run("cluster health --until healthy").await?;
    let client = Client::builder(node.address()).connect().await?;
    let consumer = client.consumer("index").stream("shop");
    let events = consumer.subscribe_raw().await?;
    Ok((cluster, events))
}

#[tokio::test(flavor = "multi_thread")]
async fn subscribe_returns_only_when_the_subscription_exists() -> Result<()> {
    let (cluster, ..) = captured("").await?;
    let node = cluster.node(0);
    node.run("cluster health --until healthy").await?;
    let client = Client::builder(node.address()).connect().await?;
    let signal_others = |signal| (1..3).try_for_each(|index| cluster.node(index).signal(signal));

    // Without a quorum, the node answers the call but cannot store the subscription.
    signal_others(Signal::STOP)?;
    let mut subscribing = pin!(client.consumer("index").stream("shop").subscribe_raw());
    let early = timeout(Duration::from_millis(500), &mut subscribing).await;
    signal_others(Signal::CONT)?;
    assert!(early.is_err(), "{early:?}");
    let mut events = subscribing.await?;
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;
    take(&mut events, &mut 0, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_fails_over_when_its_node_is_killed() -> Result<()> {
    let (mut cluster, mut events) = connected_to(1).await?;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    let mut seen = 0;
    let written = writer.more().await?;
    take(&mut events, &mut seen, written).await?;
    cluster.nodes[1].kill().await?;
    let written = writer.more().await?;
    take(&mut events, &mut seen, written).await?;
    let last = writer.stop().await?;
    take(&mut events, &mut seen, last).await?;
    events.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_fails_over_when_its_node_drains() -> Result<()> {
    let (mut cluster, mut events) = connected_to(0).await?;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    let mut seen = 0;
    let written = writer.more().await?;
    take(&mut events, &mut seen, written).await?;
    // Keep consuming during the shutdown: a draining node does not wait for consumers.
    let log = tokio::select! {
        log = cluster.nodes[0].stop() => log?,
        ended = take(&mut events, &mut seen, i64::MAX) => return ended,
    };
    assert!(log.contains("\"stopped\""), "{log}");
    let last = writer.stop().await?;
    take(&mut events, &mut seen, last).await
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_tail_fail_over_to_the_next_endpoint() -> Result<()> {
    let (mut cluster, ..) = captured("").await?;
    let all: Vec<_> = cluster.nodes.iter().map(|node| node.address()).collect();
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    let [first, second, _] = cluster.nodes.get_disjoint_mut([0, 1, 2])?;
    second.set("PGCAPTURE_ENDPOINT", &all.join(","));
    let second = &*second;
    let faults = async {
        writer.more().await?;
        first.kill().await?;
        second.run("source ls").await?;
        first.run("--timeout 2s source ls # 6: cannot reach").await
    };
    let tail = second.run("tail shop --from earliest -n 1000 -f '%k\\n'");
    let (seen, _) = tokio::try_join!(tail, faults)?;
    let wanted: Vec<String> = (1..=1000).map(|id| format!("id={id}")).collect();
    let printed: Vec<&str> = seen.stdout.lines().collect();
    assert_eq!(printed, wanted, "a row is missing or duplicated");
    writer.stop().await?;
    Ok(())
}

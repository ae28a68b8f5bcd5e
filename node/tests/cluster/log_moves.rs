//! `source set --log`: a change log moves to a topic and back, and no consumer misses a change or
//! receives a duplicate.

use std::time::Duration;

use pgcapture_harness::{
    Consumer, Harness, Load, Node, Numbers, Port, Pulsar, Result, Running, SOURCE, Writer, id,
    until,
};

use super::topics::topic;
use crate::{
    PROGRAM, T,
    support::clusters::{captured, take_in_order},
};

const SLOW: &str = "shop/slow";

/// Connects the intermittent consumer, reads rows `from` to `last` and disconnects.
async fn visit(node: &Node, from: i64, last: i64) -> Result<()> {
    let mut consumer = node.join(SLOW, &[("Start", "earliest".into())]).await?;
    take_in_order(&mut consumer, from, last).await?;
    consumer.close().await
}

async fn move_to(node: &Node, log: &str) -> Result<()> {
    let moved = node
        .rows(&format!("source set shop --log {log} --timeout 2m"))
        .await?;
    assert_eq!(moved[0]["log"], log);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_log_moves_to_a_topic_and_back_under_load() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let harness = Harness::start(PROGRAM).await?;
    let (node, server) = (&harness.node, &harness.server);
    let awake = harness.consumer().await?;
    Consumer::of(SLOW).open(&[node]).await?.disconnect().await;
    let load = Load {
        lanes: 2,
        pause: Duration::from_millis(40),
        ..Load::LIGHT
    };
    let mut writer = Writer::start(&server.url("postgres"), load);
    let (first, second) = (topic(pulsar), topic(pulsar));
    for log in [&first, "embedded", &first, &second] {
        writer.commits(30).await?;
        move_to(node, log).await?;
    }
    writer.commits(30).await?;
    writer.stop().await?;
    awake.compare(&writer, server).await?;
    assert!(
        awake.received().iter().all(|it| it.session == 1),
        "a session was ended"
    );
    let slow = Consumer::of(SLOW).open(&[node]).await?;
    slow.compare(&writer, server).await?;
    let files = node.data().join("logs").join(SOURCE);
    let is_removed = async || {
        (!files.exists())
            .then_some(())
            .ok_or("the files still exist".to_owned())
    };
    until("the change log files to be removed", is_removed).await?;

    let unused_port = Port::reserve()?;
    let rejected = format!(
        "source add other --url '{}'
         source set other --log {first} # 3: PGC-L11 … has not written
         source set other --log {second} # 7: PGC-N11
         source set other --log pulsar://{}/t # 3: PGC-P01
         source pause shop
         source set shop --log embedded # 3: PGC-L11 … paused",
        server.url("postgres"),
        unused_port.address()
    );
    node.run(&rejected).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_killed_while_it_moves_a_log_loses_nothing() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let mut harness = Harness::of(PROGRAM, T).await?;
    let mut numbers = Numbers::start(&harness.server.url("postgres"));
    let (topic, mut next) = (topic(pulsar), 1);
    // Each of these messages is logged at the start of a step.
    let (copying, switching) = ("copying the change log", "draining the agent");
    for (log, step) in [
        (&*topic, switching),
        ("embedded", switching),
        (&topic, copying),
    ] {
        visit(&harness.node, next, next).await?;
        next += 1;
        numbers.more().await?;
        let _command = begin_move(&harness.node, log, step).await?;
        harness.node.crash().await?;
        harness.node.until_state(SOURCE, "following").await?;
        move_to(&harness.node, log).await?;
    }
    visit(&harness.node, next, numbers.stop().await?).await
}

/// Starts the move on the owner and returns once the owner has logged `step`.
async fn begin_move(owner: &Node, log: &str, step: &str) -> Result<Running> {
    let count = || owner.log().matches(step).count();
    let before = count();
    let command = owner.start(&format!("source set shop --log {log}"))?;
    until(step, async || {
        (count() > before)
            .then_some(())
            .ok_or_else(|| command.output())
    })
    .await?;
    Ok(command)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_consumer_survives_change_log_moves_and_owner_failures() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let (mut cluster, first, other) = captured("").await?;
    let mut numbers = Numbers::start(&cluster.server.url("postgres"));
    visit(cluster.node(other), 1, 2).await?;
    let log = topic(pulsar);
    let _command = begin_move(cluster.node(first), &log, "draining the agent").await?;
    cluster.nodes[first].kill().await?;
    let second = cluster.owner_after(first).await?;
    cluster.nodes[first].start_again().await?;
    cluster
        .node(second)
        .until_state(SOURCE, "following")
        .await?;
    let third = cluster.node(3 - first - second);
    let mut awake = third.join(SOURCE, &[]).await?;
    let started = id(&awake.take().await?);
    for log in [&log, "embedded"] {
        move_to(third, log).await?;
        numbers.more().await?;
    }
    // The slot has advanced past the slow consumer's position. The changes that this consumer has
    // not read are only on the previous owner's disk.
    cluster.move_source(second, first).await?;
    cluster.node(first).until_state(SOURCE, "following").await?;
    visit(third, 3, 4).await?;
    move_to(third, &topic(pulsar)).await?;
    numbers.more().await?;
    let last = numbers.stop().await?;
    take_in_order(&mut awake, started + 1, last).await?;
    cluster.nodes[second].stop().await?;
    visit(cluster.node(first), 5, last).await
}

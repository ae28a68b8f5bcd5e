//! One failed fsync under the real binary. The source halts with a clear error, nothing that was
//! confirmed is lost, nothing is duplicated, and the source continues when resumed.

use std::fs;

use pgcapture_harness::{Node, Result, Syncs, World};

use crate::{PROGRAM, support::worlds::captured_by};

/// Uses small segments so that the change log soon starts a new one.
async fn world(syncs: &Syncs) -> Result<World> {
    let node = Node::setup(PROGRAM).config("[log]\nsegment = \"1MiB\"");
    captured_by(syncs.of(node)).await
}

/// Inserts rows of 1 KB each.
async fn insert(world: &World, first: i64, last: i64) -> Result<()> {
    let rows = format!("generate_series({first}, {last}) i");
    let insert = format!("INSERT INTO t SELECT i, repeat('x', 1000) FROM {rows}");
    world.server.sql(&insert).await?;
    Ok(())
}

/// Fails one sync while rows `first` to `last` are written, then checks the node's state. The
/// change log must already contain all rows before `first`.
async fn refuse(world: &World, syncs: &Syncs, call: &str, first: i64, last: i64) -> Result<()> {
    let World { server, node, .. } = world;
    world.caught_up().await?;
    fs::write(syncs.order(call), "")?;
    insert(world, first, last).await?;
    let trouble = node.until_trouble("shop", "PGC-L02").await?;
    assert!(!syncs.order(call).exists(), "it was that sync");
    for (said, words) in [
        (&trouble.text, ["cannot sync", "/logs/shop"]),
        (&trouble.next, ["kernel log", "resume"]),
    ] {
        assert!(words.iter().all(|word| said.contains(word)), "{trouble:?}");
    }
    let shown = node.run("source show shop").await?;
    assert_eq!(shown.talk.matches("PGC-L02").count(), 1, "{shown:?}");
    let log = node.log();
    assert!(log.contains("the change log has failed"), "{log}");
    // Later syncs would succeed and the written data is readable, but neither proves that it is
    // durable.
    insert(world, last + 1, last + 1).await?;
    let held = world.tail().await?;
    let held = held.iter().filter(|line| line["op"] == "INSERT");
    let held: Vec<_> = held.filter_map(|line| line["new"]["id"].as_i64()).collect();
    let durable = i64::try_from(held.len())?;
    assert!(durable >= first - 1 && durable <= last, "{durable} rows");
    assert!(held.into_iter().eq(1..=durable));
    let confirmed = "SELECT confirmed_flush_lsn - '0/0' FROM pg_replication_slots";
    let confirmed: u64 = server.value(confirmed).await?.parse()?;
    let status = node.source("shop").await?.status.unwrap_or_default();
    assert!(confirmed <= status.durable_lsn);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_sync_stops_the_source_and_loses_and_doubles_nothing() -> Result<()> {
    let syncs = Syncs::new()?;
    let mut world = world(&syncs).await?;
    insert(&world, 1, 50).await?;
    refuse(&world, &syncs, "fdatasync", 51, 100).await?;
    // Follow the error's advice, which reopens and verifies the change log.
    let again = "source pause shop\nsource resume shop";
    world.node.run(again).await?;
    assert!(world.logged_ids().await?.into_iter().eq(1..=101));
    // Fail the sync that makes a new segment's file name durable.
    refuse(&world, &syncs, "fsync", 102, 3_000).await?;
    world.node.run(again).await?;
    assert!(world.logged_ids().await?.into_iter().eq(1..=3_001));
    // A restart also recovers.
    refuse(&world, &syncs, "fdatasync", 3_002, 3_010).await?;
    world.node.crash().await?;
    assert!(world.logged_ids().await?.into_iter().eq(1..=3_011));
    world.node.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_sync_at_the_end_does_not_keep_a_node_from_stopping() -> Result<()> {
    let syncs = Syncs::new()?;
    let mut world = world(&syncs).await?;
    insert(&world, 1, 10).await?;
    refuse(&world, &syncs, "fdatasync", 11, 20).await?;
    world.node.stop().await?;
    world.node.start_again().await?;
    assert!(world.logged_ids().await?.into_iter().eq(1..=21));
    Ok(())
}

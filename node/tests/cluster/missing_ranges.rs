//! Missing ranges: changes stored only on one node's disk survive a move of the source. A consumer
//! that has not read them receives them when that node returns.

use pgcapture_engine::formats;
use pgcapture_harness::{Cluster, Node, Result};
use tonic::Code;

use super::{
    failover::{SLOT_HAS_ADVANCED, SPILLS},
    publication::wait_for_state,
};
use crate::support::{advice::printed, assertions::until_protocol, clusters::captured};

/// Starts a cluster with a source and a consumer that has read the first row and disconnected.
/// Returns the cluster, the source's owner and the node to call.
async fn left_behind(options: &str) -> Result<(Cluster, usize, usize)> {
    let (cluster, owner, via) = captured(options).await?;
    let node = cluster.node(via);
    until_protocol(node, formats::PROTOCOL).await?;
    let mut slow = node.join("shop/slow", &[("Gaps", true.into())]).await?;
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(slow.take_until(1).await?, [1]);
    slow.close().await?;
    Ok((cluster, owner, via))
}

/// Drops the slot, writes row 100 while there is no slot, and accepts the gap.
async fn accept_gap(cluster: &Cluster, node: &Node) -> Result<()> {
    node.run("source pause shop").await?;
    let is_free = "SELECT count(*) FROM pg_replication_slots WHERE NOT active";
    cluster.server.until(is_free, "1").await?;
    let free = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots";
    cluster.server.sql(free).await?;
    cluster.server.sql("INSERT INTO t VALUES (100)").await?;
    node.run("source resume shop").await?;
    wait_for_state(node, "halted").await?;
    node.run("source resume shop --accept-gap").await?;
    wait_for_state(node, "following").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_before_an_accepted_gap_are_delivered_when_their_node_returns() -> Result<()> {
    let (mut cluster, owner, reader) = left_behind("").await?;
    let gaps = [("Gaps", true.into())];
    let mut current = cluster.node(reader).join("shop", &[]).await?;
    let insert = "INSERT INTO t SELECT generate_series(2, 5)";
    cluster.server.sql(insert).await?;
    assert_eq!(current.take_until(5).await?, [2, 3, 4, 5]);
    accept_gap(&cluster, cluster.node(reader)).await?;
    cluster.server.sql("INSERT INTO t VALUES (201)").await?;
    assert_eq!(current.take_until(201).await?, [201]);

    cluster.nodes[owner].stop().await?;
    cluster.owner_after(owner).await?;
    cluster.server.sql("INSERT INTO t VALUES (202)").await?;
    assert_eq!(
        current.take_until(202).await?,
        [202],
        "other consumers are not blocked"
    );
    let mut slow = cluster.node(reader).capture("shop/slow", &gaps).await?;
    let reported = slow.end().await?;
    assert_eq!(reported.code(), Code::Unavailable, "{reported}");
    let name = format!("n{}", owner + 1);
    assert!(reported.message().contains(&name), "{reported}");
    cluster.nodes[owner].start_again().await?;
    let mut slow = cluster.node(reader).capture("shop/slow", &gaps).await?;
    let mut taken = slow.take_until(202).await?;
    taken.dedup();
    assert_eq!(taken, [2, 3, 4, 5, 0, 201, 202], "0 marks the gap");

    cluster.nodes[owner].stop().await?;
    let remove = printed(reported.message(), "cluster remove")?;
    cluster
        .node(reader)
        .run(&format!("{remove} --yes"))
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_before_a_forced_slot_advance_are_delivered_when_their_node_returns() -> Result<()>
{
    let (mut cluster, owner, reader) = left_behind(SPILLS).await?;
    let insert = "INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(2, 12001) i";
    cluster.server.sql(insert).await?;
    cluster.server.until(SLOT_HAS_ADVANCED, "t").await?;
    cluster.nodes[owner].stop().await?;
    cluster.owner_after(owner).await?;
    cluster.server.sql("INSERT INTO t VALUES (20000)").await?;
    let gaps = [("Gaps", true.into())];
    let mut slow = cluster.node(reader).capture("shop/slow", &gaps).await?;
    cluster.nodes[owner].start_again().await?;
    let taken = slow.take_until(20_000).await?;
    let count = taken.len();
    assert!(
        taken.into_iter().eq((2..=12_001).chain([20_000])),
        "{count}"
    );
    Ok(())
}

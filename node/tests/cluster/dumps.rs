//! Dumps on a cluster of real processes and servers. Every node reads a share. Whichever node is
//! killed, finished ranges are not read again and every row arrives.

use pgcapture_harness::{Node, Result};

use super::dump_fixture::{DumpFixture, LIMITS, PARALLEL, TABLE_COUNT};
use crate::{PROGRAM, support::assertions::has_metrics};

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_survives_the_loss_of_a_reading_node_and_uses_a_new_node() -> Result<()> {
    let mut work = DumpFixture::start().await?;
    let (leader, victim) = (work.leader, 3 - work.leader - work.consumer_node);
    work.until_read_by(victim).await?;
    work.cluster.nodes[victim].kill().await?;
    work.until_nodes(2).await?;
    let setup = Node::setup(PROGRAM).config(LIMITS);
    let another = setup.join(&work.cluster.nodes).await?;
    work.cluster.nodes.push(another);
    work.until_nodes(3).await?;
    work.until_read_by(3).await?;
    let ended = work.take_all().await?;
    work.check(&ended, 2);
    let metrics = work.cluster.node(leader).page("/metrics").await?;
    for node in ["n1", "n2", "n3", "n4"] {
        let counted = format!("pgcapture_dump_node_chunks_total{{node=\"{node}\"}}");
        assert!(metrics.contains(&counted), "{node} read nothing: {metrics}");
    }
    let lost = "pgcapture_dump_chunks_total{result=\"failed\"}";
    assert!(metrics.contains(lost), "no range was lost: {metrics}");
    let counted = "pgcapture_dump_rows_read_total{replica=\"r1\"}";
    has_metrics(work.cluster.node(3), &[counted]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_continues_under_the_next_leader() -> Result<()> {
    let mut work = DumpFixture::start().await?;
    let leader = work.leader;
    work.take_some(TABLE_COUNT / 4).await?;
    work.until_recorded().await?;
    work.cluster.nodes[leader].kill().await?;
    let (next, _) = work.cluster.leader(work.consumer_node).await?;
    assert_ne!(next, leader);
    let ended = work.take_all().await?;
    // Only the ranges that were open and being delivered when the leader died may be started again.
    work.check(&ended, PARALLEL);
    Ok(())
}

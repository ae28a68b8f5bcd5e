//! What nodes say of each other: a line when one dies and one when it is back.

use pgcapture_engine::formats;
use pgcapture_world::Result;

use crate::support::{clusters::three, facts::speaks};

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_neighbour_costs_two_lines() -> Result<()> {
    let mut cluster = three().await?;
    // What is said once in the life of a cluster was said then.
    speaks(cluster.node(0), formats::PROTOCOL).await?;
    let (leader, _) = cluster.leader(0).await?;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let before = cluster.node(leader).log();
    assert!(before.lines().count() < 20, "{before}");
    cluster.nodes[dead].kill().await?;
    let gone = format!("a node is gone … \"node\":\"n{}\"", dead + 1);
    cluster.node(leader).until_logged(&gone).await?;
    // Its neighbours go on, and ask for it ten times a second.
    for _ in 0..10 {
        cluster.leader(other).await?;
    }
    let new = cluster.node(leader).log().split_off(before.len());
    assert_eq!(new.lines().count(), 1, "{new}");
    cluster.nodes[dead].start_again().await?;
    cluster.node(leader).until_logged("a node is back").await?;
    let new = cluster.node(leader).log().split_off(before.len());
    assert_eq!(new.lines().count(), 2, "{new}");
    Ok(())
}

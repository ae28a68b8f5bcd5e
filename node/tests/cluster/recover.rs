//! `pgcapture cluster recover` after a majority of nodes lost their disks.
//!
//! One survivor continues with its sources and committed positions. New nodes can join it, and a
//! node that returns with its old data is rejected. The submodules test recovery from a backup.

mod backup_files;
mod backups;
mod restore_cluster;
mod restore_one_node;
mod restore_sinks;

use pgcapture_harness::{Capture, Node, Numbers, Result, id};
use serde_json::{Value, json};

use crate::{
    PROGRAM,
    support::{assertions::until_runs, clusters::captured},
};

/// Reads and acknowledges rows up to `last`. Rows acknowledged just before a node died may be
/// redelivered, but none may be missing.
async fn take(consumer: &mut Capture, seen: &mut i64, last: i64) -> Result<()> {
    while *seen < last {
        let id = id(&consumer.take().await?);
        assert!(id <= *seen + 1, "rows are missing between {seen} and {id}");
        *seen = id.max(*seen);
    }
    Ok(())
}

/// Checks that a node lists the source and the consumer.
async fn check_state(node: &Node) -> Result<()> {
    let (sources, consumers) = (
        node.json("source ls").await?,
        node.json("consumer ls").await?,
    );
    let known = [&sources[0]["name"], &consumers[0]["uri"]];
    assert_eq!(known, [&json!("shop"), &json!("shop/index")]);
    Ok(())
}

const HEALTHY: &str = "cluster health --until healthy --timeout 50s";

#[tokio::test(flavor = "multi_thread")]
async fn a_surviving_node_recovers_the_cluster_and_other_nodes_join_it() -> Result<()> {
    let (mut cluster, ..) = captured("").await?;
    cluster.node(2).run(HEALTHY).await?;
    // The survivor owned the source earlier, so its change log ends at that point.
    cluster.move_source(0, 2).await?;
    cluster.move_source(0, 1).await?;
    let mut consumer = cluster.node(2).join("shop/index", &[]).await?;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    let written = writer.more().await?;
    let mut seen = 0;
    take(&mut consumer, &mut seen, written).await?;
    consumer.close().await?;
    check_state(cluster.node(2)).await?;
    let last = writer.stop().await?;

    let [first, second, survivor] = cluster.nodes.get_disjoint_mut([0, 1, 2])?;
    survivor
        .run("cluster recover -c $CONFIG --yes # 7: PGC-N01")
        .await?;
    survivor.kill().await?;
    // The other nodes are up, so recovery is rejected and nothing changes.
    let rejected = "cluster recover -c $CONFIG --yes # 7: PGC-R17 … is n1 still running?";
    survivor.run(rejected).await?;
    first.kill().await?;
    second.kill().await?;
    std::fs::remove_dir_all(first.data())?;

    let plan = survivor.output("cluster recover -c $CONFIG").await?;
    assert_eq!(plan.exit, Some(7), "{plan:?}");
    for words in [
        "make node n3 a single-node cluster",
        "keep 1 source(s)",
        "drop n1 (",
        "n2 (",
    ] {
        assert!(plan.stdout.contains(words), "{plan:?}");
    }
    survivor
        .run(
            "cluster recover -c $CONFIG --dry-run
             cluster recover -c $CONFIG --yes # it joins
             cluster recover -c $CONFIG --yes # 1: PGC-R16",
        )
        .await?;
    survivor.start_again().await?;
    check_state(survivor).await?;
    survivor.run(HEALTHY).await?;
    let mut consumer = survivor.capture("shop/index", &[]).await?;
    take(&mut consumer, &mut seen, last).await?;

    // A node with its old data reports why it cannot rejoin. A node with an empty directory joins
    // under an unused name.
    second.run("start -c $CONFIG # 1: PGC-R15").await?;
    std::fs::remove_dir_all(second.data())?;
    first.start_again().await?;
    second.start_again().await?;
    first.run(HEALTHY).await?;
    // The two nodes join as Raft learners and become voters once they have caught up.
    let all_vote = |members: &Value| {
        let members = members.as_array().into_iter().flatten();
        members.filter(|it| it["role"] == "voter").count() == 3
    };
    second.until("cluster members", all_vote).await?;
    // With three voters again, the cluster has a quorum without the survivor.
    consumer.close().await?;
    survivor.kill().await?;
    until_runs(first, "source pause shop").await
}

#[tokio::test]
async fn recovery_is_rejected_on_an_empty_or_standalone_node() -> Result<()> {
    let mut node = Node::setup(PROGRAM).create()?;
    node.run("cluster recover -c $CONFIG --yes # 4: PGC-R16")
        .await?;
    assert!(!node.data().exists());
    node.start_again().await?;
    node.stop().await?;
    let rejected = "cluster recover -c $CONFIG --yes # 1: PGC-R16 … the cluster's only member";
    node.run(rejected).await?;
    node.start_again().await
}

//! Rolling upgrade of three nodes to the current binary, while rows are written and consumed.

use std::{env, path::Path};

use anyhow::Context as _;
use pgcapture_engine::formats;
use pgcapture_harness::{Consumer, Load, Node, Result, SOURCE, Server, Writer};
use serde_json::Value;

use crate::PROGRAM;

/// Transactions between two steps.
const COMMITS: usize = 50;

/// Waits until the cluster has committed the newest protocol version.
pub(crate) async fn until_newest_protocol(node: &Node) -> Result<()> {
    let is_newest = |status: &Value| status["protocol"] == formats::PROTOCOL;
    node.until("cluster status", is_newest).await?;
    Ok(())
}

/// A rolling restart: the old and new binaries are both the current one.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_the_same_version_are_restarted_one_by_one() -> Result<()> {
    replace_nodes(Path::new(PROGRAM)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: deploy/quickstart rolling"]
async fn nodes_of_a_release_are_upgraded_one_by_one() -> Result<()> {
    let old = env::var_os("PGCAPTURE_OLD").context("PGCAPTURE_OLD names the released binary")?;
    replace_nodes(Path::new(&old)).await
}

async fn replace_nodes(old: &Path) -> Result<()> {
    let server = Server::start().await?;
    Writer::create_tables(&server).await?;
    let mut nodes = Node::setup(old).start_cluster(3).await?;
    let url = server.url("postgres");
    let add = format!("source add shop --url {url}");
    nodes[0].run(&add).await?;
    nodes[0].until_state(SOURCE, "following").await?;
    let all: Vec<&Node> = nodes.iter().collect();
    let consumer = Consumer::of(SOURCE).open(&all).await?;
    let mut writer = Writer::start(&url, Load::LIGHT);
    writer.commits(COMMITS).await?;
    for node in &mut nodes {
        node.stop().await?;
        node.replace_program(PROGRAM);
        writer.commits(COMMITS).await?;
        node.start_again().await?;
        // Wait for a healthy cluster before the next node, as an operator would.
        node.run("cluster health --until healthy --timeout 50s")
            .await?;
        writer.commits(COMMITS).await?;
        consumer.caught_up(&server).await?;
    }
    until_newest_protocol(&nodes[0]).await?;
    writer.commits(COMMITS).await?;
    writer.stop().await?;
    consumer.compare(&writer, &server).await?;
    Ok(())
}

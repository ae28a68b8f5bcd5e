//! Three nodes of an older program are replaced one by one, while rows are written and read.
//!
//! `PGCAPTURE_OLD` names the older program; without it today's plays both parts.

use std::{env, path::PathBuf};

use pgcapture_engine::formats;
use pgcapture_world::{Consumer, Load, Node, Result, SOURCE, Server, Writer};
use serde_json::Value;

use crate::PROGRAM;

/// Transactions between two steps.
const COMMITS: usize = 50;

/// Waits until all nodes have agreed on the newest version of their protocol.
pub(crate) async fn speaks_newest(node: &Node) -> Result<()> {
    let is_newest = |status: &Value| status["protocol"] == formats::PROTOCOL;
    node.until("cluster status", is_newest).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_an_older_version_are_replaced_one_by_one() -> Result<()> {
    let old = env::var_os("PGCAPTURE_OLD").map_or_else(|| PathBuf::from(PROGRAM), PathBuf::from);
    let server = Server::start().await?;
    Writer::make_tables(&server).await?;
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
        // As an operator does before the next node.
        node.run("cluster health --until healthy --timeout 50s")
            .await?;
        writer.commits(COMMITS).await?;
        consumer.caught_up(&server).await?;
    }
    speaks_newest(&nodes[0]).await?;
    writer.commits(COMMITS).await?;
    writer.stop().await?;
    consumer.compare(&writer, &server).await?;
    Ok(())
}

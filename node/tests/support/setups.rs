//! Helpers that start a harness with one node and one server.

use pgcapture_harness::{Harness, Node, NodeSetup, Result, Server};

use crate::{PROGRAM, T};

/// Starts a server and a node, with no source.
pub(crate) async fn without_source() -> Result<Harness> {
    Harness::bare(Server::setup(), Node::setup(PROGRAM)).await
}

/// Like `without_source`, with `schema` created on the server.
pub(crate) async fn with_tables(schema: &str) -> Result<Harness> {
    let harness = without_source().await?;
    harness.server.sql(schema).await?;
    Ok(harness)
}

/// Creates and captures `schema`, passing `options` to `source add`.
pub(crate) async fn captured_with(schema: &str, options: &str) -> Result<Harness> {
    let harness = without_source().await?;
    harness.captures(schema, options).await?;
    Ok(harness)
}

/// Captures table `t` with a custom node setup.
pub(crate) async fn captured_by(node: NodeSetup) -> Result<Harness> {
    let harness = Harness::bare(Server::setup(), node).await?;
    harness.captures(T, "").await?;
    Ok(harness)
}

/// Returns a topic name that is unique to this test.
pub(crate) fn topic_name() -> String {
    format!("t-{:016x}", rand::random::<u64>())
}

//! Helpers that start a harness with one node and one server.

use pgcapture_harness::{Node, NodeSetup, Result, Server, World};

use crate::{PROGRAM, T};

/// Starts a server and a node, with no source.
pub(crate) async fn strangers() -> Result<World> {
    World::bare(Server::setup(), Node::setup(PROGRAM)).await
}

/// Like `strangers`, with `schema` created on the server.
pub(crate) async fn with_tables(schema: &str) -> Result<World> {
    let world = strangers().await?;
    world.server.sql(schema).await?;
    Ok(world)
}

/// Creates and captures `schema`, passing `options` to `source add`.
pub(crate) async fn captured_with(schema: &str, options: &str) -> Result<World> {
    let world = strangers().await?;
    world.captures(schema, options).await?;
    Ok(world)
}

/// Captures table `t` with a custom node setup.
pub(crate) async fn captured_by(node: NodeSetup) -> Result<World> {
    let world = World::bare(Server::setup(), node).await?;
    world.captures(T, "").await?;
    Ok(world)
}

/// Returns a topic name that is unique to this test.
pub(crate) fn topic_name() -> String {
    format!("t-{:016x}", rand::random::<u64>())
}

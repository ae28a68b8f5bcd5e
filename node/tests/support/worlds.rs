//! One node and its server, as tests begin with them.

use pgcapture_world::{Node, NodeSetup, Result, Server, World};

use crate::{PROGRAM, T};

/// A server and a node that know nothing of each other.
pub(crate) async fn strangers() -> Result<World> {
    World::bare(Server::setup(), Node::setup(PROGRAM)).await
}

/// The same with these tables on the server.
pub(crate) async fn with_tables(schema: &str) -> Result<World> {
    let world = strangers().await?;
    world.server.sql(schema).await?;
    Ok(world)
}

/// Tables that are captured, with more options of `source add`.
pub(crate) async fn captured_with(schema: &str, options: &str) -> Result<World> {
    let world = strangers().await?;
    world.captures(schema, options).await?;
    Ok(world)
}

/// Table `t`, captured by a node that is not the usual one.
pub(crate) async fn captured_by(node: NodeSetup) -> Result<World> {
    let world = World::bare(Server::setup(), node).await?;
    world.captures(T, "").await?;
    Ok(world)
}

/// A name for a topic that no other test has.
pub(crate) fn topic_name() -> String {
    format!("t-{:016x}", rand::random::<u64>())
}

//! Helpers that start three-node clusters and consume rows from them.

use std::path::Path;

use pgcapture_harness::{Capture, Cluster, Folder, Node, NodeSetup, Port, Result, Server, id};
use rustix::fs::statvfs;

use crate::{PROGRAM, T};

/// With less free space than this, nodes might consider their disk full.
const MEMORY_BYTES_MIN: u64 = 4 << 30;

/// Returns a directory for the nodes of a timing-sensitive test. It is in memory if there is room,
/// because a single disk sync could exceed the test's time limit. Drop it after the nodes.
pub(crate) fn memory() -> Result<Folder> {
    let memory = Path::new("/dev/shm");
    let free = statvfs(memory).map(|it| it.f_bavail.saturating_mul(it.f_frsize));
    let has_room = free.is_ok_and(|free| free >= MEMORY_BYTES_MIN);
    Folder::new(has_room.then_some(memory))
}

/// Timeouts that let a node stall on a busy machine without losing its sources. They do not delay
/// the failover of a killed node, which is detected by its closed port.
pub(crate) const LONG_TIMEOUTS: &str =
    "[raft]\nlease = \"4s\"\nnode_timeout = \"4300ms\"\nproposal_timeout = \"10s\"";

/// Starts a server and three nodes with `LONG_TIMEOUTS`, and no source.
pub(crate) async fn three() -> Result<Cluster> {
    three_of(Node::setup(PROGRAM).config(LONG_TIMEOUTS)).await
}

/// Like `three`, for a timing-sensitive test: the nodes have the default timeouts, and their files
/// are in `folder`.
pub(crate) async fn three_within(folder: &Folder) -> Result<Cluster> {
    three_of(Node::setup(PROGRAM).within(folder.path())).await
}

async fn three_of(node: NodeSetup) -> Result<Cluster> {
    Cluster::start(Server::setup(), vec![node; 3]).await
}

/// Starts three nodes that capture table `t`, passing `options` to `source add`. Returns the
/// cluster, the source's owner and another node.
pub(crate) async fn captured(options: &str) -> Result<(Cluster, usize, usize)> {
    capturing(three().await?, options).await
}

/// Like `captured`, with no options and with the nodes of `three_within`.
pub(crate) async fn captured_within(folder: &Folder) -> Result<(Cluster, usize, usize)> {
    capturing(three_within(folder).await?, "").await
}

async fn capturing(cluster: Cluster, options: &str) -> Result<(Cluster, usize, usize)> {
    cluster.captures(T, options).await?;
    let owner = cluster.owner().await?;
    Ok((cluster, owner, (owner + 1) % 3))
}

/// Launches a node whose only peer never starts.
pub(crate) fn node_without_peer() -> Result<(Node, Port)> {
    let (mut node, other) = (Node::setup(PROGRAM).create()?, Port::reserve()?);
    let peers = [node.address(), other.address()];
    node.configure(&format!("{}peers = {peers:?}", node.configuration()?))?;
    node.launch()?;
    Ok((node, other))
}

/// Reads and acknowledges rows `from` to `last`, checking that each arrives exactly once and in
/// order.
pub(crate) async fn take_in_order(consumer: &mut Capture, from: i64, last: i64) -> Result<()> {
    for wanted in from..=last {
        let number = id(&consumer.take().await?);
        assert_eq!(number, wanted, "a row is missing or duplicated");
    }
    Ok(())
}

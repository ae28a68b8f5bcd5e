//! Three nodes, and rows that pass them.

use std::path::Path;

use pgcapture_world::{Capture, Cluster, Folder, Node, NodeSetup, Port, Result, Server, id};
use rustix::fs::statvfs;

use crate::{PROGRAM, T};

/// With less room than this, nodes might take their disk for a full one.
const MEMORY_BYTES_MIN: u64 = 4 << 30;

/// A folder for the nodes of a test that holds them to a time: in memory, where the system has room there,
/// since one sync of a disk may take longer than that. It must be dropped after them.
pub(crate) fn memory() -> Result<Folder> {
    let memory = Path::new("/dev/shm");
    let free = statvfs(memory).map(|it| it.f_bavail.saturating_mul(it.f_frsize));
    let has_room = free.is_ok_and(|free| free >= MEMORY_BYTES_MIN);
    Folder::new(has_room.then_some(memory))
}

/// A server and three nodes that know nothing of each other's work.
pub(crate) async fn three() -> Result<Cluster> {
    three_of(Node::setup(PROGRAM)).await
}

/// The same with the nodes' files in a folder.
pub(crate) async fn three_within(folder: &Folder) -> Result<Cluster> {
    three_of(Node::setup(PROGRAM).within(folder.path())).await
}

async fn three_of(node: NodeSetup) -> Result<Cluster> {
    Cluster::start(Server::setup(), vec![node; 3]).await
}

/// Three nodes with table `t` captured, with more options of `source add`; then the node that owns the source,
/// and another one.
pub(crate) async fn captured(options: &str) -> Result<(Cluster, usize, usize)> {
    capturing(three().await?, options).await
}

/// The same without options, and with the nodes' files in a folder.
pub(crate) async fn captured_within(folder: &Folder) -> Result<(Cluster, usize, usize)> {
    capturing(three_within(folder).await?, "").await
}

async fn capturing(cluster: Cluster, options: &str) -> Result<(Cluster, usize, usize)> {
    cluster.captures(T, options).await?;
    let owner = cluster.owner().await?;
    Ok((cluster, owner, (owner + 1) % 3))
}

/// A node on its way to a cluster whose other peer is not there.
pub(crate) fn lonely() -> Result<(Node, Port)> {
    let (mut node, other) = (Node::setup(PROGRAM).make()?, Port::reserve()?);
    let peers = [node.address(), other.address()];
    node.configure(&format!("{}peers = {peers:?}", node.configuration()?))?;
    node.launch()?;
    Ok((node, other))
}

/// Takes rows until `last`, acknowledging each; every row once, in order.
pub(crate) async fn take_in_order(consumer: &mut Capture, from: i64, last: i64) -> Result<()> {
    for wanted in from..=last {
        let number = id(&consumer.take().await?);
        assert_eq!(number, wanted, "a hole, or a row twice");
    }
    Ok(())
}

//! Three nodes, and rows that pass them.

use pgcapture_world::{Capture, Cluster, Node, Port, Result, Server, id};

use crate::{PROGRAM, T};

/// A server and three nodes that know nothing of each other's work.
pub(crate) async fn three() -> Result<Cluster> {
    Cluster::start(Server::setup(), vec![Node::setup(PROGRAM); 3]).await
}

/// The same with table `t` captured, with more options of `source add`; then the node that owns the source,
/// and another one.
pub(crate) async fn captured(options: &str) -> Result<(Cluster, usize, usize)> {
    let cluster = three().await?;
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

//! Three nodes as three processes against real PostgreSQL: whoever dies, leaves, joins or has a bad disk, a
//! consumer on another node gets every row once and in order.

#![expect(
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

mod doors;
mod dumps;
mod failover;
mod holes;
mod log_moves;
mod neighbours;
mod publication;
mod recover;
mod reopen;
mod replicas;
mod rolling;
mod sdk;
mod slow_disk;
mod starting;
mod stops;
mod take_over;
mod tls;
mod topics;
mod upgrades;
mod work;

use pgcapture_world::{Capture, Cluster, Node, Port, Result, Server, id};

/// The program under test.
const PROGRAM: &str = env!("CARGO_BIN_EXE_pgcapture");

/// The table of most tests.
const T: &str = "CREATE TABLE t (id bigint PRIMARY KEY, v text)";

/// A server and three nodes that know nothing of each other's work.
async fn three() -> Result<Cluster> {
    Cluster::start(Server::setup(), vec![Node::setup(PROGRAM); 3]).await
}

/// The same with table `t` captured, with more options of `source add`; then the node that owns the source,
/// and another one.
async fn captured(options: &str) -> Result<(Cluster, usize, usize)> {
    let cluster = three().await?;
    cluster.captures(T, options).await?;
    let owner = cluster.owner().await?;
    Ok((cluster, owner, (owner + 1) % 3))
}

/// A node on its way to a cluster whose other peer is not there.
fn lonely() -> Result<(Node, Port)> {
    let (mut node, other) = (Node::setup(PROGRAM).make()?, Port::reserve()?);
    let peers = [node.address(), other.address()];
    node.configure(&format!("{}peers = {peers:?}", node.configuration()?))?;
    node.launch()?;
    Ok((node, other))
}

/// Takes rows until `last`, acknowledging each; every row once, in order.
async fn take_in_order(consumer: &mut Capture, from: i64, last: i64) -> Result<()> {
    for wanted in from..=last {
        let number = id(&consumer.take().await?);
        assert_eq!(number, wanted, "a hole, or a row twice");
    }
    Ok(())
}

//! A node that stalls for less than `raft.lease` keeps the calls that other nodes have forwarded to it.

use std::time::Duration;

use pgcapture_harness::{Cluster, Node, Result, Server};
use rustix::process::Signal;

use crate::{PROGRAM, T, support::clusters::take_in_order};

/// Long enough to close a connection with the default lease.
const STALL: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_session_survives_a_stall_within_the_lease() -> Result<()> {
    let timeouts = "[raft]\nlease = \"30s\"\nnode_timeout = \"31s\"\nproposal_timeout = \"10s\"";
    let node = Node::setup(PROGRAM).config(timeouts);
    let cluster = Cluster::start(Server::setup(), vec![node; 3]).await?;
    cluster.captures(T, "").await?;
    // The first session makes its node the subscription's owner, to which the second node then forwards.
    let (owner, other) = (cluster.node(0), cluster.node(1));
    let mut first = owner.join("shop/index", &[]).await?;
    let mut forwarded = other.capture("shop/index", &[]).await?;
    owner
        .until("consumer show shop/index", |it| it["sessions"] == 2)
        .await?;
    first.finish_and_wait().await?;

    owner.signal(Signal::STOP)?;
    tokio::time::sleep(STALL).await;
    owner.signal(Signal::CONT)?;
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;
    take_in_order(&mut forwarded, 1, 1).await
}

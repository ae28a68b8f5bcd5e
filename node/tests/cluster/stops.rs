//! Shutdown does not wait for peers that are down or that never started.

use std::time::Duration;

use pgcapture_harness::Result;
use tokio::time::timeout;

use crate::support::clusters::{captured_within, memory, node_without_peer};

/// A shutdown takes a few tenths of a second, while waiting for unreachable peers would take nine
/// seconds. This limit leaves room for a busy machine.
const STOP_MAX: Duration = Duration::from_secs(6);

#[tokio::test]
async fn a_node_that_waits_for_peers_stops_at_once() -> Result<()> {
    let (mut node, _other) = node_without_peer()?;
    node.until_logged("waiting for peers").await?;
    // The peer never starts, so a shutdown that waited for it would hang.
    let log = node.stop().await?;
    assert!(log.contains("stopped before it was ready"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_node_stops_without_the_others() -> Result<()> {
    let memory = memory()?;
    let (mut cluster, owner, other) = captured_within(&memory).await?;
    let _consumer = cluster.node(owner).join("shop", &[]).await?;
    // Releasing the subscription's ownership changes the cluster state, which is impossible once
    // the other nodes are down.
    cluster.node(other).run("consumer show shop").await?;
    for victim in [other, 3 - owner - other] {
        cluster.nodes[victim].kill().await?;
    }
    let log = timeout(STOP_MAX, cluster.nodes[owner].stop()).await??;
    assert!(log.contains("\"stopped\""), "{log}");
    Ok(())
}

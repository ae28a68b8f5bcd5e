//! A stop waits for nobody who cannot come: peers that are away, or that never were there.

use std::time::Duration;

use pgcapture_world::Result;
use tokio::time::timeout;

use crate::support::clusters::{captured_within, lonely, memory};

/// A stop takes some tenths of a second; waiting for what cannot come took nine. A busy machine is
/// somewhere between.
const STOP_MAX: Duration = Duration::from_secs(6);

#[tokio::test]
async fn a_node_that_waits_for_peers_stops_at_once() -> Result<()> {
    let (mut node, _other) = lonely()?;
    node.until_logged("waiting for peers").await?;
    // Its peer never comes: a stop that waited for it would not end.
    let log = node.stop().await?;
    assert!(log.contains("stopped before it was ready"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_node_stops_without_the_others() -> Result<()> {
    let memory = memory()?;
    let (mut cluster, owner, other) = captured_within(&memory).await?;
    let _consumer = cluster.node(owner).join("shop", &[]).await?;
    // Its home is given back in the agreed state, which nobody can change once the others are gone.
    cluster.node(other).run("consumer show shop").await?;
    for gone in [other, 3 - owner - other] {
        cluster.nodes[gone].kill().await?;
    }
    let log = timeout(STOP_MAX, cluster.nodes[owner].stop()).await??;
    assert!(log.contains("\"stopped\""), "{log}");
    Ok(())
}

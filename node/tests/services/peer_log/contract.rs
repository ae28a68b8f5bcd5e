//! Runs the change log contract tests against a log that is read remotely from the node that writes
//! it.

use std::sync::Arc;

use super::{
    apart::SplitLog,
    checks::{self, Log},
    cluster::{Cluster, SOURCE},
};

/// Reads directly from a peer's change log.
async fn remote() -> Option<(Log, Cluster)> {
    let cluster = Cluster::start(&["a", "b"]).await;
    let written = cluster.log("a");
    let read = cluster.remote("b", "a", 1).await.unwrap();
    Some((Arc::new(SplitLog { written, read }), cluster))
}

/// Reads through a route that leads to a peer.
async fn routed() -> Option<(Log, Cluster)> {
    let cluster = Cluster::start(&["a", "b"]).await;
    let written = cluster.log("a");
    let read = cluster.node("b").routes.log(SOURCE);
    Some((Arc::new(SplitLog { written, read }), cluster))
}

checks::contract!(remote, remote().await);
checks::contract!(routed, routed().await);

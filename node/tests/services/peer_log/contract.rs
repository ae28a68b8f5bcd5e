//! The contract of a change log, read over the wire from the node that writes it.

use std::sync::Arc;

use super::{
    apart::Apart,
    checks::{self, Log},
    cluster::{Cluster, SOURCE},
};

/// Read through the log of a peer.
async fn remote() -> Option<(Log, Cluster)> {
    let cluster = Cluster::start(&["a", "b"]).await;
    let written = cluster.log("a");
    let read = cluster.remote(("b", "a"), 1).await.unwrap();
    Some((Arc::new(Apart { written, read }), cluster))
}

/// Read through the route, which leads to a peer.
async fn routed() -> Option<(Log, Cluster)> {
    let cluster = Cluster::start(&["a", "b"]).await;
    let written = cluster.log("a");
    let read = cluster.node("b").routes.log(SOURCE);
    Some((Arc::new(Apart { written, read }), cluster))
}

checks::contract!(remote, remote().await);
checks::contract!(routed, routed().await);

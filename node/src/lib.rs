//! The `pgcapture` binary's library: the command tree and the commands that run a node.
//!
//! The node itself is implemented in sibling crates. The parts that integration tests use are
//! re-exported here.

pub mod cli;

/// Everything that a program needs to embed a node with its own resolver. See `docs/resolver.md`.
pub mod embed {
    pub use async_trait::async_trait;
    pub use pgcapture_server::resolver::{
        DumpSource, ExternalDumps, ReplicaKind, Route, SecretRef, SourceResolver, SourceSection,
        SubscriptionId,
    };

    pub use crate::cli::run_node;
}

pub use pgcapture_cluster::{logs, owners, peer_log, peer_ranges, peers, raft, routes, store};
pub use pgcapture_config::config;
pub use pgcapture_server::rpc;

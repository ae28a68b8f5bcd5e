//! The program `pgcapture`: its command line, and what runs a node by itself to try it or to measure it.
//!
//! The node is made of crates beside this one; what tests of the whole drive of them stands here under one name.

pub mod cli;

/// Everything that a program needs to run a node with its own resolver; see `docs/resolver.md`.
pub mod embed {
    pub use async_trait::async_trait;
    pub use pgcapture_services::resolver::{
        DumpSource, ExternalDumps, ReplicaKind, Route, SecretRef, SourceResolver, SourceSection,
        SubscriptionId,
    };

    pub use crate::cli::run_node;
}

pub use pgcapture_agreed::{homes, logs, peer_log, peer_ranges, peers, raft, routes, store};
pub use pgcapture_services::rpc;
pub use pgcapture_settings::config;

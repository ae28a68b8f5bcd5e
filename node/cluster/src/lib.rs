//! Raft consensus, the replicated store and peer communication.
//!
//! `store` and `raft` persist and replicate the cluster state, and `liveness` detects node
//! failures. The remaining modules locate and access change logs, subscriptions and dump rows,
//! including those on other nodes.

pub mod store;

mod tcp_probe;

pub mod heartbeat_runtime;

pub mod peers;

pub mod raft;

pub mod liveness;

pub mod logs;

pub mod peer_log;

pub mod low_watermarks;

pub mod routes;

pub mod resolver;

pub mod owners;

pub mod peer_ranges;

#[cfg(test)]
mod testing;

//! Raft consensus, the replicated store and peer communication.
//!
//! `store` and `raft` persist and replicate the cluster state, and `liveness` detects node
//! failures. The remaining modules locate and access change logs, subscriptions and dump rows,
//! including those on other nodes.

pub mod store;

mod knock;

pub mod vital;

pub mod peers;

pub mod raft;

pub mod liveness;

pub mod logs;

pub mod peer_log;

pub mod floors;

pub mod routes;

pub mod resolver;

pub mod homes;

pub mod peer_ranges;

#[cfg(test)]
mod testing;

//! What the nodes of a cluster agree on, and what they are to each other.
//!
//! First what the disk holds and how it comes to all of them (`store`, `raft`), then who lives, then where
//! logs, subscriptions and existing rows are that another node has.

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

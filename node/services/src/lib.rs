//! A running node: its sources and replicas, and what it answers over gRPC and HTTP.
//!
//! The modules stand in the order of a start; `app` builds and stops all of it.

mod doors;

pub mod sources;

pub mod topic_apply;

pub mod replicas;

pub mod followers;

pub mod upgrades;

pub mod events;

pub mod placement;

pub mod resolver;

mod external_dumps;

pub mod rpc;

pub mod http;

pub mod app;

#[cfg(test)]
mod testing;

//! Runs the jobs that the cluster state assigns to this node.
//!
//! Source agents, logical replicas, sinks and switchovers are kinds of job. Each implements
//! [`JobKind`] and has its own [`Runner`]. The decisions are in [`pgcapture_engine::cluster::jobs`].

mod former_sessions;
mod kind;
mod locks;
mod retry;
mod runner;

pub(crate) use self::{
    former_sessions::terminate_former_sessions,
    kind::{JobKind, JobTable, Started},
    locks::NamedLocks,
    retry::retry,
    runner::{RETRY_AFTER, Runner, STARTS_MAX},
};

#[cfg(test)]
mod tests;

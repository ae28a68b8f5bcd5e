//! The state that an agent shares across all runs of its pipeline.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, AtomicU64},
};

use actix::ArbiterHandle;
use pgcapture_engine::{
    slot::{fence::AgentName, undecodable::Undecodable},
    tables::watch::TableWatch,
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{
    host::AgentHost, partition_watch::PartitionWatch, spec::AgentSpec, status::AgentStatus,
};
use crate::log::ChangeLog;

#[derive(Debug)]
pub(super) struct PipelineParts {
    pub(super) spec: Arc<AgentSpec>,
    pub(super) host: Arc<dyn AgentHost>,
    /// The agent's `application_name` in PostgreSQL.
    pub(super) name: Arc<AgentName>,
    pub(super) log: Arc<dyn ChangeLog>,
    pub(super) arbiter: ArbiterHandle,
    pub(super) status: Arc<watch::Sender<AgentStatus>>,
    pub(super) drain: CancellationToken,
    pub(super) decision: Arc<GapDecision>,
    /// The position of a transaction that the server has and the change log lacks, which suggests a
    /// different history. 0 means none.
    pub(super) suspected: AtomicU64,
    /// The state that the table poller keeps between comparisons of the source's tables.
    pub(super) tables: Mutex<TableWatch>,
    pub(super) partitions: PartitionWatch,
    pub(super) undecodable: Mutex<Undecodable>,
}

impl PipelineParts {
    /// Ignores poisoning: no code that holds the lock can panic.
    pub(super) fn undecodable(&self) -> MutexGuard<'_, Undecodable> {
        self.undecodable
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// An operator's acceptance of one gap.
#[derive(Debug, Default)]
pub(super) struct GapDecision {
    pub(super) is_accepted: AtomicBool,
    pub(super) made: Notify,
}

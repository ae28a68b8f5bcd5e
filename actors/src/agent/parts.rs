//! What outlives the pipelines of an agent, and every life of one needs.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, AtomicU64},
};

use actix::ArbiterHandle;
use pgcapture_engine::{fence::AgentName, table_watch::TableWatch};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{AgentHost, AgentSpec, partition_watch::PartitionWatch, status::AgentStatus};
use crate::log::ChangeLog;

/// See the module.
#[derive(Debug)]
pub(super) struct PipelineParts {
    pub(super) spec: Arc<AgentSpec>,
    pub(super) host: Arc<dyn AgentHost>,
    /// Who we are to PostgreSQL.
    pub(super) name: Arc<AgentName>,
    pub(super) log: Arc<dyn ChangeLog>,
    pub(super) arbiter: ArbiterHandle,
    pub(super) status: Arc<watch::Sender<AgentStatus>>,
    pub(super) drain: CancellationToken,
    pub(super) decision: Arc<GapDecision>,
    /// Where the server has a transaction that the log knows nothing of; 0 for nowhere.
    pub(super) suspected: AtomicU64,
    /// What is known of the source's tables.
    pub(super) tables: Mutex<TableWatch>,
    pub(super) partitions: PartitionWatch,
}

/// An operator's word that one gap may be passed.
#[derive(Debug, Default)]
pub(super) struct GapDecision {
    pub(super) is_accepted: AtomicBool,
    pub(super) made: Notify,
}

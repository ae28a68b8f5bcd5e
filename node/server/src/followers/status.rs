//! Status of a logical replica, and the handle to its running worker.

use std::time::Duration;

use pgcapture_actors::{agent::Diagnostic, log::gate::Gate, supervise::Task};
use pgcapture_engine::{
    apply::initial_copy::CopyProgress, checkpoint::Checkpoint, cluster::Follower, dump::TableName,
};
use tokio::sync::watch;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FollowerState {
    /// No node runs the replica's source, or the replica was just added.
    #[default]
    Unknown,
    /// The initial copy, or a new copy of some table, is in progress.
    Copying,
    /// Changes are being applied.
    Following,
    /// An error occurred and is being retried automatically.
    Retrying,
    /// An operator must fix the problem and then resume the replica.
    Halted,
    /// Paused by an operator.
    Paused,
}

impl FollowerState {
    /// Returns the stable lower-case name used in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Copying => "copying",
            Self::Following => "following",
            Self::Retrying => "retrying",
            Self::Halted => "halted",
            Self::Paused => "paused",
        }
    }
}

/// State and progress of a logical replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FollowerStatus {
    pub state: FollowerState,
    /// Progress of the initial copy. `None` unless that copy is running.
    pub copy: Option<CopyProgress>,
    /// Checkpoint of the last applied change.
    pub applied: Option<Checkpoint>,
    /// Age of the replica's data. Zero when the replica is caught up.
    pub lag: Duration,
    /// Transactions applied since this node took over the replica.
    pub transaction_count: u64,
    /// Changes in those transactions.
    pub change_count: u64,
    /// Changes that conflicted.
    pub conflict_count: u64,
    /// The most recent problem, until it is resolved.
    pub diagnostic: Option<Diagnostic>,
}

impl FollowerStatus {
    /// Creates a status with only the state set.
    #[must_use]
    pub fn of(state: FollowerState) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }
}

/// A running worker and the definition that it was started with.
///
/// Dropping it aborts the worker. This is safe, because uncommitted work is rolled back.
#[derive(Debug)]
pub(crate) struct Running {
    pub(super) follower: Follower,
    pub(super) status: watch::Receiver<FollowerStatus>,
    pub(super) copy: watch::Receiver<CopyProgress>,
    /// The tables that the replica's upgrade needs, but that the source does not capture.
    pub(super) uncaptured: watch::Receiver<Vec<TableName>>,
    pub(super) gate: Gate,
    pub(super) _task: Task<()>,
    pub(super) _catalog: Task<()>,
}

impl Running {
    /// Returns whether the worker matches the `wanted` definition. Ignores `is_copied`, which the
    /// worker tracks itself.
    pub(super) fn matches(&self, wanted: &Follower) -> bool {
        let wanted = Follower {
            is_copied: self.follower.is_copied,
            ..wanted.clone()
        };
        self.follower == wanted
    }

    pub(super) fn status(&self) -> FollowerStatus {
        let status = self.status.borrow().clone();
        let is_copying = status.state == FollowerState::Copying && status.applied.is_none();
        FollowerStatus {
            copy: is_copying.then(|| self.copy.borrow().clone()),
            ..status
        }
    }
}

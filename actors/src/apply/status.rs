//! Applier status, as shown to operators.

use std::{collections::VecDeque, time::Duration};

use pgcapture_engine::{apply::conflict::Conflict, checkpoint::Checkpoint, lsn::PgTime};

use crate::agent::Diagnostic;

/// Maximum number of conflicts kept in memory. `pgcapture.conflicts` holds more.
pub(super) const RECENT_CONFLICTS_MAX: usize = 16;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyStatus {
    pub state: ApplyState,
    /// The process ID of the latest session on the target.
    pub backend_pid: Option<i32>,
    /// End of the last transaction applied to the target. `None` until it is known.
    pub applied: Option<Checkpoint>,
    /// The position that survives a crash of the target, so that earlier changes may be discarded
    /// elsewhere. Trails `applied` by up to one second.
    pub durable: Option<Checkpoint>,
    /// The position that the latest session found on the target, and the number of sessions that have got that far.
    pub resumed_at: Option<Checkpoint>,
    pub resume_count: u64,
    /// Source commit time of the last applied transaction. Zero if unknown.
    pub commit_time: PgTime,
    /// Time between that transaction's commit on the source and its commit on the target.
    pub lag: Duration,
    /// Source transactions applied since the applier started.
    pub transaction_count: u64,
    /// Changes applied since the applier started.
    pub change_count: u64,
    /// Conflicts that did not halt the applier, since it started.
    pub conflict_count: u64,
    /// The most recent conflicts.
    pub conflicts: VecDeque<Conflict>,
    /// As of `applied`, at least one table is waiting to be copied again.
    pub has_stale_tables: bool,
    /// The most recent error. Cleared by the next success.
    pub diagnostic: Option<Diagnostic>,
}

/// Lifecycle state of an applier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ApplyState {
    /// Connecting, taking the lock and reading the stored position.
    #[default]
    Starting,
    /// Applying changes as they arrive.
    Applying,
    /// Waiting before the next attempt.
    Retrying,
    /// Stopped by an error that needs an operator. See `diagnostic`.
    Halted,
    /// Stopped on request.
    Stopped,
}

impl ApplyState {
    /// Returns the stable lower-case name used in output and metric labels.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Applying => "applying",
            Self::Retrying => "retrying",
            Self::Halted => "halted",
            Self::Stopped => "stopped",
        }
    }
}

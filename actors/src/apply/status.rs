//! What an applier is doing, as operators see it.

use std::{collections::VecDeque, time::Duration};

use pgcapture_engine::{apply::conflict::Conflict, checkpoint::Checkpoint, lsn::PgTime};

use crate::agent::Trouble;

/// Conflicts that are remembered; `pgcapture.conflicts` has more.
pub(super) const CONFLICTS_KEPT_MAX: usize = 16;

/// What an applier is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyStatus {
    /// Where it stands in its life.
    pub state: ApplyState,
    /// End of the last transaction that the database has; `None` until that is known.
    pub applied: Option<Checkpoint>,
    /// What a crash of the database does not take back: whatever lies before may be forgotten elsewhere. It follows
    /// `applied` within a second.
    pub durable: Option<Checkpoint>,
    /// When the last applied transaction was committed on the source; zero when unknown.
    pub commit_time: PgTime,
    /// Time between its commit on the source and here.
    pub lag: Duration,
    /// Transactions of the source that were applied since the start.
    pub transaction_count: u64,
    /// Changes in them.
    pub change_count: u64,
    /// Changes that did not fit and did not end the applier, since the start.
    pub conflict_count: u64,
    /// The last ones.
    pub conflicts: VecDeque<Conflict>,
    /// At `applied` some table waits to be copied again.
    pub has_stale_tables: bool,
    /// The last trouble, kept until the next success.
    pub trouble: Option<Trouble>,
}

/// Where an applier stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ApplyState {
    /// Connecting, taking the lock, reading the position.
    #[default]
    Starting,
    /// Applying what comes.
    Applying,
    /// Waiting before the next attempt.
    Retrying,
    /// Ended by an error: a human must act; see `trouble`.
    Halted,
    /// Ended as asked.
    Stopped,
}

impl ApplyState {
    /// Returns the stable lower-case word for output and labels.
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

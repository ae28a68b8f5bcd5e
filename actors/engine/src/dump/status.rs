//! User-facing status of dumps and dump sources: progress, throughput, reasons for waiting, and
//! failures.
//!
//! The status is derived from the cluster state and the schedule. No decision depends on it.

use std::time::Duration;

use super::{DumpId, Extent, TableName};
use crate::{
    cluster::{DumpOptions, DumpState, TableFailure},
    lsn::PgTime,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpStatus {
    pub id: DumpId,
    /// The consumer's URI.
    pub uri: String,
    pub source: String,
    pub state: DumpState,
    pub options: DumpOptions,
    pub created_at: PgTime,
    pub ended_at: Option<PgTime>,
    pub tables: Vec<TableStatus>,
    /// Totals over all tables.
    pub progress: Progress,
    /// Recent average.
    pub rows_per_second: u64,
    /// Recent average.
    pub bytes_per_second: u64,
    /// Estimated time left at the current rate. `None` if the rate is zero or no work remains.
    pub remaining: Option<Duration>,
    /// Ranges being read or delivered.
    pub running_count: u32,
    /// The running ranges, oldest first. At most [`READINGS_LISTED_MAX`].
    pub readings: Vec<RangeReading>,
    /// Failed or requeued ranges that are waiting for a retry, most attempts first. At most
    /// [`RETRIES_LISTED_MAX`].
    pub retries: Vec<RangeRetry>,
    /// Total number of ranges waiting for a retry.
    pub retry_count: u32,
    /// Ranges returned unfinished since this controller started.
    pub given_up_count: u64,
    /// The reason why no range is being assigned although work remains.
    pub waits_for: Option<WaitReason>,
}

pub const RETRIES_LISTED_MAX: usize = 20;

pub const READINGS_LISTED_MAX: usize = 20;

/// A running range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeReading {
    pub table: TableName,
    pub extent: Extent,
    pub replica: String,
    /// The reading node. Empty if the node has no name yet.
    pub node: String,
    /// How long the range has been running.
    pub since: Duration,
    /// Whether the range is fully read, and only its delivery remains.
    pub is_read: bool,
}

/// Progress of a dump or a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Finished pages.
    pub pages_done: u64,
    /// Requested pages, as of planning time.
    pub pages_total: u64,
    /// Rows acknowledged.
    pub row_count: u64,
    /// The server's estimate of the row count.
    pub row_estimate: u64,
    /// Bytes acknowledged.
    pub bytes: u64,
    /// Ranges finished.
    pub range_count: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableStatus {
    /// The physical table that is read, such as one partition.
    pub name: TableName,
    /// The table name under which the rows are delivered.
    pub label: TableName,
    pub progress: Progress,
    pub sweep: SweepStatus,
    /// Ranges being read or delivered.
    pub running_count: u32,
    /// Ranges waiting for a retry.
    pub retry_count: u32,
    pub replan_count: u32,
    pub failure: Option<TableFailure>,
}

/// The state of a table's final sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SweepStatus {
    NotNeeded,
    /// The table's pages must finish first.
    Waiting,
    /// Running, or waiting for a retry.
    Running,
    Done,
}

impl SweepStatus {
    /// Returns the state's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NotNeeded => "not_needed",
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Done => "done",
        }
    }
}

/// A range that is waiting for a retry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeRetry {
    pub table: TableName,
    pub extent: Extent,
    /// Attempts so far.
    pub try_count: u32,
    /// Time until the next attempt.
    pub due_in: Duration,
    /// The reason why the last attempt ended.
    pub reason: String,
}

/// The reason why a dump is not assigning ranges although work remains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// No session has pulled a range recently.
    Consumer,
    /// No dump source is ready. The text describes the problem with each one.
    Replica(String),
    /// The cool-down or the rate limit applies for this much longer.
    Pace(Duration),
    /// Failed ranges are retried after this delay.
    Retry(Duration),
}

/// The status of a dump source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub name: String,
    pub source: String,
    pub health: ReplicaHealth,
    /// Number of ranges being read.
    pub running_count: u32,
    /// Maximum number of concurrent ranges.
    pub ranges_max: u32,
}

/// Whether ranges may be read from a dump source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReplicaHealth {
    /// Not probed yet.
    #[default]
    Unknown,
    Ready {
        lag: Duration,
    },
    /// The replication lag is too high.
    Lagging {
        lag: Duration,
    },
    /// Dumps are paused to give the server's own clients priority.
    Busy {
        lag: Duration,
        /// Describes the competing activity.
        what: String,
    },
    Unusable {
        /// The stable error code.
        code: String,
        /// The error message.
        what: String,
    },
}

impl ReplicaHealth {
    /// Returns the state's stable lower-case name.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ready { .. } => "ready",
            Self::Lagging { .. } => "behind",
            Self::Busy { .. } => "busy",
            Self::Unusable { .. } => "unusable",
        }
    }

    /// Returns the replication lag, if known.
    #[must_use]
    pub const fn lag(&self) -> Option<Duration> {
        match self {
            Self::Ready { lag } | Self::Lagging { lag } | Self::Busy { lag, .. } => Some(*lag),
            Self::Unknown | Self::Unusable { .. } => None,
        }
    }
}

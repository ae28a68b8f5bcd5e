//! Dump read errors, and the retry policy for each.

use std::time::Duration;

use pgcapture_engine::{
    codes::{ErrorCode, dump as dump_codes, dump_source as codes, source as source_codes},
    dump::TableName,
    lsn::Lsn,
};

use crate::{
    causes::with_causes,
    dump::{DumpError, RangeRetryPolicy},
    postgres::PgError,
};

/// Why dump rows could not be read. Messages never contain row data or secrets.
///
/// In every variant, `target` is the dump source's URL without its password.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The connection or the login failed.
    #[error("dump source {target} is unreachable")]
    Unreachable {
        target: String,
        #[source]
        source: PgError,
    },
    /// The server is not in recovery: it never was a standby, or it was promoted.
    #[error("dump source {target} is not in recovery")]
    NotAStandby { target: String },
    /// The server is in recovery, but is configured as the source itself.
    #[error("dump source {target} is a standby, not the source itself")]
    NotTheSource { target: String },
    /// The server belongs to another PostgreSQL cluster.
    #[error("dump source {target} has system identifier {found}, but the source has {expected}")]
    OtherSystem {
        target: String,
        found: u64,
        expected: u64,
    },
    /// The standby continued on a timeline past the point where the source left it.
    #[error(
        "dump source {target} is on timeline {timeline} at {at}, but the source is on timeline {expected} at \
         that LSN"
    )]
    OtherHistory {
        target: String,
        /// The standby's timeline.
        timeline: u32,
        /// The source's timeline at that LSN.
        expected: u32,
        /// The standby's position.
        at: Lsn,
    },
    /// The server is a logical replica, but is not configured as one.
    #[error("dump source {target} is a logical replica")]
    LogicalReplica { target: String },
    /// The logical replica's rows have no known position in the change stream.
    #[error(transparent)]
    NotApplied(PgError),
    /// The server is older than PostgreSQL 14.
    #[error("dump source {target} runs PostgreSQL {major}")]
    TooOld { target: String, major: u32 },
    /// Replay did not reach the required LSN in time.
    #[error(
        "the dump source has replayed up to {replayed}, {} bytes before {wanted}; timed out after {} s",
        wanted.bytes_since(*replayed),
        waited.as_secs()
    )]
    Lagging {
        replayed: Lsn,
        wanted: Lsn,
        waited: Duration,
    },
    /// An open transaction blocks the snapshot on the source.
    #[error("timed out after {} s waiting for a snapshot: {blocker}", waited.as_secs())]
    SnapshotBlocked {
        waited: Duration,
        /// Describes the transaction. Never includes its statement.
        blocker: String,
    },
    /// The source lacks a free slot, a walsender or a privilege needed for a snapshot.
    #[error("cannot take a snapshot on the source")]
    NoSlot {
        #[source]
        source: PgError,
    },
    /// The heap's file has changed since planning.
    #[error("table {table} was rewritten: file {found} instead of {planned}")]
    Rewritten {
        table: TableName,
        /// The file number at planning time.
        planned: u32,
        /// The current file number; 0 if there is none.
        found: u32,
    },
    #[error("table {table} does not exist")]
    Missing { table: TableName },
    /// The table has changed since planning.
    #[error("table {table} has changed since the dump was planned: {message}")]
    Changed {
        table: TableName,
        /// Describes the difference.
        message: String,
    },
    #[error("table {table} is not in publication \"{publication}\"")]
    NotPublished {
        table: TableName,
        publication: String,
    },
    #[error("the role may not read table {table}")]
    NoSelect { table: TableName },
    /// Row-level security would hide rows.
    #[error("row level security applies to table {table}")]
    RowSecurity { table: TableName },
    /// The table has untrusted code, and cannot be read as its owner.
    #[error(transparent)]
    OwnerCode(PgError),
    /// The relation stores no rows of its own.
    #[error("{table} is a {kind}")]
    NoHeap {
        table: TableName,
        /// For example `view` or `foreign table`.
        kind: &'static str,
    },
    /// The table's rows are not written to the WAL.
    #[error("table {table} is {kind}")]
    NotInWal {
        table: TableName,
        /// `unlogged` or `temporary`.
        kind: &'static str,
    },
    /// The server cancelled the statement, or a lock timed out.
    #[error("reading table {table} was cancelled")]
    Cancelled {
        table: TableName,
        #[source]
        source: PgError,
    },
    #[error("the connection was lost while reading table {table}")]
    ConnectionLost {
        table: TableName,
        #[source]
        source: PgError,
    },
    #[error("a row of table {table} cannot be delivered: {message}")]
    RowUnreadable { table: TableName, message: String },
    #[error("no memory is free for a row of {bytes} bytes")]
    NoMemory { bytes: usize },
    /// Any other server error.
    #[error("table {table} cannot be read")]
    Rejected {
        table: TableName,
        #[source]
        source: PgError,
    },
}

impl ReadError {
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Unreachable { .. } => &codes::REPLICA_UNREACHABLE,
            Self::NotAStandby { .. } => &codes::NOT_A_STANDBY,
            Self::NotTheSource { .. } => &source_codes::READ_ONLY,
            Self::OtherSystem { .. } | Self::OtherHistory { .. } => &codes::OTHER_SYSTEM,
            Self::LogicalReplica { .. } | Self::NotApplied(_) => &codes::LOGICAL_REPLICA,
            Self::TooOld { .. } => &codes::REPLICA_TOO_OLD,
            Self::Lagging { .. } => &codes::REPLICA_LAGGING,
            Self::SnapshotBlocked { .. } => &codes::SNAPSHOT_WAITS,
            Self::NoSlot { .. } => &codes::NO_SNAPSHOT_SLOT,
            Self::Rewritten { .. } => &codes::TABLE_REWRITTEN,
            Self::Missing { .. } => &codes::TABLE_MISSING,
            Self::Changed { .. } => &codes::TABLE_CHANGED,
            Self::NotPublished { .. } => &codes::NOT_PUBLISHED,
            Self::NoSelect { .. } => &codes::NO_SELECT,
            Self::RowSecurity { .. } => &codes::ROW_SECURITY,
            Self::OwnerCode(_) => &codes::OWNER_CODE,
            Self::NoHeap { .. } => &codes::NO_HEAP,
            Self::NotInWal { .. } => &codes::NOT_IN_WAL,
            Self::Cancelled { .. } => &codes::READ_CANCELLED,
            Self::ConnectionLost { .. } => &codes::REPLICA_LOST,
            Self::RowUnreadable { .. } => &codes::ROW_UNREADABLE,
            Self::NoMemory { .. } => &dump_codes::NO_MEMORY,
            Self::Rejected { .. } => &codes::READ_REFUSED,
        }
    }

    /// Returns whether to retry the range, replan it or fail it.
    #[must_use]
    pub const fn retry_policy(&self) -> RangeRetryPolicy {
        match self {
            Self::Unreachable { .. }
            | Self::NotAStandby { .. }
            | Self::NotTheSource { .. }
            | Self::OtherSystem { .. }
            | Self::OtherHistory { .. }
            | Self::LogicalReplica { .. }
            | Self::NotApplied(_)
            | Self::TooOld { .. }
            | Self::Lagging { .. }
            | Self::SnapshotBlocked { .. }
            | Self::NoSlot { .. }
            | Self::Cancelled { .. }
            | Self::ConnectionLost { .. } => RangeRetryPolicy::Retry,
            Self::NoMemory { .. } => RangeRetryPolicy::OtherNode,
            Self::Rewritten { .. } | Self::Changed { .. } => RangeRetryPolicy::Replan,
            Self::Missing { .. }
            | Self::NotPublished { .. }
            | Self::NoSelect { .. }
            | Self::RowSecurity { .. }
            | Self::OwnerCode(_)
            | Self::NoHeap { .. }
            | Self::NotInWal { .. }
            | Self::RowUnreadable { .. }
            | Self::Rejected { .. } => RangeRetryPolicy::Fail,
        }
    }

    /// Returns whether the error concerns the dump source rather than the table. Another dump
    /// source may then succeed, but other ranges on this one will fail too.
    #[must_use]
    pub const fn is_about_replica(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::NotAStandby { .. }
                | Self::NotTheSource { .. }
                | Self::OtherSystem { .. }
                | Self::OtherHistory { .. }
                | Self::LogicalReplica { .. }
                | Self::NotApplied(_)
                | Self::TooOld { .. }
                | Self::Lagging { .. }
                | Self::SnapshotBlocked { .. }
                | Self::NoSlot { .. }
                | Self::ConnectionLost { .. }
        )
    }

    /// Classifies an error that occurred while reading `table`.
    #[must_use]
    pub(super) fn while_reading(table: &TableName, source: PgError) -> Self {
        if source.error_code() == &codes::LOGICAL_REPLICA {
            return Self::NotApplied(source);
        }
        let table = table.clone();
        if matches!(source, PgError::MessageTooLarge { .. }) {
            let message = source.to_string();
            return Self::RowUnreadable { table, message };
        }
        let Some(server) = source.server_error() else {
            return Self::ConnectionLost { table, source };
        };
        let class = server.sqlstate.get(..2).unwrap_or_default();
        match (server.sqlstate.as_str(), class) {
            ("42P01" | "3F000", _) => Self::Missing { table },
            ("42501", _) if server.routine == "check_enable_rls" => Self::RowSecurity { table },
            ("42501", _) => Self::NoSelect { table },
            // An encoding conversion failed. Retries read text as stored.
            ("22P05" | "22021", _) => Self::Cancelled { table, source },
            // A column or type was dropped between the snapshot and the lock.
            ("42703" | "42704", _) => {
                let message = server.message.clone();
                Self::Changed { table, message }
            }
            ("40001" | "40P01" | "57014" | "55P03" | "25P03" | "25P04", _) | (_, "53") => {
                Self::Cancelled { table, source }
            }
            (_, "57" | "08") => Self::ConnectionLost { table, source },
            _ => Self::Rejected { table, source },
        }
    }

    /// Formats the error and all its causes as one line.
    #[must_use]
    pub fn message(&self) -> String {
        with_causes(self)
    }
}

impl From<ReadError> for DumpError {
    fn from(error: ReadError) -> Self {
        Self {
            error_code: error.error_code(),
            message: error.message(),
            retry_policy: error.retry_policy(),
        }
    }
}

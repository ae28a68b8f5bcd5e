//! Applier errors and the retry policy for each.

use pgcapture_engine::{
    apply::conflict::Conflict,
    checkpoint::Checkpoint,
    codes::{ErrorCode, apply as codes, source},
    log::batch::MalformedBatch,
};

use crate::{
    agent::Diagnostic,
    log::LogError,
    postgres::{PgError, RetryPolicy, apply::position::PositionError, copy::CopyError},
};

/// An error that ends an apply attempt.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The target database or the connection to it failed.
    #[error(transparent)]
    Postgres(#[from] PgError),
    /// Taking the applier's lock or accessing the position table failed.
    #[error(transparent)]
    Position(PositionError),
    /// Reading the change log failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// Copying a stale table failed.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The position stored in the target does not belong to this change log.
    #[error(
        "the database is at position {position}, which the change log has not reached although it has \
             more recent commits"
    )]
    ForeignPosition {
        /// The position stored in the target.
        position: Checkpoint,
    },
    /// The target has no stored position, and no start position was given.
    #[error("database \"{database}\" has no stored position for change log \"{id}\"")]
    NoPosition {
        database: String,
        /// Name of the change log.
        id: String,
    },
    /// Another session has replaced the position that the applier stored.
    #[error("the database no longer has position {stored}, which the applier stored")]
    PositionChanged { stored: Checkpoint },
    /// The change log reports a gap.
    #[error("the change log has a gap after {after}: {reason}")]
    Gap {
        /// The last transaction that was applied.
        after: Checkpoint,
        /// The reason recorded in the change log.
        reason: String,
    },
    /// The change log contains an incomplete transaction.
    #[error("the change log has an incomplete transaction after {after}")]
    BrokenLog {
        /// The last transaction that was applied.
        after: Checkpoint,
    },
    /// A change conflicts with the target database.
    #[error("{0}")]
    Conflict(Box<Conflict>),
    /// The applier had to drop a large row, because other sinks or logical replicas needed the memory.
    #[error(
        "the database was slow to accept a large row, and other replicas or sinks needed the memory"
    )]
    Evicted,
    /// A change log entry cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] MalformedBatch),
}

impl From<PositionError> for ApplyError {
    fn from(error: PositionError) -> Self {
        match error {
            PositionError::Postgres(error) => Self::Postgres(error),
            PositionError::Held { .. } => Self::Position(error),
        }
    }
}

impl ApplyError {
    #[must_use]
    pub fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Postgres(error) => error.error_code(),
            Self::Position(error) => error.error_code(),
            Self::Log(error) => error.error_code().unwrap_or(&source::PIPELINE_REBUILT),
            Self::Copy(error) if error.is_table_different() => &codes::RECOPY_REJECTED,
            Self::Copy(error) => error.error_code(),
            Self::ForeignPosition { .. } => &codes::FOREIGN_POSITION,
            Self::NoPosition { .. } => &codes::NO_POSITION,
            Self::PositionChanged { .. } => &codes::POSITION_CHANGED,
            Self::Gap { .. } => &codes::GAP,
            Self::Evicted => &codes::EVICTED,
            Self::Conflict(conflict) => conflict.error_code(),
            Self::BrokenLog { .. } | Self::Malformed(_) => &codes::BROKEN_LOG,
        }
    }

    /// Returns whether a stale table rejected the rows copied from the source.
    pub(super) fn is_recopy_rejected(&self) -> bool {
        matches!(self, Self::Copy(error) if error.is_table_different())
    }

    /// Returns the retry policy. `Halt` stops the applier. Every other policy leads to another
    /// attempt.
    #[must_use]
    pub fn retry_policy(&self) -> RetryPolicy {
        match self {
            // An error on the target server never loses the position, so it does not halt the
            // applier.
            Self::Postgres(error) if error.retry_policy() == RetryPolicy::Halt => {
                RetryPolicy::AskOperator
            }
            Self::Postgres(error) => error.retry_policy(),
            // A terminated session may briefly keep holding the lock.
            Self::Position(_) => RetryPolicy::Retry,
            Self::Copy(_) | Self::Evicted | Self::PositionChanged { .. } => RetryPolicy::Rebuild,
            Self::Log(error) => match error {
                LogError::Removed { .. }
                | LogError::Corrupt { .. }
                | LogError::NewerVersion { .. } => RetryPolicy::Halt,
                LogError::Pulsar(error) if error.is_temporary() => RetryPolicy::Rebuild,
                LogError::Fenced { .. }
                | LogError::InUse { .. }
                | LogError::Io { .. }
                | LogError::Pulsar(_) => RetryPolicy::AskOperator,
                LogError::OutOfOrder { .. }
                | LogError::Unreachable { .. }
                | LogError::Closed { .. } => RetryPolicy::Rebuild,
            },
            Self::NoPosition { .. }
            | Self::ForeignPosition { .. }
            | Self::Gap { .. }
            | Self::BrokenLog { .. }
            | Self::Conflict(_)
            | Self::Malformed(_) => RetryPolicy::Halt,
        }
    }

    /// Returns the diagnostic for operators: the full chain of causes and the suggested fix.
    #[must_use]
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::of(self, self.error_code())
    }
}

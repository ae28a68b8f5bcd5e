//! Everything that can end an attempt to apply, and the one answer to it.

use pgcapture_engine::{
    apply::conflict::Conflict,
    batch::MalformedBatch,
    checkpoint::Checkpoint,
    codes::{Explanation, apply as codes, source},
};

use crate::{
    agent::Trouble,
    log::LogError,
    postgres::{PgError, Remedy, apply::position::PositionError, copy::CopyError},
};

/// Why nothing more is applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The database, or the way to it.
    #[error(transparent)]
    Postgres(#[from] PgError),
    /// The lock and the table of positions.
    #[error(transparent)]
    Position(PositionError),
    /// The log.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A stale table was not copied.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The position is none of this log.
    #[error("the database is at {position}, which the log, newer than that, has not reached")]
    ForeignPosition {
        /// What the database says.
        position: Checkpoint,
    },
    /// Nothing says where to begin.
    #[error("database \"{database}\" has no position in log \"{id}\"")]
    NoPosition {
        /// The database.
        database: String,
        /// Name of the log.
        id: String,
    },
    /// The log says that it lacks changes.
    #[error("the log lacks changes after {after}: {reason}")]
    Gap {
        /// The last transaction that was applied.
        after: Checkpoint,
        /// What the log says.
        reason: String,
    },
    /// The log is not made of whole transactions.
    #[error("the log does not go on with a whole transaction after {after}")]
    BrokenLog {
        /// The last transaction that was applied.
        after: Checkpoint,
    },
    /// A change does not fit the database.
    #[error("{0}")]
    Conflict(Box<Conflict>),
    /// An entry of the log is no message.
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
    /// Returns what the error means.
    #[must_use]
    pub fn explanation(&self) -> &'static Explanation {
        match self {
            Self::Postgres(error) => error.explanation(),
            Self::Position(error) => error.explanation(),
            Self::Log(error) => error.explanation().unwrap_or(&source::PIPELINE_REBUILT),
            Self::Copy(error) if error.is_table_different() => &codes::RECOPY_REFUSED,
            Self::Copy(error) => error.explanation(),
            Self::ForeignPosition { .. } => &codes::FOREIGN_POSITION,
            Self::NoPosition { .. } => &codes::NO_POSITION,
            Self::Gap { .. } => &codes::GAP,
            Self::Conflict(conflict) => conflict.explanation(),
            Self::BrokenLog { .. } | Self::Malformed(_) => &codes::BROKEN_LOG,
        }
    }

    /// Tells whether a stale table has refused the source's rows.
    pub(super) fn is_recopy_refused(&self) -> bool {
        matches!(self, Self::Copy(error) if error.is_table_different())
    }

    /// Returns what the applier does about it: `Halt` ends it, all else is tried again.
    #[must_use]
    pub fn remedy(&self) -> Remedy {
        match self {
            // No position is lost with a server that is applied to.
            Self::Postgres(error) if error.remedy() == Remedy::Halt => Remedy::AskOperator,
            Self::Postgres(error) => error.remedy(),
            // A session that was killed may hold the lock for a moment.
            Self::Position(_) => Remedy::Retry,
            Self::Copy(_) => Remedy::Rebuild,
            Self::Log(error) => match error {
                LogError::Removed { .. }
                | LogError::Corrupt { .. }
                | LogError::NewerVersion { .. } => Remedy::Halt,
                LogError::Pulsar(error) if error.is_temporary() => Remedy::Rebuild,
                LogError::Fenced { .. }
                | LogError::InUse { .. }
                | LogError::Io { .. }
                | LogError::Pulsar(_) => Remedy::AskOperator,
                LogError::OutOfOrder { .. } | LogError::Away { .. } | LogError::Closed { .. } => {
                    Remedy::Rebuild
                }
            },
            Self::NoPosition { .. }
            | Self::ForeignPosition { .. }
            | Self::Gap { .. }
            | Self::BrokenLog { .. }
            | Self::Conflict(_)
            | Self::Malformed(_) => Remedy::Halt,
        }
    }

    /// Returns the error as an operator reads it: the whole chain of causes, and what to do.
    #[must_use]
    pub fn trouble(&self) -> Trouble {
        Trouble::of(self, self.explanation())
    }
}

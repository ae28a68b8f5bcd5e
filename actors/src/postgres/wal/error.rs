//! Errors that stop the WAL reader.

use pgcapture_engine::{decode::wal::FallbackReason, lsn::Lsn};

use crate::postgres::PgError;

#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The WAL contains something that the reader cannot decode with certainty.
    #[error(transparent)]
    Fallback(#[from] FallbackReason),
    /// The server, the database or the slot is not suitable for the WAL reader.
    #[error("{0}")]
    Unsupported(String),
    /// The catalog cannot be read until this transaction is visible.
    #[error("transaction {0} may have changed the schema, and is not visible yet")]
    NotVisible(u32),
    /// The slot no longer retains the WAL that remains to be read.
    #[error("another client has advanced the slot to {0}")]
    Moved(Lsn),
    /// Replacing the slot failed. Its stand-in slot may remain, so the agent must restart and finish the replacement.
    #[error("the replacement of the slot was interrupted: {0}")]
    Replacement(PgError),
    #[error("cannot read the spill file")]
    Spill(#[source] std::io::Error),
    /// A server or connection error.
    #[error(transparent)]
    Pg(#[from] PgError),
}

impl WalError {
    pub(super) fn unsupported(why: impl Into<String>) -> Self {
        Self::Unsupported(why.into())
    }
}

//! Why the log reader stops.

use pgcapture_engine::{lsn::Lsn, wal::Doubt};

use crate::postgres::PgError;

/// See the module.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// Something in the log.
    #[error(transparent)]
    Doubt(#[from] Doubt),
    /// Something about the server, the database or the slot.
    #[error("{0}")]
    Unfit(String),
    /// The catalog cannot be read yet.
    #[error("transaction {0} may have changed the schema, and is not visible yet")]
    NotVisible(u32),
    /// The slot does not keep what is still to be read.
    #[error("somebody else has moved the slot to {0}")]
    Moved(Lsn),
    /// The server refuses, or is gone.
    #[error(transparent)]
    Pg(#[from] PgError),
}

impl WalError {
    pub(super) fn unfit(why: impl Into<String>) -> Self {
        Self::Unfit(why.into())
    }
}

//! What an applier is told when it starts.

use std::{fmt::Debug, sync::Arc};

use pgcapture_engine::{apply::OnConflict, lsn::Lsn};

use crate::{
    log::ChangeLog,
    postgres::{Config, Connection, PgError, Replication, apply::position::Position},
};

/// The source of a log, for the rows that the log does not have.
pub trait Upstream: Debug + Send + Sync {
    /// Returns where it is now.
    ///
    /// # Errors
    ///
    /// When that is not known.
    fn config(&self) -> Result<Config, PgError>;

    /// Returns the name of what it captures.
    fn publication(&self) -> &str;

    /// Returns what an LSN of its server is called in the log.
    fn position(&self, at: Lsn) -> Lsn;
}

impl dyn Upstream {
    /// Opens a session on the source.
    pub(super) async fn connect(&self) -> Result<Connection, PgError> {
        Box::pin(Connection::connect(&self.config()?, Replication::Off)).await
    }
}

/// What an applier is told.
#[derive(Clone, Debug)]
pub struct ApplyOptions {
    /// What is applied.
    pub log: Arc<dyn ChangeLog>,
    /// Where to.
    pub target: Config,
    /// Name of the log in the database: `pgcapture.sources.id`.
    pub id: String,
    /// Where to begin when the database has no position in the log; without it that is an error.
    pub start: Option<Position>,
    /// What happens to a change that does not fit the database.
    pub on_conflict: OnConflict,
    /// Transactions of the source that are committed together, at most.
    pub transactions_max: u32,
    /// The database has the source's owners: a statement is run by the role that ran it there.
    pub has_owners: bool,
    /// Where stale tables are copied from; without it they are only logged.
    pub upstream: Option<Arc<dyn Upstream>>,
}

impl ApplyOptions {
    /// Makes the usual ones.
    #[must_use]
    pub fn new(log: Arc<dyn ChangeLog>, target: Config, id: impl Into<String>) -> Self {
        Self {
            log,
            target,
            id: id.into(),
            start: None,
            on_conflict: OnConflict::default(),
            transactions_max: 1_000,
            has_owners: true,
            upstream: None,
        }
    }

    /// Tells whether the database was copied from the source with its whole schema.
    pub(super) const fn is_whole(&self) -> bool {
        self.has_owners && self.upstream.is_some()
    }
}

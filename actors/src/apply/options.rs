//! Applier start-up options.

use std::{fmt::Debug, sync::Arc};

use pgcapture_engine::{apply::OnConflict, lsn::Lsn, tables::pattern::TablePattern};

use crate::{
    log::ChangeLog,
    memory::Converter,
    postgres::{Config, Connection, PgError, Replication, apply::position::Position},
};

/// The source database of a change log. Provides the rows that the change log does not contain.
pub trait Upstream: Debug + Send + Sync {
    /// Returns the current connection settings of the source.
    ///
    /// # Errors
    ///
    /// Fails if the source's current address is unknown.
    fn config(&self) -> Result<Config, PgError>;

    /// Returns the name of the source's current publication.
    fn publication(&self) -> String;

    /// Converts an LSN of the source server to a change log position.
    fn position(&self, at: Lsn) -> Lsn;
}

impl dyn Upstream {
    pub(super) async fn connect(&self) -> Result<Connection, PgError> {
        Box::pin(Connection::connect(&self.config()?, Replication::Off)).await
    }

    /// Returns the source's current incarnation. It changes with every switchover and every failover that loses WAL.
    pub(super) fn incarnation(&self) -> u16 {
        self.position(Lsn(u64::MAX).on_server()).incarnation()
    }
}

#[derive(Clone, Debug)]
pub struct ApplyOptions {
    /// The change log to apply.
    pub log: Arc<dyn ChangeLog>,
    /// Connection settings of the target database.
    pub target: Config,
    /// Name of the change log in the target database: `pgcapture.sources.id`.
    pub id: String,
    /// Start position if the target has no stored position for this change log. With `None`, a
    /// missing position is an error.
    pub start: Option<Position>,
    pub on_conflict: OnConflict,
    /// Maximum number of source transactions per target transaction.
    pub transactions_max: u32,
    /// The target mirrors the source's object owners, so each DDL statement runs as the role that
    /// ran it on the source.
    pub has_owners: bool,
    /// The source from which stale tables are copied. With `None`, stale tables are only logged.
    pub upstream: Option<Arc<dyn Upstream>>,
    /// The tables that `log` was restricted to. Empty means all tables.
    pub tables: Vec<TablePattern>,
    /// Identifies the applier to the node's memory budget. If the budget evicts it, the running attempt ends.
    pub converter: Converter,
}

impl ApplyOptions {
    /// Creates options with default values.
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
            tables: Vec::new(),
            converter: Converter::default(),
        }
    }

    /// Returns whether the target was copied from the source with the complete schema.
    pub(super) const fn is_full_copy(&self) -> bool {
        self.has_owners && self.upstream.is_some()
    }

    /// Returns whether the target was copied from the source with only the objects that its tables need.
    pub(super) const fn is_partial_copy(&self) -> bool {
        !self.has_owners && self.upstream.is_some()
    }
}

//! The interface of a target that can be compared with the source.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_engine::{
    dump::TableName,
    lsn::Lsn,
    sink::{error::SinkError, event::Row, table::Table, verify::StoredRow},
};

/// Reads a target without writing to the sink's tables.
#[async_trait]
pub trait Inspector: Send + Sync {
    /// Takes snapshots of tables, replacing any earlier ones. The caller must keep the sink from
    /// writing changes at or after `at` until this returns. Fails if another instance may have.
    async fn freeze(&mut self, tables: &[TableName], at: Lsn) -> Result<(), SinkError>;

    /// Returns the snapshot of a table that has a key, or how the target's definition differs.
    fn table(&self, table: &Arc<Table>) -> Result<Box<dyn FrozenTable>, String>;

    /// Drops the table snapshots that [`Self::freeze`] created in the target.
    async fn release(&mut self) -> Result<(), SinkError>;
}

/// A snapshot of one table. It is empty if the target lacks the table.
#[async_trait]
pub trait FrozenTable: Send + Sync {
    /// Passes each row of the source to `each`, together with the form in which it would be stored.
    fn encode(&self, rows: &[Row], each: &mut dyn FnMut(&Row, StoredRow<'_>));

    /// Passes all stored rows to `each`.
    async fn scan(
        &self,
        each: &mut (dyn for<'a> FnMut(StoredRow<'a>) + Send),
    ) -> Result<(), SinkError>;

    /// Formats the key of a stored row.
    async fn format_key(&self, key: &[u8]) -> Result<String, SinkError>;
}

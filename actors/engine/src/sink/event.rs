//! The events that a sink writes, and their batches.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{cells::Cells, error::SinkError, table::Table};
use crate::{
    checkpoint::Checkpoint,
    codes::sink,
    dump::{DumpId, TableName},
    lsn::{Lsn, PgTime},
};

/// Events that a sink writes together, in stream order.
///
/// - All rows of one table have the same `Arc<Table>`.
/// - A batch has either only rows and messages, or only events of one other kind.
/// - A batch can begin and end inside a source transaction, but not inside a key change.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    pub events: Vec<Event>,
    /// The checkpoint of the last change up to the end of this batch. A sink stores it together
    /// with the events, or after them. `None` before the first change.
    pub position: Option<Checkpoint>,
}

/// When a batch is written: at either size limit, or `flush_interval` after its first event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Batching {
    pub rows: usize,
    /// Bytes of the stream's encoding. A batch exceeds this by at most one row.
    pub bytes: usize,
    pub flush_interval: Duration,
}

#[derive(Clone, Debug)]
pub struct Event {
    /// The event's version. For a change it is the checkpoint, which both halves of a key change
    /// share. For a dump row and the end of a dump it is a [`dump_version`].
    pub version: Checkpoint,
    /// `None` for the events of a dump.
    pub commit_time: Option<PgTime>,
    /// Set only for the Debezium format, and not for the rest of a transaction after a restart.
    pub transaction_id: Option<u32>,
    pub body: Body,
}

#[derive(Clone, Debug)]
pub enum Body {
    Row(Row),
    /// A message from `pg_logical_emit_message`.
    Message {
        prefix: String,
        content: Bytes,
    },
    /// The table's rows with a lower version no longer exist.
    Truncate(TableName),
    /// A DDL statement left the table with this schema, which may be the one it had before. After a dump without rows, the
    /// schema comes from the source's catalog instead.
    Schema(Arc<Table>),
    /// A resync has delivered the whole table, so its rows with a lower version no longer exist.
    /// This event can be repeated, and later changes can precede it.
    DumpEnd(TableName),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    Insert,
    Update,
    Delete,
    /// A row of a dump. It replaces any row with its key, and can be delivered more than once.
    Read,
}

/// A change to one row. An UPDATE of the key is a delete followed by an insert.
#[derive(Clone, Debug)]
pub struct Row {
    pub table: Arc<Table>,
    pub operation: Operation,
    /// One cell per column. Empty for a delete, unless it is half of a key change.
    pub new: Cells,
    /// One cell per column, or empty if the stream has no old values. Never empty for a delete.
    pub old: Cells,
    /// The row is one half of a key change. Both halves have the same `new` and `old`.
    pub is_key_change: bool,
}

/// An event that cannot be written.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    pub event: Event,
    /// Names the column or limit, but no value.
    pub reason: String,
}

/// Returns the version of rows that were dumped at `position`. It is higher than that of every change
/// before the position, and lower than that of all others.
///
/// It includes the dump's ID, because two dumps of an idle source have the same position. The end of
/// the second could otherwise not remove the rows of the first.
#[must_use]
#[expect(
    clippy::cast_possible_truncation,
    reason = "only consecutive IDs must keep their order"
)]
pub const fn dump_version(dump: DumpId, position: Lsn) -> Checkpoint {
    Checkpoint::new(Lsn(position.0.saturating_sub(1)), dump.0 as u32 | 1 << 31)
}

impl DeadLetter {
    /// Returns the error with which a sink without a dead-letter destination halts.
    #[must_use]
    pub fn to_error(&self) -> SinkError {
        let subject = match self.event.table() {
            Some(table) => format!("a row of {table}"),
            None => "a logical message".to_owned(),
        };
        let message = format!(
            "cannot write {subject} at {}: {}",
            self.event.version, self.reason
        );
        SinkError::new(&sink::ROW_REJECTED, message)
    }
}

impl Row {
    /// Returns the cells that identify the row: `old` for a delete, otherwise `new`.
    #[must_use]
    pub const fn cells(&self) -> &Cells {
        match self.operation {
            Operation::Delete => &self.old,
            Operation::Insert | Operation::Update | Operation::Read => &self.new,
        }
    }
}

impl Event {
    /// Creates the event that ends the resync of a table.
    #[must_use]
    pub const fn dump_end(table: TableName, dump: DumpId, position: Lsn) -> Self {
        Self {
            version: dump_version(dump, position),
            commit_time: None,
            transaction_id: None,
            body: Body::DumpEnd(table),
        }
    }

    /// Returns the event's table. A message has none.
    #[must_use]
    pub fn table(&self) -> Option<&TableName> {
        match &self.body {
            Body::Row(Row { table, .. }) | Body::Schema(table) => Some(&table.name),
            Body::Truncate(name) | Body::DumpEnd(name) => Some(name),
            Body::Message { .. } => None,
        }
    }
}

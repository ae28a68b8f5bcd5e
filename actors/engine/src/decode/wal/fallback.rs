//! The reasons for which the WAL reader falls back to the slot.

use crate::lsn::Lsn;

/// The reason that the slot must decode instead of the WAL reader. It may name tables and columns,
/// but never contains a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FallbackReason {
    /// Bytes that do not match the WAL format.
    #[error("{what} at {at} has an unrecognized format")]
    Malformed {
        /// The structure that was being parsed.
        what: &'static str,
        at: Lsn,
    },
    /// A record that the server may decode into rows, for example one of an extension's resource manager.
    #[error(
        "the WAL record at {at} has an unknown type (resource manager {manager}, info {info:#04x})"
    )]
    UnknownRecord {
        /// The resource manager ID. Extensions use 128 and above.
        manager: u8,
        /// The record's `xl_info`.
        info: u8,
        /// The record's start LSN.
        at: Lsn,
    },
    /// Rows in a relation file that is no longer in the catalog.
    #[error("a table was dropped, truncated or rewritten after rows were written to it")]
    TableGone,
    /// Rows that may predate the catalog's definition of their table.
    #[error(
        "rows of {0} predate a rewrite or another change of the table, its types or the publication"
    )]
    TableChanged(String),
    /// A table that only the server can decode.
    #[error("{table} {what}")]
    Table {
        table: String,
        /// The unsupported property, as a phrase that follows the table name.
        what: &'static str,
    },
    /// A value that only the server can convert to binary format.
    #[error(
        "only the server can encode a value of {table}, column {column}: its type is unsupported or has changed"
    )]
    Value { table: String, column: String },
    /// A logical message and a change have the same LSN, so PostgreSQL may send them in either
    /// order.
    #[error("a logical message is immediately followed by a change of another subtransaction")]
    Order,
    /// A limit of the WAL reader was exceeded.
    #[error("{0} over the WAL reader's limit")]
    Limit(&'static str),
}

//! Why the log cannot be read further with certainty.

use crate::lsn::Lsn;

/// What the slot has to decode instead. Names tables and columns, never a value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    /// Bytes that do not fit the format.
    #[error("{what} at {at} has a form that is not known")]
    Malformed {
        /// What was read.
        what: &'static str,
        /// Where.
        at: Lsn,
    },
    /// A record that the server may decode into rows, for example one of an extension's resource manager.
    #[error(
        "the WAL record at {at} has an unknown type (resource manager {manager}, info {info:#04x})"
    )]
    UnknownRecord {
        /// ID of its resource manager; extensions have 128 and above.
        manager: u8,
        /// Its `xl_info`.
        info: u8,
        /// Where it begins.
        at: Lsn,
    },
    /// Rows of a file that the catalog does not have any more.
    #[error("a table was dropped, truncated or rewritten after rows were written to it")]
    TableGone,
    /// Rows that may be older than what the catalog says of their table.
    #[error("{0}, a type of it or the publication has changed since rows were written to it")]
    TableChanged(String),
    /// A table that only the server can decode.
    #[error("{table} {what}")]
    Table {
        /// Its name.
        table: String,
        /// What it has or is.
        what: &'static str,
    },
    /// A value whose binary form only the server can make.
    #[error("only the server can send a value of {table}, column {column}")]
    Value {
        /// Its table.
        table: String,
        /// Its column.
        column: String,
    },
    /// PostgreSQL may send the two in either order.
    #[error("a logical message is followed at once by a change of another subtransaction")]
    Order,
    /// A bound of the reader.
    #[error("{0} beyond what the log reader holds")]
    Limit(&'static str),
}

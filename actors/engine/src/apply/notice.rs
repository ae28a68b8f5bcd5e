//! What our event triggers tell an applier beside the statements, in logical messages.
//!
//! The parts of a message stand between zero bytes, which no name holds.

use crate::dump::TableName;

/// A logical message of the event triggers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// A statement could not be recorded; its tag and why.
    DdlLost(String),
    /// A table has rows that the stream did not bring and that no statement makes again.
    Stale {
        /// The table.
        table: TableName,
        /// The publication that it has joined; empty when its values have changed, which concerns all.
        publication: String,
    },
    /// `CREATE TABLE AS` or `SELECT INTO` has ended.
    Made {
        /// The table.
        table: TableName,
        /// A statement that makes it without the query.
        sql: String,
    },
}

impl Notice {
    /// Reads a message; `None` when it is somebody else's.
    #[must_use]
    pub fn read(prefix: &str, content: &[u8]) -> Option<Self> {
        let kind = prefix.strip_prefix("pgcapture.")?;
        let content = String::from_utf8_lossy(content);
        if kind == "ddl_lost" {
            return Some(Self::DdlLost(content.into_owned()));
        }
        let mut parts = content.splitn(3, '\0').map(str::to_owned);
        let table = TableName {
            schema: parts.next()?,
            table: parts.next()?,
        };
        match (kind, parts.next()?) {
            ("table_stale", publication) => Some(Self::Stale { table, publication }),
            ("table_made", sql) => Some(Self::Made { table, sql }),
            _ => None,
        }
    }
}

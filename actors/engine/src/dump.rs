//! Core types for dumps, which read a table's existing rows from a dump source in ranges of heap
//! pages.
//!
//! A *dump* is a job for one URI. Its work is split into *ranges*: either pages of one table, or
//! the final *sweep* for rows that moved during the dump. A range is read in one snapshot with a
//! known change log position, and is delivered between two changes. It is finished once its last
//! row is acknowledged.
//!
//! This module does not read rows or assign work.

pub mod copy_row;
mod pages;

mod keys;

pub mod cut;

pub mod matching;

pub mod pace;

pub mod incomplete_plan;
pub mod older_writers;

pub mod schedule;

pub mod relay;

mod replica;

mod status;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::{
    keys::KeyRange,
    pages::PageSet,
    replica::{ReplayStall, ReplicaFacts},
    status::{
        DumpStatus, Progress, READINGS_LISTED_MAX, RETRIES_LISTED_MAX, RangeReading, RangeRetry,
        ReplicaHealth, ReplicaStatus, SweepStatus, TableStatus, WaitReason,
    },
};

/// A dump's ID. IDs increase and are never reused within a cluster.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct DumpId(pub u64);

/// Uses the CLI format: `d-41`.
impl fmt::Display for DumpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "d-{}", self.0)
    }
}

/// The text is not a dump ID.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a dump ID; expected an ID such as d-41")]
pub struct ParseDumpIdError(pub String);

impl std::str::FromStr for DumpId {
    type Err = ParseDumpIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = text.strip_prefix("d-").unwrap_or(text).parse();
        number
            .map(Self)
            .map_err(|_| ParseDumpIdError(text.to_owned()))
    }
}

/// An inclusive range of heap pages of one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PageRange {
    pub first: u32,
    /// [`Self::OPEN`] reads to the end of the table, whatever its size at read time.
    pub last: u32,
}

impl PageRange {
    /// The value of `last` for an open-ended range. It is not a valid PostgreSQL page number.
    pub const OPEN: u32 = u32::MAX;

    /// The whole table.
    pub const ALL: Self = Self {
        first: 0,
        last: Self::OPEN,
    };
}

/// Uses the CLI format: `0-999`, or `0-` if open-ended.
impl fmt::Display for PageRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.last {
            Self::OPEN => write!(f, "{}-", self.first),
            last => write!(f, "{}-{last}", self.first),
        }
    }
}

/// A schema-qualified table name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TableName {
    pub schema: String,
    pub table: String,
}

#[cfg(test)]
impl TableName {
    pub(crate) fn public(table: &str) -> Self {
        Self {
            schema: "public".to_owned(),
            table: table.to_owned(),
        }
    }
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.schema, self.table)
    }
}

/// A physical table that a dump reads, such as one partition, and the name under which its rows are delivered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heap {
    /// The relation that stores the pages: a table, a leaf partition or an inheritance child.
    pub name: TableName,
    /// The name under which the publication sends its rows: its own, or the partition root's.
    pub label: TableName,
    pub oid: u32,
    /// The filenode at planning time. A different filenode means that the table was rewritten.
    pub filenode: u32,
}

/// Which rows of a heap a range reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Extent {
    /// All rows on these pages.
    Pages(PageRange),
    /// All rows written by transaction `since_xid` or a newer one, on any page.
    Sweep {
        /// The oldest transaction that may have moved a row since the dump began.
        since_xid: u32,
    },
}

impl fmt::Display for Extent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pages(pages) => write!(f, "pages {pages}"),
            Self::Sweep { .. } => f.write_str("sweep"),
        }
    }
}

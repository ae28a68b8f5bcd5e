//! What follows from the checksums of a source and its replica.
//!
//! Rows are grouped into ranges of the *hash* of their key: those mean the same under every collation, need no
//! index and no key, and one sequential scan fills them all. A range's checksum is its row count and the sum of its
//! row hashes; unlike XOR, a sum notices a row that is there three times. The rows of ranges that differ are then
//! merged in the order of their hashes.

mod report;
mod structure;
mod verification;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::{
    report::{Difference, KEYS_SHOWN_MAX, TableReport, Verdict},
    structure::{SchemaDifference, SchemaReport},
    verification::Verification,
};
use crate::table_pattern::TablePattern;

/// The upper bits of a key's hash that name its range: 4,096 checksums fit any `work_mem`, and one wrong row among
/// a billion leaves 250,000 hashes to merge.
pub const RANGE_BITS: u32 = 12;

/// Processes of a server that scan one table, at most.
pub const PARALLEL_MAX: u32 = 64;

/// What to compare, and how. By default only the rows of captured tables are compared.
#[derive(Clone, Debug)]
pub struct VerifyOptions {
    /// Only these tables; all of the replica when there is none.
    pub tables: Vec<TablePattern>,
    /// Give the replica the source's rows where they differ.
    pub repair: bool,
    /// Processes of each server that may scan a table.
    pub parallel: u32,
    /// Time for the replica to reach the source's position.
    pub wait_max: Duration,
    /// Also report the tables that the source should capture and does not.
    pub names_uncaptured: bool,
    /// Also compare the schemas.
    pub compares_schema: bool,
}

impl Default for VerifyOptions {
    fn default() -> Self {
        Self {
            tables: Vec::new(),
            repair: false,
            parallel: 1,
            wait_max: Duration::from_secs(600),
            names_uncaptured: false,
            compares_schema: false,
        }
    }
}

/// How far a comparison is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyProgress {
    /// What it does now.
    pub doing: String,
    /// Estimated size of all tables of this pass.
    pub bytes: u64,
    /// The same of those that are compared.
    pub bytes_done: u64,
}

/// Row count and sum of row hashes, by range. A range without rows is left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checksums(pub BTreeMap<i64, (u64, i128)>);

impl Checksums {
    /// Counts the rows of all ranges.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.0.values().map(|(count, _)| count).sum()
    }

    /// Returns the ranges in which the two differ.
    #[must_use]
    pub fn differing(&self, other: &Self) -> BTreeSet<i64> {
        let ranges = self.0.keys().chain(other.0.keys());
        let differing = ranges.filter(|range| self.0.get(range) != other.0.get(range));
        differing.copied().collect()
    }
}

/// A row by its hashes. Without a key both are that of the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowHash {
    /// Of its key.
    pub key: i64,
    /// Of all its values.
    pub row: i64,
}

/// One step of the merge of two sorted lists, given the first row of each; `None` when those are equal. Both are used
/// up, except that a missing row uses only the source's and an extra row only the replica's.
#[must_use]
pub fn merge(source: Option<RowHash>, replica: Option<RowHash>) -> Option<Difference> {
    match (source, replica) {
        (None, None) => None,
        (Some(_), None) => Some(Difference::Missing),
        (None, Some(_)) => Some(Difference::Extra),
        (Some(source), Some(replica)) => match source.key.cmp(&replica.key) {
            Ordering::Less => Some(Difference::Missing),
            Ordering::Greater => Some(Difference::Extra),
            Ordering::Equal => (source.row != replica.row).then_some(Difference::Changed),
        },
    }
}

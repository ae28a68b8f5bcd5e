//! Checksum comparison of a source and its logical replica.
//!
//! Rows are grouped into ranges by the *hash* of their key. Hash ranges are independent of
//! collation, need no index or key, and are all filled by one sequential scan. A range's checksum
//! is its row count and the sum of its row hashes. Unlike XOR, a sum detects a row that is present
//! three times. The rows of ranges that differ are then merged in hash order.

pub mod at_risk;
mod differing;
mod report;
pub mod row_check;
mod structure;
mod verification;

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::{
    differing::DifferingTables,
    report::{Difference, KEYS_LISTED_MAX, TableReport, VerifyResult},
    structure::{SchemaDifference, SchemaReport},
    verification::Verification,
};
use crate::tables::pattern::TablePattern;

/// The number of high bits of a key hash that select its range. 4,096 checksums fit in any
/// `work_mem`, and one wrong row in a billion leaves 250,000 hashes to merge.
pub const RANGE_BITS: u32 = 12;

/// Maximum number of characters of a key to report.
pub const KEY_CHARS_MAX: usize = 200;

/// Maximum server processes that scan one table.
pub const PARALLEL_MAX: u32 = 64;

/// What to compare, and how. By default only the rows of captured tables are compared.
#[derive(Clone, Debug)]
pub struct VerifyOptions {
    /// The tables to compare. Empty means all tables of the replica.
    pub tables: Vec<TablePattern>,
    /// Overwrite differing rows in the replica with the source's rows.
    pub repair: bool,
    /// The number of processes that may scan a table on each server.
    pub parallel: u32,
    /// Maximum time to wait for the replica to reach the source's position.
    pub wait_max: Duration,
    /// Also report the tables that the source should capture but does not.
    pub reports_uncaptured: bool,
    /// Also compare the schemas, and the stored generated columns that the replica computes from its schema.
    pub compares_schema: bool,
}

impl Default for VerifyOptions {
    fn default() -> Self {
        Self {
            tables: Vec::new(),
            repair: false,
            parallel: 1,
            wait_max: Duration::from_secs(600),
            reports_uncaptured: false,
            compares_schema: false,
        }
    }
}

/// The progress of a comparison.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyProgress {
    /// A description of the current step.
    pub step: String,
    /// Estimated size of all tables in this pass.
    pub bytes: u64,
    /// Estimated size of the tables compared so far.
    pub bytes_done: u64,
}

/// Row count and sum of row hashes, by range. Empty ranges are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checksums(pub BTreeMap<i64, (u64, i128)>);

impl Checksums {
    /// Counts the rows of all ranges.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.0.values().map(|(count, _)| count).sum()
    }

    /// Returns the ranges whose checksums differ.
    #[must_use]
    pub fn differing(&self, other: &Self) -> BTreeSet<i64> {
        let ranges = self.0.keys().chain(other.0.keys());
        let differing = ranges.filter(|range| self.0.get(range) != other.0.get(range));
        differing.copied().collect()
    }
}

/// The hashes of one row. For a table without a key, both are the hash of the whole row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowHash {
    pub key: i64,
    pub row: i64,
}

/// Performs one step of merging two sorted lists, given the first row of each. Returns `None` if
/// the rows are equal.
///
/// The caller advances only the source after `Missing`, only the replica after `Extra`, and both
/// otherwise.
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

//! Splits the dump of one table across logical replicas by ranges of its key's hash.
//!
//! Page numbers differ between logical replicas, but keys are the same. Hashing gives even shares
//! without statistics, and does not depend on the collation.

use serde::{Deserialize, Serialize};

/// Maximum replicas per table. Each replica scans and sweeps the whole table.
const SHARES_MAX: usize = 8;

/// A table smaller than this (1 MiB) is read from a single replica.
const SHARED_PAGES_MIN: u32 = 128;

/// The rows whose key hash is within an inclusive range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The key columns that are hashed.
    pub columns: Vec<String>,
    /// Lowest hash.
    pub first: u16,
    /// Highest hash.
    pub last: u16,
}

impl KeyRange {
    /// Splits a table of `pages` pages across `replicas` replicas. Returns no ranges if the table
    /// should not be split.
    #[must_use]
    pub fn cut(columns: &[String], pages: u32, replicas: usize) -> Vec<Self> {
        let count = replicas.min(SHARES_MAX);
        if columns.is_empty() || pages < SHARED_PAGES_MIN || count < 2 {
            return Vec::new();
        }
        let bound = |index: usize| (index << u16::BITS) / count;
        let range = |index| Self {
            columns: columns.to_vec(),
            first: bound(index) as u16,
            last: (bound(index + 1) - 1) as u16,
        };
        (0..count).map(range).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_hash_is_in_one_range() {
        for replicas in 2..12 {
            let ranges = KeyRange::cut(&["id".to_owned()], 1_000, replicas);
            let hashes = ranges.iter().flat_map(|range| range.first..=range.last);
            assert!(hashes.eq(0..=u16::MAX), "{ranges:?}");
        }
        assert_eq!(KeyRange::cut(&[], 1_000, 2), []);
    }
}

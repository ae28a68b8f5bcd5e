//! How one table is shared among logical replicas: by ranges of the hash of its key.
//!
//! Their pages have nothing in common, their keys have. Hashes give even shares without statistics, and mean the same
//! under every collation.

use serde::{Deserialize, Serialize};

/// Replicas that share one table, at most: each of them scans all of it, and sweeps it.
const SHARES_MAX: usize = 8;

/// A smaller table is read from one replica: 1 MiB.
const SHARED_PAGES_MIN: u32 = 128;

/// The rows whose key has a hash between two bounds, both included.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    /// The columns of the key that are hashed.
    pub columns: Vec<String>,
    /// Lowest hash.
    pub first: u16,
    /// Highest hash.
    pub last: u16,
}

impl KeyRange {
    /// Cuts a table of so many pages for so many replicas; no range when it stays whole.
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

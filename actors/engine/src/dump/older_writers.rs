//! Remembers which transactions a refused dump has to wait for.
//!
//! A dump of a recently changed table waits for the table's open writers. A transaction that starts after the first
//! attempt is newer than the change. Without this memory, overlapping transactions would refuse every attempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// Maximum number of heaps to remember. Forgetting a heap only makes its next dump wait for more transactions.
const HEAPS_MAX: usize = 100_000;

/// Transaction IDs.
pub type Xids = BTreeSet<u32>;

/// The transactions that have recently changed each heap's publication or types, by the heap's OID.
pub type Changes = BTreeMap<u32, Xids>;

/// The writers that were open after each heap's changes, in one database.
#[derive(Debug, Default)]
pub struct KnownWriters(BTreeMap<u32, (Xids, Arc<Xids>)>);

impl KnownWriters {
    /// Returns those of the `open` writers of the changed heaps that may be older than a change. `open` must have been
    /// read after `changes`.
    pub fn narrow(&mut self, changes: &Changes, open: Xids) -> Xids {
        if self.0.len() >= HEAPS_MAX {
            self.0.clear();
        }
        let (open, mut older) = (Arc::new(open), Xids::new());
        for (heap, changed_by) in changes {
            let first_seen = || (changed_by.clone(), Arc::clone(&open));
            let known = self.0.entry(*heap).or_insert_with(first_seen);
            if !changed_by.is_subset(&known.0) {
                *known = first_seen();
            }
            older.extend(known.1.intersection(&open));
        }
        older
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_that_starts_after_the_first_attempt_counts_only_after_another_change() {
        let mut known = KnownWriters::default();
        let once = Changes::from([(7, Xids::from([100]))]);
        assert_eq!(known.narrow(&once, [99, 101].into()), [99, 101].into());
        assert_eq!(known.narrow(&once, [101, 102].into()), [101].into());
        assert_eq!(known.narrow(&once, [102].into()), Xids::new());
        let twice = Changes::from([(7, Xids::from([100, 103]))]);
        assert_eq!(known.narrow(&twice, [102].into()), [102].into());
        let other = Changes::from([(8, Xids::from([100]))]);
        assert_eq!(known.narrow(&other, [104].into()), [104].into());
    }
}

//! Generates a lane's random transactions. Does no I/O.

use std::collections::BTreeSet;

use rand::{RngExt as _, rngs::StdRng, seq::IteratorRandom as _};

use crate::history::{IDS_PER_LANE, Outcome, Transaction};

/// The approximate number of rows that a lane keeps, so that the table stays small however long the
/// lane writes.
const ROWS_WANTED: usize = 300;

/// On average, one in this many transactions is large at first.
const LARGE_ONE_IN: u32 = 40;

/// The number of rows that a large transaction inserts: more than fit in one pgcapture message.
const LARGE: i64 = 1_500;

/// The maximum number of rows that any other transaction inserts.
const SMALL: i64 = 6;

/// The maximum number of rows that a transaction updates.
const UPDATED_MAX: usize = 6;

/// A lane's state: the keys and ids it has used, and the rows it may touch.
#[derive(Debug)]
pub(super) struct Plan {
    lane: i64,
    tapers_off: bool,
    /// On average, one in this many of the next transactions is large.
    large_one_in: u32,
    next_id: i64,
    next_key: i64,
    /// Keys of existing rows that the lane has never tried to delete.
    rows: BTreeSet<i64>,
    /// Keys that the lane has deleted or tried to delete. They are never touched again, because
    /// repeating an undone delete would look like a duplicate delivery.
    finished: BTreeSet<i64>,
}

impl Plan {
    pub(super) const fn new(lane: i64, tapers_off: bool) -> Self {
        Self {
            lane,
            tapers_off,
            large_one_in: LARGE_ONE_IN,
            next_id: lane * IDS_PER_LANE + 1,
            next_key: lane * IDS_PER_LANE + 1,
            rows: BTreeSet::new(),
            finished: BTreeSet::new(),
        }
    }

    /// Replaces the known rows with those that the server has. After a lost connection they are
    /// unknown, and the new connection may reach another server with different rows.
    pub(super) fn reset_rows(&mut self, rows: impl IntoIterator<Item = i64>) {
        let rows = rows.into_iter();
        self.rows = rows.filter(|key| !self.finished.contains(key)).collect();
    }

    /// Generates the next transaction. Its id and keys are never reused, whatever its outcome.
    pub(super) fn next(&mut self, random: &mut StdRng) -> Transaction {
        let count = if random.random_ratio(1, self.large_one_in) {
            if self.tapers_off {
                self.large_one_in = self.large_one_in.saturating_mul(2);
            }
            LARGE
        } else {
            random.random_range(1..=SMALL)
        };
        let inserted = self.next_key..self.next_key + count;
        self.next_key = inserted.end;
        let id = self.next_id;
        self.next_id += 1;

        let changed = random.random_range(0..=UPDATED_MAX);
        let updated = self.rows.iter().copied().sample(random, changed);
        let surplus = self.rows.len().saturating_sub(ROWS_WANTED);
        let others = self.rows.iter().filter(|key| !updated.contains(key));
        let deleted: Vec<i64> = others.copied().take(surplus).collect();
        for key in &deleted {
            self.rows.remove(key);
            self.finished.insert(*key);
        }
        self.rows.extend(inserted.clone());
        Transaction {
            id,
            lane: self.lane,
            inserted,
            updated,
            deleted,
            // Updated when the server responds.
            outcome: Outcome::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use rand::SeedableRng as _;

    use super::*;
    use crate::history::Event;

    #[test]
    fn no_change_is_generated_twice_even_when_the_server_loses_commits() {
        let mut random = StdRng::seed_from_u64(7);
        let mut plan = Plan::new(3, false);
        let mut events: HashSet<Event> = HashSet::new();
        let mut removed = 0;
        for round in 0..400 {
            let before = plan.rows.clone();
            let transaction = plan.next(&mut random);
            removed += transaction.deleted.len();
            for event in transaction.events() {
                assert!(events.insert(event), "{event:?} again");
            }
            if round % 50 == 49 {
                // Simulate an undone transaction: its deleted rows are back and its inserted rows
                // are gone.
                plan.reset_rows(before);
            }
            assert!(plan.rows.len() <= ROWS_WANTED + 2 * LARGE as usize);
        }
        assert!(removed > 1_000, "{removed}");
    }
}

//! Finds the keys of a topic that a resync has not rewritten, in bounded memory.
//!
//! A pass reads the whole topic, but tracks only the keys whose hash is in a range. When it has too
//! many keys, it halves the range and leaves the rest to later passes.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
};

/// A record's partition and offset.
pub(super) type Location = (i32, i64);

/// 128 bits, so that two keys of a topic do not collide in practice.
type Hash = (u64, u64);

pub(super) struct Pass {
    hashers: [RandomState; 2],
    /// The inclusive range of the first half of the hash.
    first: u64,
    last: u64,
    keys_max: usize,
    /// The offset of a key's latest record in a partition, or `None` if that record is current.
    /// A key is in several partitions if the topic's partition count has changed.
    live: BTreeMap<(Hash, i32), Option<u64>>,
}

/// The state of a row according to one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Deleted,
    Stale,
    Current,
}

impl Pass {
    pub(super) fn first(keys_max: usize) -> Self {
        Self {
            hashers: [RandomState::new(), RandomState::new()],
            first: 0,
            last: u64::MAX,
            keys_max,
            live: BTreeMap::new(),
        }
    }

    /// Call it for each record, in the order of its partition.
    pub(super) fn observe(&mut self, key: &[u8], (partition, offset): Location, state: State) {
        let [high, low] = &self.hashers;
        let high = high.hash_one(key);
        if !(self.first..=self.last).contains(&high) {
            return;
        }
        let entry = ((high, low.hash_one(key)), partition);
        match state {
            State::Deleted => self.live.remove(&entry),
            State::Stale => self.live.insert(entry, Some(offset.cast_unsigned())),
            State::Current => self.live.insert(entry, None),
        };
        while self.live.len() > self.keys_max && self.first < self.last {
            self.last = self.first + (self.last - self.first) / 2;
            self.live.split_off(&((self.last + 1, 0), i32::MIN));
        }
    }

    /// Returns the sorted locations of the records to delete, and the next pass if one is needed.
    /// A key that is current in any partition is kept, since a tombstone would delete a live row.
    pub(super) fn finish(mut self) -> (Vec<Location>, Option<Self>) {
        let mut stale = Vec::new();
        for (&(hash, partition), offset) in &self.live {
            let mut copies = self.live.range((hash, i32::MIN)..=(hash, i32::MAX));
            if let Some(offset) = offset
                && copies.all(|(_, offset)| offset.is_some())
            {
                stale.push((partition, offset.cast_signed()));
            }
        }
        stale.sort_unstable();
        self.live.clear();
        let next = self.last.checked_add(1).map(|first| Self {
            first,
            last: first.saturating_add(self.last - self.first),
            ..self
        });
        (stale, next)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;

    proptest! {
        #[test]
        fn the_passes_find_each_stale_record_once_within_the_limit(
            records in vec(
                (0..40u8, 0..2i32, select(vec![State::Deleted, State::Stale, State::Current])),
                0..120,
            ),
            keys_max in 2..30usize,
        ) {
            let mut latest = BTreeMap::new();
            for (offset, &(key, partition, state)) in (0..).zip(&records) {
                latest.insert((key, partition), (offset, state));
            }
            let is_current = |key| latest.iter().any(|(k, v)| k.0 == key && v.1 == State::Current);
            let stale = latest.iter().filter(|(k, v)| v.1 == State::Stale && !is_current(k.0));
            let mut expected: Vec<Location> = stale.map(|(k, v)| (k.1, v.0)).collect();

            let (mut found, mut next) = (Vec::new(), Some(Pass::first(keys_max)));
            while let Some(mut pass) = next {
                for (offset, &(key, partition, state)) in (0..).zip(&records) {
                    pass.observe(&[key], (partition, offset), state);
                    prop_assert!(pass.live.len() <= keys_max);
                }
                let stale;
                (stale, next) = pass.finish();
                found.extend(stale);
            }
            found.sort_unstable();
            expected.sort_unstable();
            prop_assert_eq!(found, expected);
        }
    }
}

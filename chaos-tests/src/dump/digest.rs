//! Row hashes: one 128-bit hash for the columns that are always sent, and one for each wide column.
//!
//! The copy stores no values, because 20 million rows must fit in memory next to PostgreSQL. A hash
//! covers each column's NULL flag, length and bytes, so different rows collide with a probability
//! of 1 in 2^128. Wide columns have their own hashes, because an update omits those that it does
//! not change.

use std::hash::{DefaultHasher, Hasher};

/// A 128-bit hash. The hash of a value is never [`Self::UNKNOWN`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest([u64; 2]);

impl Digest {
    /// No value was ever received.
    pub const UNKNOWN: Self = Self([0, 0]);
}

/// Hashes a sequence of values.
#[derive(Debug)]
pub struct Digester([DefaultHasher; 2]);

impl Default for Digester {
    fn default() -> Self {
        // The same hash function with different prefixes gives two independent halves.
        let mut halves = [DefaultHasher::new(), DefaultHasher::new()];
        for (half, number) in halves.iter_mut().zip(1_u8..) {
            half.write_u8(number);
        }
        Self(halves)
    }
}

impl Digester {
    /// Adds a value; `None` is NULL.
    pub fn add(&mut self, value: Option<&[u8]>) {
        for half in &mut self.0 {
            match value {
                None => half.write_u64(u64::MAX),
                Some(bytes) => {
                    half.write_u64(bytes.len() as u64);
                    half.write(bytes);
                }
            }
        }
    }

    #[must_use]
    pub fn finish(self) -> Digest {
        let [first, second] = self.0.map(|half| half.finish());
        Digest([first.max(1), second])
    }
}

#[must_use]
pub fn digest(value: Option<&[u8]>) -> Digest {
    let mut digester = Digester::default();
    digester.add(value);
    digester.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nulls_empty_values_and_value_boundaries_affect_the_digest() {
        let of = |values: &[Option<&[u8]>]| {
            let mut digester = Digester::default();
            values.iter().for_each(|value| digester.add(*value));
            digester.finish()
        };
        let all = [
            of(&[None]),
            of(&[Some(b"")]),
            of(&[Some(b"ab"), Some(b"c")]),
            of(&[Some(b"a"), Some(b"bc")]),
            Digest::UNKNOWN,
        ];
        for (index, one) in all.iter().enumerate() {
            assert!(!all.iter().skip(index + 1).any(|other| one == other));
        }
        assert_eq!(of(&[Some(b"ab")]), digest(Some(b"ab")));
    }
}

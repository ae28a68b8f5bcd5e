//! Compares the output of the WAL reader and of pgoutput for the same range of WAL.
//!
//! The two may differ in ways that do not affect the change log: the timing of Relation messages,
//! empty transactions, and Origin and Type messages. All other messages must be byte-identical.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

/// Normalizes a stream of messages for comparison.
#[derive(Clone, Debug, Default)]
pub struct Canonical {
    descriptions: BTreeMap<Vec<u8>, Vec<u8>>,
    begin: Vec<u8>,
    truncated: Vec<u8>,
    has_changes: bool,
}

impl Canonical {
    /// Processes the next message. Returns `None` if the message is not compared.
    ///
    /// Otherwise returns the context that must match too: the Relation messages of the affected
    /// tables for a row or a TRUNCATE, and the Begin message for a Commit.
    pub fn context(&mut self, message: &[u8]) -> Option<&[u8]> {
        let relation = message.get(1..5).unwrap_or_default();
        match message.first()? {
            b'R' => drop(
                self.descriptions
                    .insert(relation.to_vec(), message.to_vec()),
            ),
            b'B' => (self.begin, self.has_changes) = (message.to_vec(), false),
            b'C' => return self.has_changes.then_some(&self.begin),
            b'O' | b'Y' => {}
            b'T' => {
                let ids = message.get(6..).unwrap_or_default().chunks(4);
                let descriptions = ids.filter_map(|id| self.descriptions.get(id));
                (self.truncated, self.has_changes) =
                    (descriptions.flatten().copied().collect(), true);
                return Some(&self.truncated);
            }
            kind => {
                self.has_changes = true;
                let description = self
                    .descriptions
                    .get(relation)
                    .filter(|_| b"IUD".contains(kind));
                return Some(description.map_or(&[], Vec::as_slice));
            }
        }
        None
    }
}

/// A hash of a message stream. It is comparable only within one process.
#[derive(Clone, Debug, Default)]
pub struct Digest {
    canonical: Canonical,
    hasher: DefaultHasher,
    bytes: usize,
}

impl Digest {
    pub fn add(&mut self, message: &[u8]) {
        if let Some(context) = self.canonical.context(message) {
            (context, message).hash(&mut self.hasher);
            self.bytes += message.len();
        }
    }

    /// Returns the total size of the compared messages.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl PartialEq for Digest {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes && self.hasher.finish() == other.hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(messages: &str) -> Digest {
        let mut digest = Digest::default();
        messages.split(' ').for_each(|it| digest.add(it.as_bytes()));
        digest
    }

    #[test]
    fn the_digest_covers_only_data_that_reaches_the_change_log() {
        let plain = digest("B1 R0001a I0001x I0001y C1");
        assert_eq!(
            plain,
            digest("B0 C0 B1 Oz Yz R0001a R0002b I0001x R0001a I0001y C1")
        );
        for other in [
            "B2 R0001a I0001x I0001y C1",
            "B1 R0001b I0001x I0001y C1",
            "B1 R0001a I0001y I0001x C1",
            "B1 R0001a I0001x C1",
        ] {
            assert_ne!(plain, digest(other), "{other}");
        }
    }
}

//! Compares what the log reader and pgoutput make of the same stretch of the log.
//!
//! They may differ in what leaves no trace in our log: when a table is described, transactions without a change, the
//! messages about origins and types. Everything else must be the same bytes.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

/// Brings a stream of messages into the form in which it is compared.
#[derive(Clone, Debug, Default)]
pub struct Canonical {
    descriptions: BTreeMap<Vec<u8>, Vec<u8>>,
    begin: Vec<u8>,
    truncated: Vec<u8>,
    has_changes: bool,
}

impl Canonical {
    /// Takes the next message. For one that counts it returns what must be the same beside it: the description of a
    /// row's table or of the truncated ones, the Begin of a Commit.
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

/// Stands for a stream of messages, within one process.
#[derive(Clone, Debug, Default)]
pub struct Digest {
    canonical: Canonical,
    hasher: DefaultHasher,
    bytes: usize,
}

impl Digest {
    /// Takes the next message.
    pub fn add(&mut self, message: &[u8]) {
        if let Some(context) = self.canonical.context(message) {
            (context, message).hash(&mut self.hasher);
            self.bytes += message.len();
        }
    }

    /// Returns the size of the messages that count.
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
    fn only_what_reaches_the_log_counts() {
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

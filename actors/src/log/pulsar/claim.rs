//! The first entry of a writer: a mark that says where he saw the topic end.
//!
//! A broker lets the next producer in while entries of the last one are still on their way to the bookies, and its
//! "last message" is the last that has arrived. So the end that a new writer reads may not be the end, and he would
//! write the same changes again. But the broker keeps the order: once the claim is stored, so is everything before it.
//! Whoever finds a claim at the end of a topic, its writer or the next one, reads what lies between.

use pulsar::proto::{KeyValue, MessageIdData, MessageMetadata};

const BEHIND: &str = "pgcapture.behind";

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    /// Ledger and number of the last entry that the writer saw; `None` in a topic that seemed empty.
    pub(super) behind: Option<(u64, u64)>,
}

impl Claim {
    /// Reads it; `None` when the entry is no claim.
    pub(super) fn of(metadata: &MessageMetadata) -> Option<Self> {
        let property = metadata.properties.iter().find(|it| it.key == BEHIND)?;
        let numbers = property.value.split_once(':');
        let behind =
            numbers.and_then(|(ledger, entry)| ledger.parse().ok().zip(entry.parse().ok()));
        Some(Self { behind })
    }

    pub(super) fn property(self) -> KeyValue {
        let value = self
            .behind
            .map(|(ledger, entry)| format!("{ledger}:{entry}"));
        KeyValue {
            key: BEHIND.to_owned(),
            value: value.unwrap_or_default(),
        }
    }

    /// Tells whether its own place proves that nothing came between.
    pub(super) fn is_proven_at(self, place: (u64, u64)) -> bool {
        self.behind
            .is_some_and(|(ledger, entry)| (ledger, entry.saturating_add(1)) == place)
    }
}

/// Returns ledger and number of an entry.
pub(super) const fn place_of(id: &MessageIdData) -> (u64, u64) {
    (id.ledger_id, id.entry_id)
}

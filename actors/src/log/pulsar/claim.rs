//! Claims: a writer without a state topic starts with a claim, a progress record that names the end
//! of the topic as the writer saw it.
//!
//! Entries of the previous writer may still be stored after that end (see `takeover`). A reader
//! that finds a claim at the end of a topic therefore also reads the entries between the named end
//! and the claim.

use pulsar::proto::{KeyValue, MessageMetadata};

const AFTER_PROPERTY: &str = "pgcapture.behind";

#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    /// Ledger id and entry id of the last entry that the writer saw. `None` if the topic appeared
    /// empty.
    pub(super) after: Option<(u64, u64)>,
}

impl Claim {
    /// Parses the claim from an entry's metadata. Returns `None` if the entry is not a claim.
    pub(super) fn of(metadata: &MessageMetadata) -> Option<Self> {
        let property = metadata
            .properties
            .iter()
            .find(|it| it.key == AFTER_PROPERTY)?;
        let numbers = property.value.split_once(':');
        let after = numbers.and_then(|(ledger, entry)| ledger.parse().ok().zip(entry.parse().ok()));
        Some(Self { after })
    }

    pub(super) fn property(self) -> KeyValue {
        let value = self
            .after
            .map(|(ledger, entry)| format!("{ledger}:{entry}"));
        KeyValue {
            key: AFTER_PROPERTY.to_owned(),
            value: value.unwrap_or_default(),
        }
    }

    /// Returns whether the claim's own id, `entry_id`, proves that no entry was stored between the
    /// named end and the claim.
    pub(super) fn is_proven_at(self, entry_id: (u64, u64)) -> bool {
        self.after
            .is_some_and(|(ledger, entry)| (ledger, entry.saturating_add(1)) == entry_id)
    }
}

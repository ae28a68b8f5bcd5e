//! Detects whether a Pulsar broker has deleted messages that a reader still needs, and determines
//! the end of a topic's change log.
//!
//! Entries written by pgcapture name their predecessor, so a deletion is easy to detect. Entries
//! written by the Go implementation do not. For those, the evidence is the transaction structure,
//! the producer's sequence IDs and the entries that this node has read. Brokers delete whole
//! ledgers, so it is enough to remember the last entry read from each ledger.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{checkpoint::Checkpoint, delivery::ledger::before};

/// Maximum number of ledgers to remember. The oldest are dropped first. A broker starts a ledger
/// every 10 to 240 minutes.
const LEDGERS_MAX: usize = 256;

/// The `seq` of a position between two transactions. No change has this value.
const BETWEEN_TRANSACTIONS: u32 = u32::MAX;

/// One Pulsar entry that holds at least one change log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntrySummary {
    /// The first checkpoint in the entry.
    pub first: Checkpoint,
    /// The last checkpoint in the entry.
    pub last: Checkpoint,
    /// The entry ends before the Commit of its last transaction.
    pub ends_in_transaction: bool,
    /// The producer's sequence id of the first message. Each producer counts its messages from 0.
    pub sequence_id: u64,
    /// The number of sequence ids that the entry has used.
    pub messages: u64,
}

/// Whether an entry directly follows a reader's position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continuity {
    /// Nothing is missing.
    Intact,
    /// At least one message is missing.
    Lost,
    /// The topic holds no evidence either way.
    Unknown,
}

/// The newest entry that was read from each ledger of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEnds(BTreeMap<u64, EntrySummary>);

impl LedgerEnds {
    /// Records that `entry` was read from `ledger`.
    pub fn record(&mut self, ledger: u64, entry: EntrySummary) {
        let newest = self.0.entry(ledger).or_insert(entry);
        if newest.last < entry.last {
            *newest = entry;
        }
        if self.0.len() > LEDGERS_MAX {
            self.0.pop_first();
        }
    }

    /// Returns the newest known entry of the ledgers before `ledger`. `entry` is the first entry of `ledger`.
    fn predecessor(&self, ledger: u64, entry: &EntrySummary) -> Option<&EntrySummary> {
        let (_, newest) = self.0.range(..ledger).next_back()?;
        // A remembered entry that does not precede `entry` belongs to a deleted topic of the same name.
        (newest.last < entry.last).then_some(newest)
    }

    /// Returns the newest checkpoint known to be deleted from a topic whose first entry is `entry`,
    /// in `ledger`.
    ///
    /// `saved_last` is the end that pgcapture's writer recorded before the Go implementation took
    /// over the topic.
    #[must_use]
    pub fn last_removed(
        &self,
        ledger: u64,
        entry: &EntrySummary,
        saved_last: Option<Checkpoint>,
    ) -> Option<Checkpoint> {
        let seen = self.predecessor(ledger, entry).map(|it| it.last);
        seen.max(saved_last.filter(|last| *last < entry.first))
    }

    /// Checks whether messages are missing between `position`, the reader's last checkpoint, and
    /// `entry`, the first entry of `ledger`.
    #[must_use]
    pub fn check(&self, position: Checkpoint, ledger: u64, entry: &EntrySummary) -> Continuity {
        if before(entry.first) <= position {
            return Continuity::Intact;
        }
        if ![0, BETWEEN_TRANSACTIONS].contains(&entry.first.seq) {
            return Continuity::Lost;
        }
        let is_new_producer = entry.sequence_id == 0;
        if let Some(known) = self.predecessor(ledger, entry) {
            if known.last > position || (known.last == position && known.ends_in_transaction) {
                return Continuity::Lost;
            }
            // With deduplication, a new producer continues from the first id of the last stored batch.
            let distance = entry.sequence_id.saturating_sub(known.sequence_id);
            if (1..=known.messages).contains(&distance) {
                return Continuity::Intact;
            }
            if known.last == position && !is_new_producer {
                return Continuity::Lost;
            }
        }
        // A position between transactions was either chosen by an operator or directly preceded an
        // entry that is now deleted.
        if position.seq == BETWEEN_TRANSACTIONS && !is_new_producer {
            return Continuity::Lost;
        }
        Continuity::Unknown
    }
}

/// The authoritative record of the end of a topic's change log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndSource {
    /// The topic's last message. The saved end is outdated.
    Topic,
    /// The topic and the saved end have the same last entry. The saved end may add progress made while the source was
    /// idle.
    Both,
    /// The saved end. All messages before it were deleted or are invalid.
    Saved,
}

/// Compares the last checkpoint in a topic with the end that was saved outside the topic.
///
/// `saved_low_watermark` is the last entry that a reset or a deletion has invalidated.
#[must_use]
pub fn end_source(
    topic_last: Option<Checkpoint>,
    saved_last: Option<Checkpoint>,
    saved_low_watermark: Option<Checkpoint>,
) -> EndSource {
    if topic_last == saved_last {
        EndSource::Both
    } else if topic_last < saved_last && (topic_last.is_none() || saved_low_watermark >= saved_last)
    {
        EndSource::Saved
    } else {
        // This includes a topic that has lost its newest entries. The slot is then ahead of the
        // topic, which is reported.
        EndSource::Topic
    }
}

#[cfg(test)]
mod tests {
    use super::{Continuity::*, *};
    use crate::lsn::Lsn;

    const fn at(lsn: u64, seq: u32) -> Checkpoint {
        Checkpoint::new(Lsn(lsn), seq)
    }

    /// A complete transaction of three messages.
    const fn transaction(lsn: u64, sequence_id: u64) -> EntrySummary {
        EntrySummary {
            first: at(lsn, 0),
            last: at(lsn, 2),
            ends_in_transaction: false,
            sequence_id,
            messages: 3,
        }
    }

    #[test]
    fn without_ledger_records_continuity_is_judged_from_the_entry_alone() {
        let mut middle = transaction(20, 7);
        middle.first = at(20, 1);
        for (position, entry, wanted) in [
            (at(10, 2), transaction(20, 0), Unknown),
            (at(10, 2), transaction(20, 9), Unknown),
            (at(19, u32::MAX), transaction(20, 9), Intact),
            (at(9, u32::MAX), transaction(20, 9), Lost),
            (at(9, u32::MAX), transaction(20, 0), Unknown),
            (at(10, 2), middle, Lost),
            (at(20, 0), middle, Intact),
        ] {
            let found = LedgerEnds::default().check(position, 5, &entry);
            assert_eq!(found, wanted, "{position} {entry:?}");
        }
    }

    #[test]
    fn the_end_of_the_previous_ledger_determines_continuity() {
        let mut ends = LedgerEnds::default();
        ends.record(4, transaction(10, 6));
        ends.record(4, transaction(8, 3));
        for (position, sequence_id, wanted) in [
            (at(8, 2), 9, Lost),
            (at(8, 2), 0, Lost),
            (at(10, 2), 9, Intact),
            (at(10, 2), 7, Intact),
            (at(10, 2), 12, Lost),
            (at(10, 2), 3, Lost),
            (at(10, 2), 0, Unknown),
            (at(12, 2), 12, Unknown),
        ] {
            let found = ends.check(position, 5, &transaction(20, sequence_id));
            assert_eq!(found, wanted, "{position} {sequence_id}");
        }
    }

    #[test]
    fn a_transaction_without_its_commit_is_a_loss() {
        let mut ends = LedgerEnds::default();
        let mut open = transaction(10, 0);
        open.ends_in_transaction = true;
        ends.record(4, open);
        assert_eq!(ends.check(at(10, 2), 5, &transaction(20, 0)), Lost);
    }

    #[test]
    fn records_of_a_deleted_topic_are_ignored() {
        let mut ends = LedgerEnds::default();
        ends.record(4, transaction(900, 0));
        assert_eq!(ends.check(at(0, 0), 5, &transaction(20, 0)), Unknown);
    }

    #[test]
    fn the_number_of_records_is_bounded() {
        let mut ends = LedgerEnds::default();
        (1..1_000).for_each(|ledger| ends.record(ledger, transaction(ledger, 0)));
        assert_eq!(ends.0.len(), LEDGERS_MAX);
        assert!(ends.0.contains_key(&999));
    }

    #[test]
    fn a_saved_end_is_used_unless_the_topic_contradicts_it() {
        let (old, new) = (Some(at(1, 2)), Some(at(2, 2)));
        assert_eq!(end_source(new, old, old), EndSource::Topic);
        assert_eq!(end_source(new, new, None), EndSource::Both);
        assert_eq!(end_source(None, None, None), EndSource::Both);
        assert_eq!(end_source(None, new, None), EndSource::Saved);
        assert_eq!(end_source(old, new, new), EndSource::Saved);
        assert_eq!(end_source(old, new, None), EndSource::Topic);
    }
}

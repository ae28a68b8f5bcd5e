//! Deduplication: remembers acknowledged changes, so that their redeliveries are hidden from the
//! consumer.
//!
//! Only a bounded window of the highest acknowledged checkpoints is kept. A change outside the
//! window may be delivered twice, which at-least-once delivery allows. Dumped rows are never
//! remembered, because all rows of a range share one checkpoint.
//!
//! Invariant: a change is hidden only if the consumer applied it after everything that precedes it.
//! If the stream rewinds and delivers an older change or dumped row, all later checkpoints are
//! forgotten. Those changes must be delivered again, or the consumer would keep the older row.

use std::collections::BTreeSet;

use crate::checkpoint::Checkpoint;

/// Number of acknowledged checkpoints to remember. This is several times a gateway's in-flight
/// limit and takes about 2 MiB.
pub(crate) const DEDUP_WINDOW: usize = 65_536;

#[derive(Debug)]
pub(crate) struct Acknowledged {
    /// Acknowledged checkpoints, as `(lsn, seq)`. None is later than `position`.
    acked: BTreeSet<(u64, u32)>,
    limit: usize,
    /// The consumer's current position in the change order.
    position: (u64, u32),
    /// Starts at 1 and increases each time the stream rewinds.
    round: u64,
}

impl Acknowledged {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            acked: BTreeSet::new(),
            limit,
            position: (0, 0),
            round: 1,
        }
    }

    /// Registers an incoming message. `last` is the session's previous change, if any. Returns the `round`
    /// to pass to `insert` when the message is acknowledged, and whether to hide the message.
    pub(crate) fn arrive(
        &mut self,
        checkpoint: &Checkpoint,
        last: Option<&Checkpoint>,
    ) -> (u64, bool) {
        let is_known = self.acked.contains(&key_of(checkpoint));
        if !is_known {
            let position = if checkpoint.is_dump() {
                last.map_or((0, 0), key_of)
            } else {
                key_of(checkpoint)
            };
            if position < self.position {
                self.rewind(position);
            }
            self.position = position;
        }
        (self.round, is_known)
    }

    /// Remembers an acknowledged checkpoint, unless the stream has rewound since its delivery in `round`.
    /// After a rewind, the consumer may have overwritten that change with an older one.
    pub(crate) fn insert(&mut self, checkpoint: &Checkpoint, round: u64) {
        if checkpoint.is_dump() || round != self.round {
            return;
        }
        self.acked.insert(key_of(checkpoint));
        if self.acked.len() > self.limit {
            self.acked.pop_first();
        }
    }

    /// Forgets all checkpoints, so that every following message is delivered.
    pub(crate) fn forget(&mut self) {
        self.rewind((0, 0));
    }

    fn rewind(&mut self, position: (u64, u32)) {
        self.round += 1;
        self.position = position;
        while self.acked.last().is_some_and(|last| *last > position) {
            self.acked.pop_last();
        }
    }
}

fn key_of(checkpoint: &Checkpoint) -> (u64, u32) {
    (checkpoint.lsn().get(), checkpoint.seq())
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, VecDeque};

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::lsn::Lsn;

    fn at(lsn: u64, seq: u32) -> Checkpoint {
        Checkpoint::new(Lsn::new(lsn), seq, Bytes::new())
    }

    /// Receives and acknowledges these changes in order. Returns those that were not hidden.
    fn deliver(
        acknowledged: &mut Acknowledged,
        changes: impl IntoIterator<Item = u32>,
    ) -> Vec<u32> {
        let mut delivered = Vec::new();
        for seq in changes {
            let (round, is_known) = acknowledged.arrive(&at(9, seq), None);
            acknowledged.insert(&at(9, seq), round);
            delivered.extend((!is_known).then_some(seq));
        }
        delivered
    }

    #[test]
    fn acknowledged_changes_are_hidden_until_the_stream_is_repositioned() {
        let mut acknowledged = Acknowledged::new(9);
        assert_eq!(deliver(&mut acknowledged, 1..=3), [1, 2, 3]);
        assert_eq!(deliver(&mut acknowledged, 1..=4), [4]);
        acknowledged.forget();
        assert_eq!(deliver(&mut acknowledged, 2..=4), [2, 3, 4]);
    }

    #[test]
    fn all_changes_after_one_evicted_from_the_window_are_redelivered() {
        let mut acknowledged = Acknowledged::new(2);
        deliver(&mut acknowledged, 1..=3);
        assert_eq!(acknowledged.acked.len(), 2);
        assert!(deliver(&mut acknowledged, 2..=3).is_empty());
        assert_eq!(deliver(&mut acknowledged, 1..=3), [1, 2, 3]);
    }

    #[test]
    fn dump_rows_are_never_treated_as_duplicates() {
        let mut acknowledged = Acknowledged::new(2);
        acknowledged.insert(&at(0, 1), 1);
        assert!(!acknowledged.arrive(&at(0, 1), None).1);
    }

    /// Number of simulated rows. Each change writes its number to one row. `CHANGES` is small, because a
    /// later change would overwrite a wrong value and hide the bug.
    const ROWS: usize = 2;
    const CHANGES: u32 = 6;

    #[derive(Clone, Debug)]
    enum Step {
        /// The gateway sends the next change.
        Change,
        /// The gateway sends a dumped row that reflects all changes sent so far.
        ExistingRow(usize),
        /// The consumer applies and acknowledges its next message.
        Write,
        /// The connection breaks, and this many acknowledgements never reach the gateway.
        Break(u32),
    }

    #[derive(Debug)]
    struct Model {
        acknowledged: Acknowledged,
        session: u32,
        /// The next change that the gateway sends, and the changes that it knows to be
        /// acknowledged.
        next: u32,
        done: BTreeSet<u32>,
        last: Option<Checkpoint>,
        /// Messages that the consumer has not applied yet: session, round, checkpoint, row and
        /// value.
        unapplied: VecDeque<(u32, u64, Checkpoint, usize, u32)>,
        rows: [u32; ROWS],
    }

    impl Model {
        fn arrive(&mut self, checkpoint: Checkpoint, row: usize, value: u32) {
            let (round, is_known) = self.acknowledged.arrive(&checkpoint, self.last.as_ref());
            if is_known {
                self.done.insert(value);
            } else {
                let message = (self.session, round, checkpoint, row, value);
                self.unapplied.push_back(message);
            }
        }

        fn change(&mut self) {
            while self.done.contains(&self.next) {
                self.next += 1;
            }
            if self.next <= CHANGES {
                let change = at(9, self.next);
                self.arrive(change.clone(), self.next as usize % ROWS, self.next);
                self.last = Some(change);
                self.next += 1;
            }
        }

        fn write(&mut self) {
            if let Some((session, round, checkpoint, row, value)) = self.unapplied.pop_front() {
                self.rows[row] = value;
                self.acknowledged.insert(&checkpoint, round);
                if session == self.session && !checkpoint.is_dump() {
                    self.done.insert(value);
                }
            }
        }

        fn take(&mut self, step: &Step) {
            match *step {
                Step::Change => self.change(),
                Step::Write => self.write(),
                Step::ExistingRow(row) => {
                    let newest = (1..self.next).rfind(|value| *value as usize % ROWS == row);
                    self.arrive(at(0, 1), row, newest.unwrap_or(0));
                }
                Step::Break(lost) => {
                    self.session += 1;
                    self.last = None;
                    let first = (1..).find(|change| !self.done.contains(change));
                    self.next = first.unwrap().saturating_sub(lost).max(1);
                    self.done.retain(|change| lost == 0 || *change < self.next);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn the_consumer_ends_with_the_newest_rows_after_any_redelivery(
            steps in prop::collection::vec(
                prop_oneof![
                    8 => Just(Step::Change),
                    8 => Just(Step::Write),
                    1 => (0..ROWS).prop_map(Step::ExistingRow),
                    2 => (0..CHANGES).prop_map(Step::Break),
                ],
                0..60,
            ),
        ) {
            let mut harness = Model {
                acknowledged: Acknowledged::new(4),
                session: 1,
                next: 1,
                done: BTreeSet::new(),
                last: None,
                unapplied: VecDeque::new(),
                rows: [0; ROWS],
            };
            for step in &steps {
                harness.take(step);
            }
            while harness.next <= CHANGES {
                harness.change();
            }
            while !harness.unapplied.is_empty() {
                harness.write();
            }
            prop_assert_eq!(harness.rows, [CHANGES, CHANGES - 1]);
        }
    }
}

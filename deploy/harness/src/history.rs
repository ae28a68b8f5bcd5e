//! The write history: the attempted transactions, their outcomes, and which of them a server still
//! has.
//!
//! This module does no I/O. The writer records the history and the checker reads it.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    ops::Range,
};

/// The transaction ids and keys of a lane (a writer connection) start at the lane number times this
/// value. The ranges of different lanes do not overlap and are too large to run out.
pub(crate) const IDS_PER_LANE: i64 = 1 << 40;

/// The outcome of a commit, as the client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// PostgreSQL confirmed the commit. A failover may still undo it.
    Confirmed,
    /// PostgreSQL reported that the transaction did not commit.
    Rejected,
    /// The connection was lost before the response, so the transaction may or may not have
    /// committed.
    Unknown,
}

/// A transaction of the writer. It touches each key at most once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// Unique across all writers, and increasing within a lane.
    pub id: i64,
    /// The connection that wrote the transaction. A lane commits its transactions sequentially, and
    /// no other lane touches its keys.
    pub lane: i64,
    /// Keys of inserted rows. A key is never reused, even if its transaction is undone.
    pub inserted: Range<i64>,
    /// Keys of updated rows.
    pub updated: Vec<i64>,
    /// Keys of deleted rows. These keys are never touched again, even if the delete is undone.
    pub deleted: Vec<i64>,
    pub outcome: Outcome,
}

impl Transaction {
    /// Returns the changes that a consumer must receive for this transaction.
    pub(crate) fn events(&self) -> impl Iterator<Item = Event> {
        let written = self.inserted.clone().chain(self.updated.iter().copied());
        let written = written.map(|key| Event::Written { key, by: self.id });
        let deleted = self.deleted.iter().map(|key| Event::Deleted { key: *key });
        written
            .chain(deleted)
            .chain([Event::Committed { by: self.id }])
    }
}

/// A change as a consumer sees it. Events are unique, because only one transaction can produce each
/// of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Event {
    /// A row was inserted or updated.
    Written {
        key: i64,
        /// The id of the transaction that wrote the row.
        by: i64,
    },
    /// A row was deleted.
    Deleted { key: i64 },
    /// The last row that a transaction writes, which holds the transaction's id.
    Committed {
        /// The transaction id.
        by: i64,
    },
}

impl Event {
    /// Returns the lane that produced this event.
    pub(crate) const fn lane(self) -> i64 {
        match self {
            Self::Written { by, .. } | Self::Committed { by } => by / IDS_PER_LANE,
            Self::Deleted { key } => key / IDS_PER_LANE,
        }
    }
}

/// All transactions that one writer attempted, and which of them a server has.
#[derive(Clone, Debug, Default)]
pub struct History {
    transactions: BTreeMap<i64, Transaction>,
    surviving: HashSet<i64>,
    lanes: HashSet<i64>,
}

impl History {
    /// Combines the writer's transactions with the ids of the transactions that a server has. Ids
    /// of other writers are ignored.
    pub fn new(
        transactions: impl IntoIterator<Item = Transaction>,
        surviving: impl IntoIterator<Item = i64>,
    ) -> Self {
        let transactions = transactions.into_iter();
        let transactions: BTreeMap<_, _> = transactions.map(|one| (one.id, one)).collect();
        let lanes: HashSet<i64> = transactions.values().map(|one| one.lane).collect();
        let surviving = surviving.into_iter();
        Self {
            surviving: surviving
                .filter(|id| lanes.contains(&(id / IDS_PER_LANE)))
                .collect(),
            transactions,
            lanes,
        }
    }

    /// Returns whether `lane` belongs to this writer.
    pub(crate) fn has_lane(&self, lane: i64) -> bool {
        self.lanes.contains(&lane)
    }

    /// Returns the transactions that the server has, ordered by id: by lane, then in commit order.
    pub fn surviving(&self) -> impl Iterator<Item = &Transaction> {
        let all = self.transactions.values();
        all.filter(|transaction| self.surviving.contains(&transaction.id))
    }

    /// Returns the confirmed transactions that the server does not have, because a failover or a
    /// restore undid them.
    pub fn undone(&self) -> impl Iterator<Item = &Transaction> {
        let all = self.transactions.values();
        all.filter(|transaction| {
            let is_confirmed = transaction.outcome == Outcome::Confirmed;
            is_confirmed && !self.surviving.contains(&transaction.id)
        })
    }

    /// Returns the changes of all attempted transactions that the server does not have.
    pub(crate) fn not_surviving(&self) -> HashSet<Event> {
        let all = self.transactions.values();
        let others = all.filter(|transaction| !self.surviving.contains(&transaction.id));
        others.flat_map(Transaction::events).collect()
    }

    /// Returns the expected table contents: for each key, the id of the transaction that last wrote
    /// the row.
    #[must_use]
    pub fn table(&self) -> HashMap<i64, i64> {
        let mut rows = HashMap::new();
        for event in self.surviving().flat_map(Transaction::events) {
            match event {
                Event::Written { key, by } => drop(rows.insert(key, by)),
                Event::Deleted { key } => drop(rows.remove(&key)),
                Event::Committed { .. } => (),
            }
        }
        rows
    }

    /// Describes each inconsistency in the history: a transaction that the server has although it
    /// was rejected or never written.
    #[must_use]
    pub fn contradictions(&self) -> Vec<String> {
        let of = |id: &i64| match self.transactions.get(id).map(|one| one.outcome) {
            None => Some(format!(
                "transaction {id} exists on the server but was never written"
            )),
            Some(Outcome::Rejected) => Some(format!(
                "transaction {id} was rejected but exists on the server"
            )),
            Some(Outcome::Confirmed | Outcome::Unknown) => None,
        };
        self.surviving.iter().filter_map(of).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a confirmed transaction in lane 0.
    fn transaction(id: i64, inserted: Range<i64>, updated: &[i64], deleted: &[i64]) -> Transaction {
        Transaction {
            id,
            lane: 0,
            inserted,
            updated: updated.to_vec(),
            deleted: deleted.to_vec(),
            outcome: Outcome::Confirmed,
        }
    }

    #[test]
    fn the_table_holds_the_rows_of_surviving_transactions() {
        let written = [
            transaction(1, 1..4, &[], &[]),
            transaction(2, 4..4, &[1, 2], &[3]),
            transaction(3, 4..5, &[1], &[2]),
        ];
        let all = History::new(written.clone(), [1, 2, 3]);
        assert_eq!(all.table(), HashMap::from([(1, 3), (4, 3)]));
        assert_eq!(all.undone().count(), 0);

        let without_last = History::new(written, [1, 2]);
        assert_eq!(without_last.table(), HashMap::from([(1, 2), (2, 2)]));
        let undone: Vec<i64> = without_last.undone().map(|one| one.id).collect();
        assert_eq!(undone, [3]);
    }

    #[test]
    fn a_rejected_transaction_present_on_the_server_is_a_contradiction() {
        let mut rejected = transaction(1, 1..2, &[], &[]);
        rejected.outcome = Outcome::Rejected;
        let unknown = Transaction {
            outcome: Outcome::Unknown,
            ..transaction(2, 2..3, &[], &[])
        };
        let written = [rejected, unknown];
        assert_eq!(History::new(written.clone(), [2]).contradictions().len(), 0);
        assert_eq!(History::new(written, [1, 2, 9]).contradictions().len(), 2);
    }
}

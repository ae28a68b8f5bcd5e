//! The merged changes of one key, and their acknowledgement as a group.

use std::{
    sync::{Arc, Mutex, PoisonError},
    task::Waker,
};

use super::pending::Merge;
use crate::{
    checkpoint::Checkpoint,
    error::Error,
    raw::{Operation, RawChange},
    session::Ticket,
};

/// The merged changes of one key: the latest change, and the tickets of all of them.
#[derive(Debug)]
pub(super) struct Changes {
    pub(super) newest: RawChange,
    pub(super) commit_micros: u64,
    /// In arrival order. The ticket of `newest` is not always the last one.
    pub(super) tickets: Vec<Ticket>,
    pub(super) newest_ticket: Ticket,
    /// The highest checkpoint among the changes, or `None` if they are all dumped rows.
    pub(super) last_position: Option<Checkpoint>,
    /// Whether an update changed the row's key to this key. That update's old image is then the only record
    /// that the old key is gone.
    pub(super) is_moved: bool,
}

impl Changes {
    /// Whether this change, which arrived after `other`, is also newer than `other`. False for a redelivery
    /// of an old change.
    fn is_newer_than(&self, other: &Self) -> bool {
        let own = self.newest_ticket.checkpoint();
        // Dumped rows have no comparable checkpoint, so their order in the stream decides.
        own.is_dump()
            || other.last_position.as_ref().is_none_or(|last| {
                own > last || (own == last && !other.newest_ticket.checkpoint().is_dump())
            })
    }

    /// Whether `other` is a redelivery of one of these changes.
    fn repeats(&self, other: &Self) -> bool {
        let newest = other.newest_ticket.checkpoint();
        let mut own = self.tickets.iter();
        !newest.is_dump() && own.any(|ticket| ticket.checkpoint() == newest)
    }
}

impl Merge for Changes {
    fn is_after(&self, other: &Self) -> bool {
        self.is_newer_than(other)
    }

    /// A key change can supersede a delete of its new key, and can be merged with later updates. It
    /// cannot be superseded by a later insert or delete, because a consumer that holds the row
    /// under its old key must see the key change first.
    fn can_merge(&self, later: &Self) -> bool {
        let (older, newer) = if later.is_newer_than(self) {
            (self, later)
        } else {
            (later, self)
        };
        if newer.is_moved {
            older.newest.operation() == Operation::Delete || newer.repeats(older)
        } else {
            !older.is_moved || newer.newest.operation() == Operation::Update
        }
    }

    fn merge(self, later: Self) -> Self {
        let (older, mut newer) = if later.is_newer_than(&self) {
            (self, later)
        } else {
            (later, self)
        };
        newer.newest = newer.newest.merged_over(&older.newest);
        let is_repeated = |ticket: &Ticket| {
            !ticket.checkpoint().is_dump()
                && newer
                    .tickets
                    .iter()
                    .any(|other| other.checkpoint() == ticket.checkpoint())
        };
        let (few, many) = (older.tickets, newer.tickets.len());
        // A redelivered change needs only one acknowledgement. The search for duplicates is cheap
        // only if the newer side has a single ticket.
        let mut tickets: Vec<_> = if many <= 1 {
            few.into_iter().filter(|t| !is_repeated(t)).collect()
        } else {
            few
        };
        tickets.append(&mut newer.tickets);
        Self {
            tickets,
            last_position: older.last_position.max(newer.last_position.take()),
            is_moved: older.is_moved || newer.is_moved,
            ..newer
        }
    }

    fn weight(&self) -> usize {
        self.tickets.len()
    }
}

/// A delivered group's id, and its changes if they were not acknowledged.
type Outcome = (u64, Option<Changes>);

/// Queue through which delivered groups report their outcome.
#[derive(Debug, Default)]
pub(super) struct OutcomeQueue {
    pub(super) outcomes: Vec<Outcome>,
    pub(super) waker: Option<Waker>,
}

/// A delivered set of merged changes. They are either all acknowledged or returned for redelivery.
#[derive(Debug)]
pub(crate) struct Group {
    pub(super) id: u64,
    pub(super) changes: Option<Changes>,
    pub(super) returns: Arc<Mutex<OutcomeQueue>>,
}

impl Group {
    pub(crate) async fn ack(mut self) -> Result<(), Error> {
        // Keep `changes` until the last acknowledgement is queued, so that a failure returns the
        // whole group.
        let tickets = self.changes.as_ref().map(|changes| changes.tickets.clone());
        for ticket in tickets.into_iter().flatten() {
            ticket.ack().await?;
        }
        self.changes = None;
        Ok(())
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        let outcome = (self.id, self.changes.take());
        let mut returns = self.returns.lock().unwrap_or_else(PoisonError::into_inner);
        returns.outcomes.push(outcome);
        if let Some(waker) = returns.waker.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        lsn::Lsn,
        raw::{RawRow, Span},
        session::{Session, Shared},
    };

    /// Builds an update with this `seq`, or a dumped row for `None`.
    fn update(position: Option<u32>) -> Changes {
        let row = RawRow::new(Bytes::new(), Span::default(), Span::default(), Vec::new());
        let (session, _) = Session::new(Arc::new(Shared::default()), false);
        let lsn = Lsn::new(if position.is_some() { 7 } else { 0 });
        let checkpoint = Checkpoint::new(lsn, position.unwrap_or(1), Bytes::new());
        let (ticket, _) = session.deliver(checkpoint.clone(), None, true);
        Changes {
            newest: RawChange::new(Operation::Update, row.clone(), row),
            commit_micros: 0,
            tickets: vec![ticket.clone()],
            last_position: position.map(|_| checkpoint),
            newest_ticket: ticket,
            is_moved: false,
        }
    }

    fn newest_of(arrivals: &[Option<u32>]) -> Option<u32> {
        let merged = arrivals.iter().map(|at| update(*at)).reduce(Changes::merge);
        let merged = merged.expect("something arrived");
        let newest = merged.newest_ticket.checkpoint();
        (!newest.is_dump()).then(|| newest.seq())
    }

    #[test]
    fn a_redelivered_old_change_never_replaces_a_newer_one() {
        assert_eq!(newest_of(&[Some(1), Some(2), Some(1)]), Some(2));
        assert_eq!(newest_of(&[Some(1), None, Some(1)]), None);
        assert_eq!(newest_of(&[Some(1), Some(2), None, Some(1)]), None);
    }

    #[test]
    fn dump_rows_supersede_earlier_changes_and_are_superseded_by_later_ones() {
        assert_eq!(newest_of(&[Some(1), None]), None);
        assert_eq!(newest_of(&[Some(1), None, Some(2)]), Some(2));
        assert_eq!(newest_of(&[None, None, Some(1)]), Some(1));
    }
}

//! Remembers when this node last served each subscription.
//!
//! The record is kept in memory only. In the cluster state it would cost a Raft proposal for every
//! session that ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pgcapture_engine::{delivery::subscription::LastSeen, lsn::PgTime};

use crate::{clock::now, cursors::SubscriptionId};

/// Holds one record for each subscription that exists, so `limits.subscriptions` bounds its size.
#[derive(Clone, Debug, Default)]
pub(super) struct Presence(Arc<Mutex<BTreeMap<SubscriptionId, Record>>>);

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    session_count: usize,
    sessions_without_gaps: usize,
    /// The time at which the last session ended, and whether it had set the option `Gaps`.
    ended: (PgTime, bool),
}

/// A connected session. Dropping it records the session's end.
#[derive(Debug)]
pub(super) struct Connected {
    presence: Presence,
    id: SubscriptionId,
    receives_gaps: bool,
}

impl Presence {
    pub(super) fn connect(&self, id: &SubscriptionId, receives_gaps: bool) -> Connected {
        let mut records = self.records();
        let record = records.entry(id.clone()).or_default();
        record.session_count += 1;
        record.sessions_without_gaps += usize::from(!receives_gaps);
        Connected {
            presence: self.clone(),
            id: id.clone(),
            receives_gaps,
        }
    }

    pub(super) fn last_seen(&self) -> BTreeMap<SubscriptionId, LastSeen> {
        let now = now();
        let entry = |(id, record): (&SubscriptionId, &Record)| {
            let (at, receives_gaps) = match record.session_count {
                0 => record.ended,
                _ => (now, record.sessions_without_gaps == 0),
            };
            (id.clone(), LastSeen { at, receives_gaps })
        };
        self.records().iter().map(entry).collect()
    }

    /// Forgets the subscriptions that have no session and are not in `existing`.
    pub(super) fn retain(&self, existing: &BTreeSet<SubscriptionId>) {
        self.records()
            .retain(|id, record| record.session_count > 0 || existing.contains(id));
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<SubscriptionId, Record>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        if let Some(record) = self.presence.records().get_mut(&self.id) {
            record.session_count -= 1;
            record.sessions_without_gaps -= usize::from(!self.receives_gaps);
            record.ended = (now(), self.receives_gaps);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id() -> SubscriptionId {
        SubscriptionId {
            stream: "shop".to_owned(),
            consumer: "search".to_owned(),
        }
    }

    #[test]
    fn a_consumer_receives_gaps_only_if_every_connected_session_does() {
        let presence = Presence::default();
        let receives_gaps = || presence.last_seen()[&id()].receives_gaps;
        let new = presence.connect(&id(), true);
        let old = presence.connect(&id(), false);
        assert!(!receives_gaps());
        drop(old);
        assert!(receives_gaps());
        drop(new);
        assert!(receives_gaps());
        drop(presence.connect(&id(), false));
        assert!(!receives_gaps());
    }

    #[test]
    fn a_removed_subscription_is_forgotten_after_its_last_session() {
        let presence = Presence::default();
        let session = presence.connect(&id(), true);
        presence.retain(&BTreeSet::new());
        drop(session);
        presence.retain(&BTreeSet::from([id()]));
        assert_eq!(presence.last_seen().len(), 1);
        presence.retain(&BTreeSet::new());
        assert!(presence.last_seen().is_empty());
    }
}

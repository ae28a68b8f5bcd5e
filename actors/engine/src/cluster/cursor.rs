//! The replicated table of subscription cursors (committed positions).
//!
//! Cursors are stored separately from the cluster state because they change constantly, and should
//! not wake tasks that watch sources. The minimum over a stream's cursors is its low watermark:
//! every consumer has consumed up to it, so the slot may release the WAL before it.

use std::{
    collections::{BTreeMap, btree_map},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::checkpoint::Checkpoint;
pub use crate::delivery::ledger::{ACKED_RUNS_MAX, Cursor};

/// Identifies a subscription by its stream and consumer name.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SubscriptionId {
    pub stream: String,
    /// The consumer's name. Equal to `stream` if the URI names only a stream.
    pub consumer: String,
}

/// A change to cursors. Never rejected: invalid parts are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CursorCommand {
    /// Saves cursors. A cursor is ignored if it would move back, if its stream does not exist, or
    /// if node `by` does not own the subscription. A single-node cluster needs no ownership.
    ///
    /// A node that was presumed dead may hold stale cursors in memory, even if it has since
    /// regained ownership.
    Save {
        /// The node that saves the cursors.
        by: String,
        cursors: Vec<(SubscriptionId, Cursor)>,
    },
    /// Removes a subscription. Idempotent.
    Remove(SubscriptionId),
    /// Moves cursors to any position, at an operator's request. Ignored for subscriptions that
    /// another node owns.
    Seek {
        /// The node that moves the cursors.
        by: String,
        cursors: Vec<(SubscriptionId, Cursor)>,
    },
}

/// The cursors of all subscriptions. Clones share the unchanged cursors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CursorTable {
    cursors: BTreeMap<SubscriptionId, Arc<Cursor>>,
}

impl CursorTable {
    /// Applies a command. Acknowledged runs beyond [`ACKED_RUNS_MAX`] are dropped.
    pub fn apply(&mut self, command: CursorCommand) {
        match command {
            CursorCommand::Save { cursors, .. } | CursorCommand::Seek { cursors, .. } => {
                for (id, mut cursor) in cursors {
                    cursor.acked_above.truncate(ACKED_RUNS_MAX);
                    self.cursors.insert(id, Arc::new(cursor));
                }
            }
            CursorCommand::Remove(id) => {
                self.cursors.remove(&id);
            }
        }
    }

    /// Removes all subscriptions of a stream and returns their IDs.
    pub(super) fn remove_stream(&mut self, stream: &str) -> Vec<SubscriptionId> {
        let of_stream = self.of_stream(stream).map(|(id, _)| id.clone());
        let removed: Vec<_> = of_stream.collect();
        for id in &removed {
            self.cursors.remove(id);
        }
        removed
    }

    #[must_use]
    pub fn get(&self, id: &SubscriptionId) -> Option<&Arc<Cursor>> {
        self.cursors.get(id)
    }

    /// Returns the stream's low watermark: the lowest committed position of its subscriptions.
    /// `None` if it has no subscriptions.
    #[must_use]
    pub fn low_watermark(&self, stream: &str) -> Option<Checkpoint> {
        let of_stream = self.of_stream(stream);
        of_stream.map(|(_, cursor)| cursor.low_watermark).min()
    }

    /// Returns the consumer name and cursor of each subscription of a stream.
    pub fn of_consumers<'a>(
        &'a self,
        stream: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Arc<Cursor>)> + use<'a> {
        let of_stream = self.of_stream(stream);
        of_stream.map(|(id, cursor)| (id.consumer.as_str(), cursor))
    }

    /// Returns whether saving `cursor` could lower the stream's low watermark: either it moves an
    /// existing cursor back, or it is a new cursor below all others.
    #[must_use]
    pub fn moves_back(&self, id: &SubscriptionId, cursor: &Cursor) -> bool {
        match self.cursors.get(id) {
            Some(known) => cursor.low_watermark < known.low_watermark,
            // Most new subscriptions start at the tail, so this usually stops at the first cursor.
            None => !self
                .of_stream(&id.stream)
                .any(|(_, other)| other.low_watermark <= cursor.low_watermark),
        }
    }

    fn of_stream<'a>(
        &'a self,
        stream: &'a str,
    ) -> impl Iterator<Item = (&'a SubscriptionId, &'a Arc<Cursor>)> {
        let first = SubscriptionId {
            stream: stream.to_owned(),
            consumer: String::new(),
        };
        let after = self.cursors.range(first..);
        after.take_while(move |(id, _)| id.stream == stream)
    }

    /// Iterates over all cursors, ordered by subscription ID.
    pub fn iter(&self) -> btree_map::Iter<'_, SubscriptionId, Arc<Cursor>> {
        self.cursors.iter()
    }
}

impl<'a> IntoIterator for &'a CursorTable {
    type Item = (&'a SubscriptionId, &'a Arc<Cursor>);
    type IntoIter = btree_map::Iter<'a, SubscriptionId, Arc<Cursor>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    fn id(stream: &str, consumer: &str) -> SubscriptionId {
        SubscriptionId {
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
        }
    }

    fn cursor(lsn: u64) -> Cursor {
        Cursor {
            low_watermark: Checkpoint::new(Lsn(lsn), 1),
            acked_above: Vec::new(),
        }
    }

    fn save(cursors: Vec<(SubscriptionId, Cursor)>) -> CursorCommand {
        let by = "n1".to_owned();
        CursorCommand::Save { by, cursors }
    }

    #[test]
    fn the_low_watermark_of_a_stream_is_its_slowest_subscription() {
        let mut table = CursorTable::default();
        table.apply(save(vec![
            (id("orders", "a"), cursor(9)),
            (id("orders", "b"), cursor(5)),
            (id("orders2", "a"), cursor(1)),
            (id("order", "z"), cursor(2)),
        ]));
        let low_watermark = |table: &CursorTable, stream| {
            table
                .low_watermark(stream)
                .map(|low_watermark| low_watermark.lsn)
        };
        assert_eq!(low_watermark(&table, "orders"), Some(Lsn(5)));
        assert_eq!(low_watermark(&table, "nope"), None);
        table.apply(CursorCommand::Remove(id("orders", "b")));
        table.apply(CursorCommand::Remove(id("orders", "b")));
        assert_eq!(low_watermark(&table, "orders"), Some(Lsn(9)));
    }

    #[test]
    fn acked_runs_beyond_the_limit_are_dropped() {
        let run = |lsn| (Checkpoint::new(Lsn(lsn), 1), Checkpoint::new(Lsn(lsn), 2));
        let large = Cursor {
            acked_above: (1..=5_000).map(run).collect(),
            ..cursor(0)
        };
        let mut table = CursorTable::default();
        table.apply(save(vec![(id("a", "a"), large)]));
        let stored = table.get(&id("a", "a")).unwrap();
        assert_eq!(stored.acked_above.len(), ACKED_RUNS_MAX);
    }
}

//! Recent cluster events seen by this node: elections, assignments, node failures and recoveries,
//! and failover durations.
//!
//! The history is bounded and in memory only, so a restart clears it, unlike the process log. Each
//! node keeps its own history, and `rpc::cluster` merges them by time.

mod watch;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_actors::clock;

pub use self::watch::start;

/// Maximum number of stored events. This covers hours of history in about 200 KiB.
const EVENTS_MAX: usize = 1_000;

/// This node's event history. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Events {
    history: Arc<Mutex<EventHistory>>,
}

#[derive(Debug, Default)]
struct EventHistory {
    events: VecDeque<Event>,
    /// The most recent failover of each source to this node.
    failovers: BTreeMap<String, Failover>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Microseconds since the Unix epoch.
    pub at: i64,
    pub kind: EventKind,
    /// The node or source that the event concerns.
    pub subject: String,
    /// Human-readable description.
    pub text: String,
    /// Duration, for events that have one.
    pub took: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A node became the leader.
    Elected,
    /// A source was assigned to a node.
    Assigned,
    /// A node started reading a source that another node owned before.
    TakenOver,
    NodeJoined,
    /// A node was removed from the cluster.
    NodeLeft,
    /// The leader declared a node down.
    NodeGone,
    /// A node that was declared down is sending heartbeats again.
    NodeBack,
    /// The retained WAL of a local source crossed a threshold of its budget.
    WalBudget,
    /// A warning about a local source was raised or cleared.
    Warning,
    /// The captured tables of a local source changed.
    Tables,
}

impl EventKind {
    /// Returns the stable name used in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Elected => "elected",
            Self::Assigned => "assigned",
            Self::TakenOver => "taken_over",
            Self::NodeJoined => "node_joined",
            Self::NodeLeft => "node_left",
            Self::NodeGone => "node_gone",
            Self::NodeBack => "node_back",
            Self::WalBudget => "wal_budget",
            Self::Warning => "warning",
            Self::Tables => "tables",
        }
    }
}

/// A failover of a source to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failover {
    /// Completion time, in microseconds since the Unix epoch.
    pub at: i64,
    /// The previous owner.
    pub from: String,
    /// Time from the assignment until reading started.
    pub took: Duration,
}

impl Events {
    /// Records a leader election.
    pub fn elected(&self, leader: &str, term: u64) {
        self.record(
            EventKind::Elected,
            leader,
            format!("{leader} is the leader in term {term}"),
        );
    }

    /// Records that this node, as the leader, declared `node` down.
    pub fn node_gone(&self, node: &str, why: &str) {
        tracing::warn!(node, why, "a node is down");
        self.record(EventKind::NodeGone, node, format!("{node} is down: {why}"));
    }

    /// Records that a node that was declared down is up again.
    pub fn node_back(&self, node: &str) {
        tracing::info!(node, "a node is up again");
        self.record(EventKind::NodeBack, node, format!("{node} is up again"));
    }

    /// Records any other event.
    pub fn record(&self, kind: EventKind, subject: &str, text: String) {
        self.push(kind, subject, text, None);
    }

    /// Records that this node has started reading a source that `from` owned before.
    pub fn taken_over(&self, source: &str, from: &str, took: Duration) {
        let text = format!("took over {source} from {from}");
        let at = self.push(EventKind::TakenOver, source, text, Some(took));
        let from = from.to_owned();
        let failover = Failover { at, from, took };
        self.lock().failovers.insert(source.to_owned(), failover);
    }

    /// Returns the stored events, oldest first.
    #[must_use]
    pub fn list(&self) -> Vec<Event> {
        self.lock().events.iter().cloned().collect()
    }

    /// Returns the most recent failover of `source` to this node.
    #[must_use]
    pub fn last_failover(&self, source: &str) -> Option<Failover> {
        self.lock().failovers.get(source).cloned()
    }

    fn push(&self, kind: EventKind, subject: &str, text: String, took: Option<Duration>) -> i64 {
        let mut memory = self.lock();
        // Keep timestamps monotonic even if the clock is set back.
        let last = memory.events.back().map_or(0, |event| event.at);
        let at = clock::now().unix_micros().max(last);
        if memory.events.len() >= EVENTS_MAX {
            memory.events.pop_front();
        }
        memory.events.push_back(Event {
            at,
            kind,
            subject: subject.to_owned(),
            text,
            took,
        });
        at
    }

    /// Ignores lock poisoning: the history is still readable after a panic.
    fn lock(&self) -> MutexGuard<'_, EventHistory> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_event_is_evicted_first_and_order_is_preserved() {
        let events = Events::default();
        for term in 0..=EVENTS_MAX as u64 {
            events.elected("n1", term);
        }
        let list = events.list();
        assert_eq!(list.len(), EVENTS_MAX);
        assert_eq!(list[0].text, "n1 is the leader in term 1");
        assert!(list.is_sorted_by_key(|event| event.at));
    }

    #[test]
    fn the_latest_failover_of_a_source_is_recorded() {
        let events = Events::default();
        assert_eq!(events.last_failover("shop"), None);
        for (from, millis) in [("n1", 900), ("n2", 400)] {
            events.taken_over("shop", from, Duration::from_millis(millis));
        }
        let last = events.last_failover("shop").unwrap();
        assert_eq!((last.from.as_str(), last.took.as_millis()), ("n2", 400));
        assert_eq!(events.list().len(), 2);
        assert_eq!(events.last_failover("other"), None);
    }
}

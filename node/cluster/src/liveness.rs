//! Node liveness: every node sends heartbeats (node reports) to the Raft leader, which tracks them
//! in a liveness table.
//!
//! The table is soft state. It starts empty whenever a node becomes leader, and it is never
//! replicated. The engine (`cluster::liveness`) makes the decisions based on it.

pub mod probe;

mod confirmations;

pub mod readers;

mod reporter;

pub mod service;

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_engine::cluster::{
    State,
    liveness::{HEARTBEAT_TIMEOUT, Liveness, NodeReport},
};
use tokio::{sync::watch, time::Instant};

pub use self::{
    confirmations::Confirmations,
    reporter::{LeaseStatus, ReportSource, Reporter},
};

/// The latest heartbeats of all nodes, kept only while this node is the leader. Cheap to clone.
#[derive(Clone)]
pub struct LivenessTable {
    began: Instant,
    node_timeout: Duration,
    open: Arc<Mutex<Option<Liveness>>>,
    changes: watch::Sender<u64>,
}

impl fmt::Debug for LivenessTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_open = self.lock().is_some();
        f.debug_struct("LivenessTable")
            .field("is_open", &is_open)
            .finish()
    }
}

impl Default for LivenessTable {
    fn default() -> Self {
        Self::new(HEARTBEAT_TIMEOUT)
    }
}

impl LivenessTable {
    /// Creates a closed table that declares a node down after `node_timeout` without a heartbeat.
    #[must_use]
    pub fn new(node_timeout: Duration) -> Self {
        Self {
            began: Instant::now(),
            node_timeout,
            open: Arc::default(),
            changes: watch::Sender::default(),
        }
    }

    /// Starts an empty table when this node becomes the leader.
    pub fn open(&self) {
        *self.lock() = Some(Liveness::with_timeout(self.now(), self.node_timeout));
        self.notify();
    }

    /// Discards the table when this node is no longer the leader. Idempotent.
    pub fn close(&self) {
        if self.lock().take().is_some() {
            self.notify();
        }
    }

    /// Records a heartbeat. Returns `false` if this node is not the leader.
    pub fn record(&self, node: &str, report: NodeReport) -> bool {
        let now = self.now();
        let mut open = self.lock();
        let Some(liveness) = open.as_mut() else {
            return false;
        };
        if liveness.record_heartbeat(node, report, now) {
            drop(open);
            self.notify();
        }
        true
    }

    /// Marks a node's process as proven to be down.
    pub fn mark_down(&self, node: &str) {
        if let Some(liveness) = self.lock().as_mut() {
            liveness.mark_gone(node);
        }
        self.notify();
    }

    /// Calls `read` with the table and the current time on the table's clock. Returns `None` if
    /// this node is not the leader.
    pub fn read<T>(&self, read: impl FnOnce(&Liveness, Duration) -> T) -> Option<T> {
        let now = self.now();
        self.lock().as_ref().map(|liveness| read(liveness, now))
    }

    /// Returns whether `node` is stranded: no other node could take over what it owns. Returns
    /// `false` if this node is not the leader.
    #[must_use]
    pub fn is_stranded(&self, state: &State, node: &str) -> bool {
        self.read(|liveness, now| liveness.has_no_successor(state, node, now))
            .unwrap_or(false)
    }

    /// Watches a counter that is incremented on every potentially relevant change to the table.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Converts a time on the table's clock to an `Instant`.
    #[must_use]
    pub fn instant_at(&self, at: Duration) -> Instant {
        self.began + at
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn notify(&self) {
        self.changes.send_modify(|number| *number += 1);
    }

    /// Ignores lock poisoning, because the table is still readable after a panic.
    fn lock(&self) -> MutexGuard<'_, Option<Liveness>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
pub(crate) mod tests;

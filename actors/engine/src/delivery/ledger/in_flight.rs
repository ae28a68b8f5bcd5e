//! Per-session limits and in-flight state.

use std::{collections::BTreeMap, time::Duration};

use crate::checkpoint::Checkpoint;

/// Identifies a session within one run of a subscription. Each join gets a higher number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u32);

/// A session's limits on unacknowledged messages.
#[derive(Clone, Copy, Debug)]
pub struct SessionLimits {
    /// Maximum number of unacknowledged messages.
    pub unacked_max: usize,
    /// A message that is not acknowledged within this time is redelivered.
    pub ack_timeout: Option<Duration>,
    /// The session has its subscription to itself, and gets no change twice. Unacknowledged changes
    /// then need not stay in memory, because the next session reads them from the change log.
    pub is_exclusive: bool,
}

/// A session's remaining capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Capacity {
    pub messages: usize,
    /// Payload bytes. The last message may exceed this limit, so that a row of any size can be
    /// delivered.
    pub bytes: usize,
}

impl Capacity {
    /// Returns whether no capacity is left.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.messages == 0 || self.bytes == 0
    }
}

/// The in-flight state of one session.
#[derive(Debug)]
pub(super) struct InFlightState {
    pub(super) limits: SessionLimits,
    pub(super) unacked: usize,
    pub(super) bytes: usize,
    /// For each in-flight batch, the number of entries that the session holds and their delivery
    /// time.
    pub(super) held: BTreeMap<Checkpoint, Held>,
    /// Index of the slot that is expected to be acknowledged next.
    pub(super) hint: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    pub(super) count: usize,
    pub(super) since: Duration,
}

impl InFlightState {
    pub(super) fn hold(&mut self, key: Checkpoint, count: usize, bytes: usize, now: Duration) {
        self.unacked += count;
        self.bytes += bytes;
        let held = self.held.entry(key).or_insert(Held {
            count: 0,
            since: now,
        });
        held.count += count;
        held.since = now;
    }

    pub(super) fn release(&mut self, key: Checkpoint, count: usize, bytes: usize) {
        self.unacked -= count;
        self.bytes -= bytes;
        if let Some(held) = self.held.get_mut(&key) {
            held.count -= count;
            if held.count == 0 {
                self.held.remove(&key);
            }
        }
    }
}

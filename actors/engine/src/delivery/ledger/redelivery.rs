//! Redelivery of messages that were requeued, timed out, or held by a session that ended.

use std::{sync::Arc, time::Duration};

use super::{
    Capacity, Ledger, SessionId, Span, UnknownCheckpoint, find_open,
    in_flight_batch::{BatchBody, Owner, Slot},
};
use crate::checkpoint::Checkpoint;

/// Delay before the first redelivery of a requeued message. The delay doubles with each requeue.
pub const REQUEUE_DELAY_MIN: Duration = Duration::from_millis(100);

/// Maximum redelivery delay, so that a consumer that recovers is served within 30 seconds.
pub const REQUEUE_DELAY_MAX: Duration = Duration::from_secs(30);

impl Ledger {
    /// Removes a session and queues its unacknowledged messages for immediate redelivery. Returns
    /// their number. A second call has no effect.
    pub fn release(&mut self, session: SessionId, now: Duration) -> u64 {
        let Some(in_flight) = self.sessions.remove(&session) else {
            return 0;
        };
        let mut released = 0;
        for key in in_flight.held.keys() {
            released += self.queue_held(*key, session, Checkpoint::default(), now);
        }
        released
    }

    /// Assigns the messages that are due for redelivery to the session, as many as fit in `room`.
    pub fn take_requeued(
        &mut self,
        session: SessionId,
        room: Capacity,
        now: Duration,
    ) -> Vec<(Arc<BatchBody>, Slot)> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while taken.len() < room.messages && bytes < room.bytes {
            if self.next_due().is_none_or(|due| due > now) {
                break;
            }
            let Some((_, checkpoint)) = self.requeued.pop_first() else {
                break;
            };
            let Some((key, in_flight, index)) = find_open(&mut self.spans, checkpoint, 0) else {
                continue;
            };
            let (Some(mark), Some(slot)) = (
                in_flight.states.get_mut(index),
                in_flight.body.slots.get(index),
            ) else {
                continue;
            };
            // A late acknowledgement arrived while the message was queued.
            if mark.owner != Owner::Queued {
                continue;
            }
            mark.owner = Owner::Session(session);
            let length = slot.length as usize;
            bytes += length;
            taken.push((Arc::clone(&in_flight.body), *slot));
            if let Some(holdings) = self.sessions.get_mut(&session) {
                holdings.hold(key, 1, length, now);
            }
        }
        taken
    }

    /// Returns the time at which the next redelivery is due.
    #[must_use]
    pub fn next_due(&self) -> Option<Duration> {
        let (due, _) = self.requeued.first()?;
        Some(if self.is_ordered {
            self.ordered_pause_until
        } else {
            *due
        })
    }

    /// In ordered mode, returns the first message queued for redelivery.
    #[must_use]
    pub fn rewound_to(&self) -> Option<Checkpoint> {
        let first = self.is_ordered.then(|| self.requeued.first())?;
        first.map(|(_, checkpoint)| *checkpoint)
    }

    /// Returns whether new entries must wait for pending redeliveries to preserve order.
    #[must_use]
    pub fn is_rewinding(&self) -> bool {
        self.is_ordered && !self.requeued.is_empty()
    }

    /// Queues the session's messages that have exceeded its acknowledgement timeout. Returns their
    /// number.
    pub fn expire(&mut self, session: SessionId, now: Duration) -> u64 {
        let Some(in_flight) = self.sessions.get(&session) else {
            return 0;
        };
        let Some(timeout) = in_flight.limits.ack_timeout else {
            return 0;
        };
        let overdue = in_flight
            .held
            .iter()
            .filter(|(_, held)| held.since + timeout <= now)
            .map(|(key, _)| *key);
        let keys: Vec<Checkpoint> = if self.is_ordered {
            // In ordered mode, all messages after the first overdue one are redelivered too.
            let first = overdue.min();
            let all = in_flight.held.keys().copied();
            all.filter(|key| first.is_some_and(|first| *key >= first))
                .collect()
        } else {
            overdue.collect()
        };
        keys.into_iter()
            .map(|key| self.queue_held(key, session, Checkpoint::default(), now))
            .sum()
    }

    /// Queues one message for redelivery. In ordered mode, also queues the messages that the
    /// session received after it.
    pub(super) fn requeue(
        &mut self,
        session: SessionId,
        checkpoint: Checkpoint,
        now: Duration,
    ) -> Result<u64, UnknownCheckpoint> {
        let Some((key, in_flight, index)) = find_open(&mut self.spans, checkpoint, 0) else {
            return if self.is_acked(checkpoint) {
                Ok(0)
            } else {
                Err(UnknownCheckpoint(checkpoint))
            };
        };
        let Some(mark) = in_flight.states.get_mut(index) else {
            return Ok(0);
        };
        if mark.owner != Owner::Session(session) {
            return Ok(0);
        }
        let delay = requeue_delay(mark.requeue_count);
        mark.requeue_count = mark.requeue_count.saturating_add(1);
        if !self.is_ordered {
            return Ok(self.queue_slot(key, index, now + delay));
        }
        // In ordered mode, all later messages are redelivered after this one.
        self.ordered_pause_until = self.ordered_pause_until.max(now + delay);
        let keys: Vec<Checkpoint> = self
            .sessions
            .get(&session)
            .map(|holdings| holdings.held.range(key..).map(|(key, _)| *key).collect())
            .unwrap_or_default();
        Ok(keys
            .into_iter()
            .map(|key| self.queue_held(key, session, checkpoint, now))
            .sum())
    }

    /// Queues the entries that the session holds in the batch at `key`, starting at `from`.
    fn queue_held(
        &mut self,
        key: Checkpoint,
        session: SessionId,
        from: Checkpoint,
        due: Duration,
    ) -> u64 {
        self.held_slots(key, session, |checkpoint| checkpoint >= from)
            .into_iter()
            .map(|index| self.queue_slot(key, index, due))
            .sum()
    }

    /// Moves a slot from its session to the redelivery queue.
    fn queue_slot(&mut self, key: Checkpoint, index: usize, due: Duration) -> u64 {
        let Some(Span::Open(in_flight)) = self.spans.get_mut(&key) else {
            return 0;
        };
        let (Some(mark), Some(slot)) = (
            in_flight.states.get_mut(index),
            in_flight.body.slots.get(index),
        ) else {
            return 0;
        };
        let Owner::Session(owner) = std::mem::replace(&mut mark.owner, Owner::Queued) else {
            debug_assert!(false, "only a message held by a session can be requeued");
            return 0;
        };
        if let Some(holdings) = self.sessions.get_mut(&owner) {
            holdings.release(key, 1, slot.length as usize);
        }
        let due = if self.is_ordered { Duration::ZERO } else { due };
        self.requeued.insert((due, slot.checkpoint));
        1
    }
}

fn requeue_delay(requeue_count: u8) -> Duration {
    let factor = 1_u32
        .checked_shl(u32::from(requeue_count))
        .unwrap_or(u32::MAX);
    REQUEUE_DELAY_MIN
        .saturating_mul(factor)
        .min(REQUEUE_DELAY_MAX)
}

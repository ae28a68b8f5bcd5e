//! Acknowledgement tracking for one subscription: which session holds each message, and the
//! committed position.
//!
//! The ledger holds the in-flight batches, the redelivery queue and the state of each connected
//! session. An in-flight batch was read from the change log and is not fully acknowledged. The
//! ledger does no I/O and has no clock. Callers pass the time as a duration since any fixed
//! instant.
//!
//! # Invariants
//!
//! - Every admitted entry is acknowledged, held by a session or queued for redelivery.
//! - An entry is redelivered only if it was requeued, timed out, or its session ended.
//! - The low watermark never decreases and never passes an unacknowledged entry.
//! - The sessions' limits bound memory use. Fully acknowledged batches hold no payload, and
//!   adjacent ones are merged.

mod acks;
mod cursor;
mod in_flight;
mod in_flight_batch;
mod redelivery;
mod taken_over;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

pub use self::{
    acks::{ALL_ROWS, Ack, AckKind, Applied},
    cursor::{ACKED_RUNS_MAX, Cursor, after, before},
    in_flight::{Capacity, SessionId, SessionLimits},
    in_flight_batch::{BatchBody, Slot},
    redelivery::{REQUEUE_DELAY_MAX, REQUEUE_DELAY_MIN},
    taken_over::CursorImport,
};
use self::{
    cursor::Collector,
    in_flight::InFlightState,
    in_flight_batch::{InFlightBatch, Owner},
};
use crate::{checkpoint::Checkpoint, lsn::PgTime};

/// Acknowledged bytes that in-flight batches may retain before they are compacted.
const SLACK_BYTES: usize = 4 << 20;

/// The acknowledgement state of one subscription.
#[derive(Debug)]
pub struct Ledger {
    is_ordered: bool,
    /// All entries up to here are acknowledged. The exact low watermark may be later, inside the
    /// first in-flight batch.
    low_watermark: Checkpoint,
    /// Commit time of the newest transaction at the low watermark, or zero if unknown.
    low_watermark_time: PgTime,
    /// The last entry read from the change log.
    admitted: Checkpoint,
    /// Contiguous spans that cover the range from `low_watermark` to `admitted`, keyed by first checkpoint.
    spans: BTreeMap<Checkpoint, Span>,
    /// The redelivery queue, ordered by due time.
    requeued: BTreeSet<(Duration, Checkpoint)>,
    /// In ordered mode, no message is redelivered before this time.
    ordered_pause_until: Duration,
    sessions: BTreeMap<SessionId, InFlightState>,
    /// Ranges above the low watermark that were acknowledged before the ledger was restored.
    restored: Vec<(Checkpoint, Checkpoint)>,
    open_count: usize,
    open_bytes: usize,
    retained_bytes: usize,
    shrink_above: usize,
}

/// A range of the change log that is handed to a session.
#[derive(Clone, Debug)]
pub struct Part {
    /// First checkpoint of the range, including filtered entries.
    pub first: Checkpoint,
    /// Last checkpoint of the range.
    pub last: Checkpoint,
    /// Commit time of the newest transaction in the range.
    pub commit_time: PgTime,
    /// The entries to deliver.
    pub body: Arc<BatchBody>,
    /// Whether entries were omitted because they were acknowledged before the ledger was restored.
    pub has_restored: bool,
}

/// A consumer acknowledged a message that was never delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("checkpoint {0} was not delivered on this subscription")]
pub struct UnknownCheckpoint(pub Checkpoint);

#[derive(Debug)]
enum Span {
    Open(InFlightBatch),
    Done {
        last: Checkpoint,
        commit_time: PgTime,
    },
}

impl Ledger {
    /// Creates a ledger that resumes from a saved cursor.
    #[must_use]
    pub fn restore(cursor: Cursor, is_ordered: bool) -> Self {
        Self {
            is_ordered,
            low_watermark: cursor.low_watermark,
            low_watermark_time: PgTime(0),
            admitted: cursor.low_watermark,
            spans: BTreeMap::new(),
            requeued: BTreeSet::new(),
            ordered_pause_until: Duration::ZERO,
            sessions: BTreeMap::new(),
            restored: cursor.acked_above,
            open_count: 0,
            open_bytes: 0,
            retained_bytes: 0,
            shrink_above: SLACK_BYTES,
        }
    }

    /// Returns the exact cursor, with at most the first `runs_max` acknowledged ranges above the
    /// low watermark.
    #[must_use]
    pub fn cursor(&self, runs_max: usize) -> Cursor {
        let mut collector = Collector::default();
        for span in self.spans.values() {
            match span {
                Span::Done { .. } => collector.has_done = true,
                // All entries are unacknowledged, so no acknowledged range begins or ends inside the batch.
                Span::Open(in_flight) if in_flight.is_wholly_open() => {
                    let slots = &in_flight.body.slots;
                    for slot in slots.first().into_iter().chain(slots.last()) {
                        collector.open(slot.checkpoint, runs_max);
                    }
                }
                Span::Open(in_flight) => {
                    for (mark, slot) in in_flight.states.iter().zip(&in_flight.body.slots) {
                        // Compaction may have removed acknowledged entries before any remaining
                        // slot.
                        collector.has_done |= in_flight.is_compacted || mark.owner == Owner::Done;
                        if mark.owner != Owner::Done {
                            collector.open(slot.checkpoint, runs_max);
                        }
                    }
                    collector.has_done |= in_flight.is_compacted;
                }
            }
        }
        let Collector {
            first_open,
            last_open,
            has_done,
            mut runs,
        } = collector;
        let low_watermark = first_open.map_or(self.admitted, before);
        if let Some(open) = last_open
            && has_done
            && open < self.admitted
        {
            runs.push((after(open), self.admitted));
        }
        let ahead = self
            .restored
            .iter()
            .filter(|(_, last)| *last > self.admitted);
        runs.extend(ahead.map(|(first, last)| ((*first).max(after(self.admitted)), *last)));
        runs.truncate(runs_max);
        Cursor {
            low_watermark: low_watermark.max(self.low_watermark),
            acked_above: runs,
        }
    }

    /// Returns the low watermark of [`Self::cursor`], without visiting every unacknowledged message.
    #[must_use]
    pub fn exact_low_watermark(&self) -> Checkpoint {
        let last_acked = self.first_open().map_or(self.admitted, before);
        last_acked.max(self.low_watermark)
    }

    /// Registers a session.
    pub fn join(&mut self, session: SessionId, limits: SessionLimits) {
        let in_flight = InFlightState {
            limits,
            unacked: 0,
            bytes: 0,
            held: BTreeMap::new(),
            hint: 0,
        };
        self.sessions.insert(session, in_flight);
    }

    /// Returns whether the session may receive messages. In shared mode every session may. In
    /// ordered mode only the oldest session may.
    #[must_use]
    pub fn is_active(&self, session: SessionId) -> bool {
        !self.is_ordered || self.sessions.keys().next() == Some(&session)
    }

    /// Returns the session's remaining capacity. `bytes_max` is the session's share of the node's
    /// memory.
    #[must_use]
    pub fn capacity(&self, session: SessionId, bytes_max: usize) -> Capacity {
        self.sessions.get(&session).map_or(
            Capacity {
                messages: 0,
                bytes: 0,
            },
            |in_flight| Capacity {
                messages: in_flight
                    .limits
                    .unacked_max
                    .saturating_sub(in_flight.unacked),
                bytes: bytes_max.saturating_sub(in_flight.bytes),
            },
        )
    }

    /// Records that the next part of the change log was handed to a session. Parts must arrive in
    /// log order.
    pub fn admit(&mut self, session: SessionId, part: Part, now: Duration) {
        debug_assert!(
            part.first > self.admitted,
            "the change log must be read in order"
        );
        self.admitted = part.last;
        self.restored.retain(|(_, last)| *last > part.last);
        let key = part.first;
        if part.body.slots.is_empty() {
            let done = Span::Done {
                last: part.last,
                commit_time: part.commit_time,
            };
            self.spans.insert(key, done);
            self.merge_done_span(key);
            return;
        }
        let mut in_flight =
            InFlightBatch::new(part.body, part.last, part.commit_time, session, now);
        in_flight.is_compacted = part.has_restored;
        self.open_count += in_flight.open_count;
        self.open_bytes += in_flight.open_bytes;
        self.retained_bytes += in_flight.body.bytes.len();
        if let Some(holdings) = self.sessions.get_mut(&session) {
            holdings.hold(key, in_flight.open_count, in_flight.open_bytes, now);
        } else {
            debug_assert!(false, "a session must join before it receives messages");
        }
        self.spans.insert(key, Span::Open(in_flight));
        self.shrink_if_needed();
    }

    /// Returns the number of unacknowledged messages.
    #[must_use]
    pub const fn open_count(&self) -> usize {
        self.open_count
    }

    /// Returns the number of messages that the session has neither acknowledged nor requeued.
    #[must_use]
    pub fn unacked(&self, session: SessionId) -> usize {
        self.sessions
            .get(&session)
            .map_or(0, |in_flight| in_flight.unacked)
    }

    /// Returns the payload bytes held in memory until they are acknowledged.
    #[must_use]
    pub const fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Returns the commit time of the newest fully acknowledged transaction, or zero if unknown.
    #[must_use]
    pub const fn low_watermark_time(&self) -> PgTime {
        self.low_watermark_time
    }

    /// Returns the checkpoint of the first unacknowledged message.
    #[must_use]
    pub fn first_open(&self) -> Option<Checkpoint> {
        self.first_open_length().map(|(checkpoint, _)| checkpoint)
    }

    /// Returns the checkpoint and the payload length of the first unacknowledged message.
    #[must_use]
    pub fn first_open_length(&self) -> Option<(Checkpoint, usize)> {
        let (_, slot) = self.first_open_slot()?;
        Some((slot.checkpoint, slot.length as usize))
    }

    /// Returns the commit time of the first unacknowledged message, and when it was first delivered.
    #[must_use]
    pub fn first_open_times(&self) -> Option<(PgTime, Duration)> {
        let (in_flight, slot) = self.first_open_slot()?;
        let commit_time = match slot.commit_time {
            PgTime(0) => in_flight.commit_time,
            known => known,
        };
        Some((commit_time, in_flight.admitted_at))
    }

    fn first_open_slot(&self) -> Option<(&InFlightBatch, &Slot)> {
        // Leading `Done` spans are merged into the low watermark, so the first span is open.
        let Some(Span::Open(in_flight)) = self.spans.values().next() else {
            return None;
        };
        let mut pairs = in_flight.states.iter().zip(&in_flight.body.slots);
        let (_, slot) = pairs.find(|(mark, _)| mark.owner != Owner::Done)?;
        Some((in_flight, slot))
    }

    /// Returns the last entry read from the change log.
    #[must_use]
    pub const fn admitted(&self) -> Checkpoint {
        self.admitted
    }

    /// Returns whether the checkpoint is in a fully acknowledged range.
    fn is_acked(&self, checkpoint: Checkpoint) -> bool {
        if checkpoint > self.admitted {
            return false;
        }
        match self.spans.range(..=checkpoint).next_back() {
            // An entry that compaction removed was already acknowledged.
            Some((_, Span::Open(in_flight))) => {
                checkpoint > in_flight.last || in_flight.is_compacted
            }
            Some((_, Span::Done { .. })) | None => true,
        }
    }

    /// Returns the indexes of the selected slots that the session holds in the batch at `key`.
    fn held_slots(
        &self,
        key: Checkpoint,
        session: SessionId,
        is_selected: impl Fn(Checkpoint) -> bool,
    ) -> Vec<usize> {
        let Some(Span::Open(in_flight)) = self.spans.get(&key) else {
            return Vec::new();
        };
        let pairs = in_flight
            .states
            .iter()
            .zip(&in_flight.body.slots)
            .enumerate();
        pairs
            .filter(|(_, (mark, slot))| {
                mark.owner == Owner::Session(session) && is_selected(slot.checkpoint)
            })
            .map(|(index, _)| index)
            .collect()
    }

    /// Marks a slot as acknowledged. Returns `false` if it already was.
    #[inline]
    fn finish_slot(&mut self, key: Checkpoint, index: usize) -> bool {
        let Some(Span::Open(in_flight)) = self.spans.get_mut(&key) else {
            return false;
        };
        let Some((owner, length)) = in_flight.finish(index) else {
            return false;
        };
        self.open_count -= 1;
        self.open_bytes -= length;
        if let Owner::Session(owner) = owner
            && let Some(holdings) = self.sessions.get_mut(&owner)
        {
            holdings.release(key, 1, length);
        }
        if in_flight.open_count == 0 {
            self.close_span(key);
        }
        true
    }

    /// Acknowledges the batch at `key` in one step, if it ends at or before `end` and the session holds
    /// all of its open slots. Returns their number.
    fn finish_batch(
        &mut self,
        key: Checkpoint,
        session: SessionId,
        end: Checkpoint,
    ) -> Option<usize> {
        let Span::Open(in_flight) = self.spans.get(&key)? else {
            return None;
        };
        let (count, bytes) = (in_flight.open_count, in_flight.open_bytes);
        let holdings = self.sessions.get_mut(&session)?;
        if in_flight.body.slots.last()?.checkpoint > end || holdings.held.get(&key)?.count < count {
            return None;
        }
        holdings.release(key, count, bytes);
        self.open_count -= count;
        self.open_bytes -= bytes;
        self.close_span(key);
        Some(count)
    }

    /// Replaces a fully acknowledged batch with a `Done` span.
    fn close_span(&mut self, key: Checkpoint) {
        if let Some(Span::Open(in_flight)) = self.spans.get(&key) {
            self.retained_bytes -= in_flight.body.bytes.len();
            let done = Span::Done {
                last: in_flight.last,
                commit_time: in_flight.commit_time,
            };
            self.spans.insert(key, done);
            self.merge_done_span(key);
        }
    }

    /// Merges a `Done` span with adjacent `Done` spans. A leading span advances the low watermark
    /// instead.
    fn merge_done_span(&mut self, key: Checkpoint) {
        let Some(Span::Done {
            mut last,
            mut commit_time,
        }) = self.spans.remove(&key)
        else {
            debug_assert!(false, "only a Done span can be merged");
            return;
        };
        let next = self.spans.range(key..).next();
        if let Some((
            &next_key,
            Span::Done {
                last: end,
                commit_time: time,
            },
        )) = next
        {
            (last, commit_time) = (*end, *time);
            self.spans.remove(&next_key);
        }
        match self.spans.range_mut(..key).next_back() {
            None => {
                self.low_watermark = last;
                self.low_watermark_time = self.low_watermark_time.max(commit_time);
            }
            Some((
                _,
                Span::Done {
                    last: end,
                    commit_time: time,
                },
            )) => (*end, *time) = (last, commit_time),
            Some((_, Span::Open(_))) => {
                self.spans.insert(key, Span::Done { last, commit_time });
            }
        }
    }

    /// Compacts the in-flight batches once they retain far more bytes than are unacknowledged. The
    /// next threshold scales with the remaining bytes, which amortizes the cost.
    fn shrink_if_needed(&mut self) {
        if self.retained_bytes <= self.shrink_above {
            return;
        }
        let mut retained = 0;
        for span in self.spans.values_mut() {
            if let Span::Open(in_flight) = span {
                in_flight.shrink();
                retained += in_flight.body.bytes.len();
            }
        }
        self.retained_bytes = retained;
        self.shrink_above = 2 * retained + SLACK_BYTES;
    }
}

#[inline]
fn find_open(
    spans: &mut BTreeMap<Checkpoint, Span>,
    checkpoint: Checkpoint,
    hint: usize,
) -> Option<(Checkpoint, &mut InFlightBatch, usize)> {
    let (key, span) = spans.range_mut(..=checkpoint).next_back()?;
    match span {
        Span::Open(in_flight) if checkpoint <= in_flight.last => {
            let index = in_flight.find(checkpoint, hint)?;
            Some((*key, in_flight, index))
        }
        Span::Open(_) | Span::Done { .. } => None,
    }
}

#[cfg(test)]
mod tests;

//! In-flight batches: parts of the change log that were handed to sessions and are not fully
//! acknowledged.
//!
//! The immutable payloads are shared with the session that encodes them. The per-entry delivery
//! state belongs to the ledger. A batch is compacted once most of it is acknowledged, so that its
//! memory stays proportional to its unacknowledged entries.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};

use super::in_flight::SessionId;
use crate::{checkpoint::Checkpoint, lsn::PgTime};

/// A batch is compacted when less than 1/N of its bytes are unacknowledged. Each compaction shrinks
/// the batch to a quarter or less, so all compactions together copy less than the original size.
const COMPACT_BELOW_ONE_IN: usize = 4;

/// Smaller batches are not worth compacting.
const COMPACT_BYTES_MIN: usize = 16 * 1024;

/// One deliverable entry and the location of its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot {
    pub checkpoint: Checkpoint,
    /// Commit time of the entry's transaction, or zero if unknown.
    pub commit_time: PgTime,
    /// Byte offset of the payload in the batch's buffer.
    pub offset: u32,
    /// Payload length in bytes.
    pub length: u32,
}

/// The payloads of an in-flight batch.
#[derive(Clone, Debug)]
pub struct BatchBody {
    /// The buffer that holds all payloads.
    pub bytes: Bytes,
    /// Deliverable entries in checkpoint order.
    pub slots: Vec<Slot>,
}

impl BatchBody {
    /// Returns the encoded `pgcapture.Message` of a slot, or an empty slice if the slot is outside
    /// this buffer.
    #[must_use]
    #[inline]
    pub fn payload(&self, slot: &Slot) -> &[u8] {
        let start = slot.offset as usize;
        self.bytes
            .get(start..start + slot.length as usize)
            .unwrap_or_default()
    }

    /// Removes the slots after `end`.
    #[must_use]
    pub fn truncated(mut self, end: Checkpoint) -> Self {
        self.slots.retain(|slot| slot.checkpoint <= end);
        self
    }

    /// Returns the slots alone, which are enough to track acknowledgements.
    #[must_use]
    pub fn without_payloads(&self) -> Self {
        Self {
            bytes: Bytes::new(),
            slots: self.slots.clone(),
        }
    }

    /// Copies the slots whose index satisfies `is_retained` into a new buffer.
    #[must_use]
    pub fn compact(&self, is_retained: impl Fn(usize) -> bool) -> Self {
        let retained = || {
            let all = self.slots.iter().enumerate();
            all.filter(|(index, _)| is_retained(*index))
                .map(|(_, slot)| slot)
        };
        let mut bytes = BytesMut::with_capacity(retained().map(|slot| slot.length as usize).sum());
        let mut slots = Vec::with_capacity(retained().count());
        for slot in retained() {
            slots.push(Slot {
                offset: u32::try_from(bytes.len())
                    .expect("a compacted batch is no larger than the original"),
                ..*slot
            });
            bytes.extend_from_slice(self.payload(slot));
        }
        Self {
            bytes: bytes.freeze(),
            slots,
        }
    }
}

/// The current holder of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// No session holds the entry. It is queued for redelivery.
    Queued,
    /// This session received the entry and has not acknowledged it.
    Session(SessionId),
    /// Acknowledged.
    Done,
}

/// The delivery state of one entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryState {
    pub(super) owner: Owner,
    /// The number of times that a consumer requeued the entry.
    pub(super) requeue_count: u8,
}

/// A batch with unacknowledged entries.
#[derive(Debug)]
pub(super) struct InFlightBatch {
    pub(super) body: Arc<BatchBody>,
    pub(super) states: Vec<EntryState>,
    /// Last checkpoint that the batch covers, including filtered entries.
    pub(super) last: Checkpoint,
    /// Commit time of the newest transaction in the batch.
    pub(super) commit_time: PgTime,
    /// When the batch was first handed to a session.
    pub(super) admitted_at: Duration,
    /// Number of unacknowledged entries.
    pub(super) open_count: usize,
    /// Payload bytes of the unacknowledged entries.
    pub(super) open_bytes: usize,
    /// Whether acknowledged entries were removed from `body`.
    pub(super) is_compacted: bool,
}

impl InFlightBatch {
    pub(super) fn new(
        body: Arc<BatchBody>,
        last: Checkpoint,
        commit_time: PgTime,
        session: SessionId,
        admitted_at: Duration,
    ) -> Self {
        let open_bytes = body.slots.iter().map(|slot| slot.length as usize).sum();
        let mark = EntryState {
            owner: Owner::Session(session),
            requeue_count: 0,
        };
        Self {
            states: vec![mark; body.slots.len()],
            open_count: body.slots.len(),
            open_bytes,
            admitted_at,
            body,
            last,
            commit_time,
            is_compacted: false,
        }
    }

    pub(super) const fn is_wholly_open(&self) -> bool {
        !self.is_compacted && self.open_count == self.states.len()
    }

    /// Finds the slot of `checkpoint`. Tries `hint` first, because consumers mostly acknowledge in
    /// order.
    #[inline]
    pub(super) fn find(&self, checkpoint: Checkpoint, hint: usize) -> Option<usize> {
        let slots = &self.body.slots;
        if slots
            .get(hint)
            .is_some_and(|slot| slot.checkpoint == checkpoint)
        {
            return Some(hint);
        }
        slots
            .binary_search_by_key(&checkpoint, |slot| slot.checkpoint)
            .ok()
    }

    /// Marks an entry as acknowledged. Returns its previous holder and payload length, or `None` if
    /// it was already acknowledged.
    #[inline]
    pub(super) fn finish(&mut self, index: usize) -> Option<(Owner, usize)> {
        let mark = self.states.get_mut(index)?;
        let before = std::mem::replace(&mut mark.owner, Owner::Done);
        if before == Owner::Done {
            return None;
        }
        let length = self.body.slots.get(index)?.length as usize;
        self.open_count -= 1;
        self.open_bytes -= length;
        Some((before, length))
    }

    /// Frees the memory of acknowledged entries, if enough of the batch is acknowledged.
    pub(super) fn shrink(&mut self) {
        let held = self.body.bytes.len();
        let is_worth_it =
            held >= COMPACT_BYTES_MIN && self.open_bytes < held / COMPACT_BELOW_ONE_IN;
        if !is_worth_it {
            return;
        }
        let is_open = |index: usize| {
            let mark = self.states.get(index);
            mark.is_some_and(|mark| mark.owner != Owner::Done)
        };
        self.body = Arc::new(self.body.compact(is_open));
        self.states.retain(|mark| mark.owner != Owner::Done);
        self.is_compacted = true;
    }
}

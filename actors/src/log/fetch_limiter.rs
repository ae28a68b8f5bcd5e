//! Bounds the memory of *fetches*: reads of a remote change log, whose size is known only afterwards.

use std::sync::atomic::{AtomicUsize, Ordering};

use pgcapture_engine::log::batch::Batch;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::memory::{MemoryBudget, Reservation};

/// A fetch ends once it has this many bytes. The last batch may exceed it.
pub const PIECE_BYTES: usize = 1 << 20;

/// Concurrent fetches from one change log. Each may exceed its reservation by one row.
const FETCHES_MAX: u32 = 3;

/// Copies of each row that a fetch holds until it ends: one as received, and one decoded.
const COPIES: usize = 2;

/// Admits the fetches from one change log.
#[derive(Debug)]
pub struct FetchLimiter {
    permits: Semaphore,
    /// The size of the largest recent piece. Zero before the first.
    recent_bytes: AtomicUsize,
}

impl Default for FetchLimiter {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(FETCHES_MAX as usize),
            recent_bytes: AtomicUsize::new(0),
        }
    }
}

impl FetchLimiter {
    /// Waits until a fetch may start. With `is_throttled`, it also waits for room in `memory`.
    pub async fn admit(&self, memory: &MemoryBudget, is_throttled: bool) -> Fetch<'_> {
        loop {
            let bytes = self.expected_bytes();
            let reservation = if is_throttled {
                memory.reserve(COPIES * bytes).await
            } else {
                memory.charge(0)
            };
            // While the size of the rows is unknown, fetches run one at a time.
            let is_known = self.recent_bytes.load(Ordering::Relaxed) > 0;
            let permit = self
                .permits
                .acquire_many(if is_known { 1 } else { FETCHES_MAX })
                .await;
            // Earlier fetches may have found much larger rows during the wait. If so, loop and reserve more.
            if self.expected_bytes() <= 2 * bytes {
                return Fetch {
                    limiter: self,
                    reservation,
                    _permit: permit.expect("the semaphore is never closed"),
                };
            }
        }
    }

    /// Updates the expected size of a fetch from the size of a fetched piece, or of a batch that was read without a
    /// fetch.
    pub(super) fn record(&self, bytes: usize) {
        let recent = (self.expected_bytes() / 16 * 15).max(bytes);
        self.recent_bytes.store(recent, Ordering::Relaxed);
    }

    pub(super) fn expected_bytes(&self) -> usize {
        self.recent_bytes.load(Ordering::Relaxed).max(PIECE_BYTES)
    }
}

/// A fetch in progress.
#[derive(Debug)]
pub struct Fetch<'a> {
    limiter: &'a FetchLimiter,
    reservation: Reservation,
    _permit: SemaphorePermit<'a>,
}

impl Fetch<'_> {
    /// Ends the fetch, and returns the reservation for its `batches`.
    #[must_use]
    pub fn finish(mut self, batches: &[Batch]) -> Reservation {
        let bytes = batches.iter().map(|batch| batch.entries.len()).sum();
        self.reservation.resize(bytes);
        self.limiter.record(bytes);
        self.reservation
    }
}

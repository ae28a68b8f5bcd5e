//! Bounds the memory of *fetches*: reads of a remote change log, whose size is known only afterwards.

use std::sync::atomic::{AtomicUsize, Ordering};

use pgcapture_engine::log::batch::Batch;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::memory::{MemoryBudget, Reservation};

/// A fetch ends once it has this many bytes. The last batch may exceed it.
pub const PIECE_BYTES: usize = 1 << 20;

/// Concurrent fetches from one change log. Each may exceed its reservation by one row.
const FETCHES_MAX: usize = 3;

/// Admits the fetches from one change log.
#[derive(Debug)]
pub struct FetchLimiter {
    permits: Semaphore,
    /// The size of the largest recent piece.
    recent_bytes: AtomicUsize,
}

impl Default for FetchLimiter {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(FETCHES_MAX),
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
                memory.reserve(bytes).await
            } else {
                memory.charge(0)
            };
            let permit = self.permits.acquire().await;
            // The fetches before this one may have found much larger rows.
            if self.expected_bytes() <= 2 * bytes {
                return Fetch {
                    limiter: self,
                    reservation,
                    _permit: permit.expect("the semaphore is never closed"),
                };
            }
        }
    }

    fn expected_bytes(&self) -> usize {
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
        let recent = (self.limiter.expected_bytes() / 16 * 15).max(bytes);
        self.limiter.recent_bytes.store(recent, Ordering::Relaxed);
        self.reservation
    }
}

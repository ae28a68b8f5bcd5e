//! Remembers when a part of the node last handled a large row, so that reads leave room for its next ones.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pgcapture_engine::memory::{LARGE_ROW_RETENTION, MemoryLimit};
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct RecentRows {
    last_large: Mutex<Option<Instant>>,
}

impl RecentRows {
    /// Records the current time if a row of `bytes` counts as large.
    pub(super) fn record(&self, limit: MemoryLimit, bytes: usize) {
        if bytes > limit.large_batch() {
            *self.last_large() = Some(Instant::now());
        }
    }

    pub(super) fn has_large_row(&self) -> bool {
        self.last_large()
            .is_some_and(|at| at.elapsed() < LARGE_ROW_RETENTION)
    }

    /// Ignores poisoning: no code that holds the lock can panic.
    fn last_large(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last_large
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

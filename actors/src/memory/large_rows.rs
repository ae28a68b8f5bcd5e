//! Limits how many large rows dump ranges read at once.
//!
//! A range makes several copies of a row. It cannot wait in the budget's queue, because it already
//! holds rows that only it can release.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use pgcapture_engine::memory::MemoryLimit;

use super::recent_rows::RecentRows;

/// Tracks the memory that one node's dump ranges have been granted for large rows.
#[derive(Debug)]
pub(crate) struct LargeRows {
    limit: MemoryLimit,
    pub(super) recent_rows: RecentRows,
    dumps: Mutex<DumpRows>,
}

#[derive(Debug, Default)]
struct DumpRows {
    /// The sum of all [`RangeQuota`]s.
    granted: usize,
    /// The largest request since `granted` was last zero.
    largest: usize,
}

impl LargeRows {
    pub(super) fn new(limit: MemoryLimit) -> Self {
        Self {
            limit,
            recent_rows: RecentRows::default(),
            dumps: Mutex::default(),
        }
    }

    pub(crate) fn range_quota(self: &Arc<Self>) -> RangeQuota {
        RangeQuota(Arc::new(Quota {
            rows: Arc::clone(self),
            bytes: AtomicUsize::new(0),
        }))
    }

    /// Returns whether another range with rows like those of the running ranges would be admitted.
    pub(crate) fn has_room_for_range(&self) -> bool {
        let dumps = self.dumps();
        self.limit.admits_dump_rows(dumps.granted, dumps.largest)
    }

    /// Ignores poisoning: no code that holds the lock can panic.
    fn dumps(&self) -> MutexGuard<'_, DumpRows> {
        self.dumps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The largest row size that one dump range has been granted memory for. The grant is released when the last clone is
/// dropped.
#[derive(Clone, Debug)]
pub struct RangeQuota(Arc<Quota>);

#[derive(Debug)]
struct Quota {
    rows: Arc<LargeRows>,
    bytes: AtomicUsize,
}

impl RangeQuota {
    /// Raises the quota to `bytes` if there is room.
    ///
    /// After `false`, the caller must give up the range. Waiting could deadlock, because the ranges that hold the
    /// memory may be waiting for this range to be delivered first.
    pub(crate) fn admit(&self, bytes: usize) -> bool {
        let Quota { rows, bytes: own } = &*self.0;
        rows.recent_rows.record(rows.limit, bytes);
        if bytes <= rows.limit.large_batch().max(own.load(Relaxed)) {
            return true;
        }
        let mut dumps = rows.dumps();
        let others = dumps.granted - own.load(Relaxed);
        dumps.largest = dumps.largest.max(bytes);
        let is_admitted = rows.limit.admits_dump_rows(others, bytes);
        if is_admitted {
            dumps.granted = others + bytes;
            own.store(bytes, Relaxed);
        }
        is_admitted
    }
}

impl Drop for Quota {
    fn drop(&mut self) {
        let mut dumps = self.rows.dumps();
        dumps.granted -= self.bytes.load(Relaxed);
        if dumps.granted == 0 {
            dumps.largest = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Rows above 2.5 MiB are large, and 16 MiB of them fit.
    fn rows() -> Arc<LargeRows> {
        Arc::new(LargeRows::new(MemoryLimit(320 * MIB)))
    }

    #[test]
    fn a_range_is_refused_until_the_other_ranges_have_ended() {
        let rows = rows();
        let (first, second) = (rows.range_quota(), rows.range_quota());
        assert!(first.admit(5 * MIB) && rows.has_room_for_range());
        assert!(first.admit(100 * MIB) && !rows.has_room_for_range());
        assert!(second.admit(2 * MIB) && !second.admit(3 * MIB));
        drop(first);
        assert!(rows.has_room_for_range() && second.admit(100 * MIB));
    }
}

//! Limits how many large rows are processed at once.
//!
//! Dump ranges, sinks and logical replicas each make several copies of a row. They cannot wait in
//! the budget's queue, because they already hold rows that only they can release.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use pgcapture_engine::memory::{MemoryLimit, STALL_MIN};
use tokio::sync::{Semaphore, oneshot};

use crate::supervise::{Task, TaskKind, spawn};

/// Bytes per permit of the semaphore.
const UNIT_BYTES: usize = 1_024;

/// The large rows of one node.
#[derive(Debug)]
pub(crate) struct LargeRows {
    limit: MemoryLimit,
    conversions: Arc<Semaphore>,
    conversion_units: u32,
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
        let units = (limit.large_rows() / UNIT_BYTES).clamp(1, 1 << 28);
        Self {
            limit,
            conversions: Arc::new(Semaphore::new(units)),
            conversion_units: u32::try_from(units).unwrap_or(u32::MAX),
            dumps: Mutex::default(),
        }
    }

    /// Queues for the conversion of a batch of `bytes`. Returns `None` for a batch that is not large.
    pub(crate) fn conversion_permit(&self, bytes: usize) -> Option<ConversionPermit> {
        if bytes <= self.limit.large_batch() {
            return None;
        }
        let units = u32::try_from(bytes / UNIT_BYTES).unwrap_or(u32::MAX);
        let acquired =
            Arc::clone(&self.conversions).acquire_many_owned(units.min(self.conversion_units));
        let (grant, granted) = oneshot::channel();
        // A task holds the permit, so that it expires even if its owner is not polled.
        let task = spawn(TaskKind::Heap, "large row", async move {
            let _permit = acquired.await;
            if grant.send(()).is_ok() {
                tokio::time::sleep(STALL_MIN).await;
            }
        });
        Some(ConversionPermit {
            granted,
            _task: task,
        })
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

/// Completes when a large batch may be converted. Keep it until the batch is written.
///
/// It expires after [`STALL_MIN`], so that a target that is down or locked cannot stop the others.
#[derive(Debug)]
pub struct ConversionPermit {
    granted: oneshot::Receiver<()>,
    _task: Task<()>,
}

impl Future for ConversionPermit {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // The sender is dropped early only when the runtime shuts down.
        Pin::new(&mut self.granted).poll(cx).map(drop)
    }
}

/// The size up to which one dump range may read rows. It is released when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct RangeQuota(Arc<Quota>);

#[derive(Debug)]
struct Quota {
    rows: Arc<LargeRows>,
    bytes: AtomicUsize,
}

impl RangeQuota {
    /// Raises the quota to `bytes` if there is room. Otherwise the range must be given up. It cannot
    /// wait, because the ranges that have the room may be waiting for it to be delivered first.
    pub(crate) fn admit(&self, bytes: usize) -> bool {
        let Quota { rows, bytes: own } = &*self.0;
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
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Rows above 1 MiB are large, and 16 MiB of them fit.
    fn rows() -> Arc<LargeRows> {
        Arc::new(LargeRows::new(MemoryLimit(128 * MIB)))
    }

    #[test]
    fn a_range_is_refused_until_the_other_ranges_have_ended() {
        let rows = rows();
        let (first, second) = (rows.range_quota(), rows.range_quota());
        assert!(first.admit(5 * MIB) && rows.has_room_for_range());
        assert!(first.admit(100 * MIB) && !rows.has_room_for_range());
        assert!(second.admit(MIB) && !second.admit(2 * MIB));
        drop(first);
        assert!(rows.has_room_for_range() && second.admit(100 * MIB));
    }

    #[tokio::test(start_paused = true)]
    async fn a_conversion_waits_until_an_earlier_permit_is_dropped_or_expires() {
        let (rows, moment) = (rows(), Duration::from_millis(10));
        assert!(rows.conversion_permit(MIB).is_none());
        let mut first = rows.conversion_permit(100 * MIB).unwrap();
        (&mut first).await;
        let mut second = rows.conversion_permit(10 * MIB).unwrap();
        assert!(timeout(moment, &mut second).await.is_err());
        drop(first);
        assert!(timeout(moment, &mut second).await.is_ok());
        let mut third = rows.conversion_permit(10 * MIB).unwrap();
        assert!(timeout(moment, &mut third).await.is_err());
        assert!(timeout(STALL_MIN, &mut third).await.is_ok());
    }
}

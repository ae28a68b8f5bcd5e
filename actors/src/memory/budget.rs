//! Reservations of memory, and the queue of reads that wait for one.
//!
//! Charging and releasing are atomic operations. The lock is taken only by reads from storage, and
//! while a read is waiting.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use bytes::Bytes;
use pgcapture_engine::memory::{
    EXCESS_TOLERATED, LargeRowUsers, MemoryLimit, Usage, WAIT_TOLERATED,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch},
    time::Instant,
};

use super::{
    capture::Captures,
    conversions::Conversions,
    eviction::{Evictable, Evictor},
    large_rows::LargeRows,
};

/// Bytes per permit of a write queue.
pub(crate) const WRITE_UNIT_BYTES: usize = 1_024;

/// The memory budget of a node. Cheap to clone. The default has no limit.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<Inner>);

/// Identifies a budget for as long as it exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct BudgetId(usize);

#[derive(Debug)]
struct Inner {
    limit: MemoryLimit,
    ceiling: AtomicUsize,
    reserved: AtomicUsize,
    admitted: AtomicUsize,
    is_full: AtomicBool,
    /// Since when the resident size has been above the limit.
    exceeded_since: watch::Sender<Option<Instant>>,
    waiters: Mutex<VecDeque<Waiter>>,
    has_waiters: AtomicBool,
    write_queues: Arc<Semaphore>,
    write_units: u32,
    cache_count: AtomicUsize,
    streaming_readers: Arc<Semaphore>,
    searches: Semaphore,
    replica_reads: Semaphore,
    large_rows: Arc<LargeRows>,
    captures: Arc<Captures>,
    conversions: Arc<Conversions>,
    evictor: Evictor,
}

#[derive(Debug)]
struct Waiter {
    bytes: usize,
    since: Instant,
    grant: oneshot::Sender<Reservation>,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(MemoryLimit::NONE)
    }
}

impl MemoryBudget {
    #[must_use]
    pub fn new(limit: MemoryLimit) -> Self {
        let write_units = (limit.write_queues() / WRITE_UNIT_BYTES).clamp(1, 1 << 28);
        let readers = limit.streaming_readers().min(1 << 28);
        Self(Arc::new(Inner {
            limit,
            ceiling: AtomicUsize::new(limit.ceiling(0, 0, LargeRowUsers::default())),
            reserved: AtomicUsize::new(0),
            admitted: AtomicUsize::new(0),
            is_full: AtomicBool::new(false),
            exceeded_since: watch::Sender::default(),
            waiters: Mutex::default(),
            has_waiters: AtomicBool::new(false),
            write_queues: Arc::new(Semaphore::new(write_units)),
            write_units: u32::try_from(write_units).unwrap_or(u32::MAX),
            cache_count: AtomicUsize::new(0),
            streaming_readers: Arc::new(Semaphore::new(readers)),
            searches: Semaphore::new(readers.max(1)),
            replica_reads: Semaphore::new(limit.replica_reads().min(1 << 28)),
            large_rows: Arc::new(LargeRows::new(limit)),
            captures: Arc::new(Captures::new(limit)),
            conversions: Arc::new(Conversions::new(limit)),
            evictor: Evictor::default(),
        }))
    }

    #[must_use]
    pub fn limit(&self) -> MemoryLimit {
        self.0.limit
    }

    pub(crate) fn id(&self) -> BudgetId {
        BudgetId(Arc::as_ptr(&self.0).addr())
    }

    #[must_use]
    pub fn reserved(&self) -> usize {
        self.0.reserved.load(SeqCst)
    }

    /// Adjusts the budget to the measured resident size of the process, and evicts stalled sessions
    /// if memory is short. Call this several times per second.
    pub fn enforce(&self, resident: usize) {
        let (limit, reserved) = (self.limit(), self.reserved());
        let users = LargeRowUsers {
            has_sources: self.0.captures.recent_rows.has_large_row(),
            has_converters: self.0.conversions.recent_rows.has_large_row(),
            has_dumps: self.0.large_rows.recent_rows.has_large_row(),
        };
        let ceiling = limit.ceiling(resident, reserved, users);
        self.0.ceiling.store(ceiling, SeqCst);
        let is_full = limit.is_full(resident, reserved);
        self.0.is_full.store(is_full, SeqCst);
        self.0.exceeded_since.send_modify(|since| {
            *since = (resident > limit.0).then(|| since.unwrap_or_else(Instant::now));
        });
        self.0.captures.revoke_turns(resident);
        self.0.conversions.record_resident(resident);
        self.admit_waiters();
        let oldest = self.waiters().front().map(|waiter| waiter.since);
        let is_starved = oldest.is_some_and(|since| since.elapsed() >= WAIT_TOLERATED);
        let is_short = is_starved || reserved > ceiling || resident > limit.0;
        self.0.evictor.check(is_short);
    }

    /// Returns whether the process has been above the limit for longer than a burst.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        self.0
            .exceeded_since
            .borrow()
            .is_some_and(|since| since.elapsed() >= EXCESS_TOLERATED)
    }

    /// Charges the buffer's length to the budget, even if that exceeds the limit. The charge is released when the
    /// returned buffer and all its slices are dropped.
    #[must_use]
    pub fn track(&self, bytes: Bytes) -> Bytes {
        if bytes.is_empty() {
            return bytes;
        }
        let reservation = self.charge(bytes.len());
        attach(bytes, reservation)
    }

    /// Reserves `bytes` without waiting.
    #[must_use]
    pub fn charge(&self, bytes: usize) -> Reservation {
        self.0.reserved.fetch_add(bytes, SeqCst);
        Reservation {
            budget: self.clone(),
            bytes,
            is_admitted: false,
        }
    }

    /// Waits for room and reserves `bytes`. Callers are served in order. The caller must hold no
    /// other reservation that only it can release.
    pub async fn reserve(&self, bytes: usize) -> Reservation {
        let (grant, mut granted) = oneshot::channel();
        let since = Instant::now();
        {
            let mut waiters = self.waiters();
            waiters.push_back(Waiter {
                bytes,
                since,
                grant,
            });
            self.0.has_waiters.store(true, SeqCst);
        }
        self.admit_waiters();
        if let Ok(reservation) = granted.try_recv() {
            return reservation;
        }
        metrics::counter!("pgcapture_memory_waits_total").increment(1);
        let granted = granted.await;
        granted.expect("a waiter is only removed with a grant, or after it has left")
    }

    /// Returns whether the reserved bytes exceed their ceiling.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.reserved() > self.0.ceiling.load(SeqCst)
    }

    /// See [`MemoryLimit::is_full`].
    pub(crate) fn is_full(&self) -> bool {
        self.0.is_full.load(SeqCst)
    }

    /// Waits for room in the write queues of all change logs. Consumers never hold these permits.
    pub(crate) async fn write_permit(&self, units: u32) -> OwnedSemaphorePermit {
        let units = units.min(self.0.write_units);
        let permit = Arc::clone(&self.0.write_queues).acquire_many_owned(units);
        permit.await.expect("the semaphore is never closed")
    }

    /// Returns a permit for one of [`MemoryLimit::streaming_readers`], if any is left.
    #[must_use]
    pub fn streaming_permit(&self) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.0.streaming_readers).try_acquire_owned();
        permit.ok()
    }

    /// Runs a search that briefly reads rows without waiting for memory. Only a few run at once.
    pub(crate) async fn limit_searches<T>(&self, search: impl Future<Output = T>) -> T {
        read_in_turn(&self.0.searches, search).await
    }

    /// Runs a read for a logical replica. See [`MemoryLimit::replica_reads`].
    pub(crate) async fn limit_replica_reads<T>(&self, read: impl Future<Output = T>) -> T {
        read_in_turn(&self.0.replica_reads, read).await
    }

    pub(crate) fn captures(&self) -> &Arc<Captures> {
        &self.0.captures
    }

    pub(crate) fn conversions(&self) -> &Arc<Conversions> {
        &self.0.conversions
    }

    pub(crate) fn large_rows(&self) -> &Arc<LargeRows> {
        &self.0.large_rows
    }

    pub(crate) fn cache_share(&self) -> CacheShare {
        self.0.cache_count.fetch_add(1, SeqCst);
        CacheShare(self.clone())
    }

    /// Allows [`Self::enforce`] to evict a session.
    pub(crate) fn register(&self, session: Weak<dyn Evictable>) {
        self.0.evictor.register(session);
    }

    fn admit_waiters(&self) {
        while let Some(waiter) = self.admit_next() {
            let reservation = Reservation {
                budget: self.clone(),
                bytes: waiter.bytes,
                is_admitted: true,
            };
            // If the waiter has left, this drops the reservation. That takes the `waiters` lock, so do not hold it
            // here.
            drop(waiter.grant.send(reservation));
        }
    }

    /// Removes the first waiter and counts its bytes, if there is room for them.
    fn admit_next(&self) -> Option<Waiter> {
        let inner = &self.0;
        let mut waiters = self.waiters();
        while waiters.front().is_some_and(|it| it.grant.is_closed()) {
            waiters.pop_front();
        }
        let usage = Usage {
            reserved: self.reserved(),
            admitted: inner.admitted.load(SeqCst),
        };
        let ceiling = inner.ceiling.load(SeqCst);
        let next = waiters.pop_front_if(|it| inner.limit.admits(usage, ceiling, it.bytes));
        inner.has_waiters.store(!waiters.is_empty(), SeqCst);
        let next = next?;
        inner.reserved.fetch_add(next.bytes, SeqCst);
        inner.admitted.fetch_add(next.bytes, SeqCst);
        Some(next)
    }

    /// Ignores poisoning: each change to the queue is a single call, so a panic leaves it consistent.
    fn waiters(&self) -> MutexGuard<'_, VecDeque<Waiter>> {
        let waiters = self.0.waiters.lock();
        waiters.unwrap_or_else(PoisonError::into_inner)
    }
}

async fn read_in_turn<T>(turns: &Semaphore, read: impl Future<Output = T>) -> T {
    let permit = turns.acquire().await;
    let mut read = std::pin::pin!(read);
    if let Ok(found) = tokio::time::timeout(WAIT_TOLERATED, &mut read).await {
        return found;
    }
    // A read this slow means that its change log is unavailable. Release the permit, so that other reads can run.
    drop(permit);
    read.await
}

/// Bytes that count against the budget until this is dropped.
#[derive(Debug)]
pub struct Reservation {
    budget: MemoryBudget,
    bytes: usize,
    is_admitted: bool,
}

impl Reservation {
    /// Changes the reservation to `bytes`, without waiting.
    pub fn resize(&mut self, bytes: usize) {
        // The additions wrap around if the reservation shrinks.
        let change = bytes.wrapping_sub(self.bytes);
        self.bytes = bytes;
        let inner = &self.budget.0;
        inner.reserved.fetch_add(change, SeqCst);
        if self.is_admitted {
            inner.admitted.fetch_add(change, SeqCst);
        }
        if inner.has_waiters.load(SeqCst) {
            self.budget.admit_waiters();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// One tail cache's share of the memory that is divided equally among all tail caches.
#[derive(Debug)]
pub(crate) struct CacheShare(MemoryBudget);

impl CacheShare {
    pub(crate) fn bytes(&self) -> usize {
        self.0.limit().tail_caches() / self.0.0.cache_count.load(SeqCst)
    }
}

impl Drop for CacheShare {
    fn drop(&mut self) {
        self.0.0.cache_count.fetch_sub(1, SeqCst);
    }
}

/// Wraps `bytes` so that `guard` lives until the returned buffer and all its slices are dropped.
pub(crate) fn attach(bytes: Bytes, guard: impl Send + 'static) -> Bytes {
    Bytes::from_owner(Guarded {
        bytes,
        _guard: guard,
    })
}

struct Guarded<T> {
    // Declared first, so that the memory is freed before its reservation admits another read.
    bytes: Bytes,
    _guard: T,
}

impl<T> AsRef<[u8]> for Guarded<T> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, time::Duration};

    use futures_util::FutureExt as _;

    use super::*;
    use crate::memory::Converter;

    /// A limit of 1,600 bytes, of which reads may use 900.
    const LIMIT: MemoryLimit = MemoryLimit(1_600);

    #[test]
    fn a_buffer_is_counted_until_its_last_slice_is_dropped() {
        let budget = MemoryBudget::new(LIMIT);
        let slice = budget.track(Bytes::from(vec![7; 100])).slice(..1);
        assert_eq!(budget.reserved(), 100);
        drop(slice);
        assert_eq!(budget.reserved(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_excess_is_reported() {
        let budget = MemoryBudget::new(MemoryLimit::MIN);
        budget.enforce(MemoryLimit::MIN.0 + 1);
        assert!(!budget.is_exceeded());
        tokio::time::sleep(EXCESS_TOLERATED).await;
        budget.enforce(MemoryLimit::MIN.0 + 1);
        assert!(budget.is_exceeded());
        budget.enforce(MemoryLimit::MIN.0);
        assert!(!budget.is_exceeded());
    }

    #[tokio::test]
    async fn reads_wait_in_order_and_an_oversized_read_runs_alone() {
        let budget = MemoryBudget::new(LIMIT);
        let first = budget.reserve(800).await;
        let mut cancelled = Box::pin(budget.reserve(500));
        let mut oversized = pin!(budget.reserve(5_000));
        let mut small = pin!(budget.reserve(1));
        assert!(cancelled.as_mut().now_or_never().is_none());
        assert!(oversized.as_mut().now_or_never().is_none());
        assert!(small.as_mut().now_or_never().is_none());
        drop((cancelled, first));
        let oversized = oversized.now_or_never().unwrap();
        assert!(small.as_mut().now_or_never().is_none());
        drop(oversized);
        drop(small.now_or_never().unwrap());
        assert_eq!(budget.reserved(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_row_in_capture_a_conversion_or_a_dump_leaves_less_for_reads() {
        const MIB: usize = 1 << 20;
        let budget = MemoryBudget::new(MemoryLimit(256 * MIB));
        let _reads = budget.charge(170 * MIB);
        let is_exhausted = || {
            budget.enforce(180 * MIB);
            budget.is_exhausted()
        };
        let assert_exhausted_for_a_minute = async || {
            assert!(is_exhausted());
            tokio::time::sleep(Duration::from_mins(1)).await;
            assert!(!is_exhausted());
        };
        drop(budget.captures().share().message_turn(MIB).await);
        assert!(!is_exhausted());
        drop(budget.captures().share().message_turn(3 * MIB).await);
        assert_exhausted_for_a_minute().await;
        let wal_turn = budget.captures().share().wal_turn().await;
        wal_turn.record_large_row(3 * MIB);
        assert_exhausted_for_a_minute().await;
        drop(budget.conversions().permit(3 * MIB, Converter::default));
        assert_exhausted_for_a_minute().await;
        assert!(budget.large_rows().range_quota().admit(3 * MIB));
        assert_exhausted_for_a_minute().await;
    }

    #[tokio::test]
    async fn other_memory_of_the_process_leaves_less_for_reads() {
        let budget = MemoryBudget::new(LIMIT);
        let _first = budget.reserve(100).await;
        budget.enforce(1_300);
        let mut second = pin!(budget.reserve(100));
        assert!(second.as_mut().now_or_never().is_none());
        budget.enforce(300);
        assert!(second.now_or_never().is_some());
    }
}

//! Limits how many large rows sinks and logical replicas (*converters*) process at once, because each makes several
//! copies of a row. *Room* is the memory set aside for these rows.
//!
//! A converter whose target is slow or locked is evicted when others wait, and restarts from its position. Recently
//! evicted converters share half of the room, so they cannot block the others. A row that is larger than the other half
//! waits for those converters only if the process's resident size leaves no space for the row.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use pgcapture_engine::memory::{MemoryLimit, conversion_allowed};
use tokio::{
    sync::{Semaphore, SemaphorePermit, oneshot, watch},
    time::{Instant, sleep},
};

use super::{recent_rows::RecentRows, units::units_of};
use crate::supervise::{Task, TaskKind, spawn};

/// How long an evicted converter has to drop its rows, before its room is reused regardless.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// A converter's evictions are forgotten after this time, plus [`HISTORY_TURNS`] times the duration for which it may
/// now hold a large row.
const HISTORY_RETENTION: Duration = Duration::from_mins(10);
const HISTORY_TURNS: u32 = 8;

/// A sink or a logical replica.
#[derive(Clone, Debug, Default)]
pub struct Converter {
    name: String,
    /// Whether the converter makes about twice as many copies of a row as others, and so needs twice the memory.
    pub(crate) is_heavy: bool,
    evictions: watch::Sender<()>,
}

impl Converter {
    /// `name` must be unique on the node, and stay the same across restarts of the converter.
    #[must_use]
    pub fn named(name: String) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    /// Completes at the first eviction after this call. The converter must then drop its rows.
    pub fn evicted(&self) -> impl Future<Output = ()> + use<> {
        next_eviction(self.evictions.subscribe())
    }
}

async fn next_eviction(mut evictions: watch::Receiver<()>) {
    if evictions.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Admits the large rows that the converters of one node process.
#[derive(Debug)]
pub(crate) struct Conversions {
    limit: MemoryLimit,
    pub(super) recent_rows: RecentRows,
    all: Room,
    /// A second limit, half as large as `all`. A recently evicted converter must acquire both.
    slow: Room,
    /// The measured resident size of the process.
    resident: watch::Sender<usize>,
    /// The number of recent evictions of each converter, and the time of the last one.
    history: Mutex<BTreeMap<String, (u32, Instant)>>,
}

#[derive(Debug)]
struct Room {
    units: u32,
    semaphore: Semaphore,
    waiting: watch::Sender<usize>,
}

/// Counts one waiter of a [`Room`] until it is dropped.
struct Waiting<'a>(&'a watch::Sender<usize>);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl Room {
    fn new(bytes: usize) -> Self {
        let units = units_of(bytes);
        Self {
            units,
            semaphore: Semaphore::new(units as usize),
            waiting: watch::Sender::new(0),
        }
    }

    fn has_free(&self, units: u32) -> bool {
        self.semaphore.available_permits() >= units.min(self.units) as usize
    }

    /// Waits for `units` of room, or for all of it if that is less. Never returns `None`, because the semaphore is
    /// never closed.
    async fn enter(&self, units: u32) -> Option<SemaphorePermit<'_>> {
        let units = units.min(self.units);
        if let Ok(permit) = self.semaphore.try_acquire_many(units) {
            return Some(permit);
        }
        self.waiting.send_modify(|count| *count += 1);
        let _waiting = Waiting(&self.waiting);
        self.semaphore.acquire_many(units).await.ok()
    }

    async fn until_wanted(&self) {
        // The sender outlives this call, so waiting cannot fail.
        drop(self.waiting.subscribe().wait_for(|count| *count > 0).await);
    }
}

impl Conversions {
    pub(super) fn new(limit: MemoryLimit) -> Self {
        Self {
            limit,
            recent_rows: RecentRows::default(),
            all: Room::new(limit.large_rows()),
            slow: Room::new(limit.large_rows() / 2),
            resident: watch::Sender::default(),
            history: Mutex::default(),
        }
    }

    pub(super) fn record_resident(&self, bytes: usize) {
        self.resident.send_replace(bytes);
    }

    /// Requests a permit to convert a batch of `bytes`. Returns `None` if the batch is too small to need one.
    pub(crate) fn permit(
        self: &Arc<Self>,
        bytes: usize,
        converter: impl FnOnce() -> Converter,
    ) -> Option<ConversionPermit> {
        if bytes <= self.limit.large_batch() {
            return None;
        }
        self.recent_rows.record(self.limit, bytes);
        let (converter, (grant, granted)) = (converter(), oneshot::channel());
        let evictions = converter.evictions.subscribe();
        // A task holds the room, so that it is released even if the permit's owner is not polled.
        let bytes = bytes << u8::from(converter.is_heavy);
        let turn = Arc::clone(self).take_turn(bytes, converter, grant);
        Some(ConversionPermit {
            had_room: self.all.has_free(units_of(bytes)),
            granted,
            evictions,
            _task: spawn(TaskKind::Heap, "large row", turn),
        })
    }

    async fn take_turn(
        self: Arc<Self>,
        bytes: usize,
        converter: Converter,
        grant: oneshot::Sender<()>,
    ) {
        let (evictions, has_slow) = {
            let history = self.recent_evictions();
            let evictions = history.get(&converter.name).map_or(0, |(count, _)| *count);
            (evictions, !history.is_empty())
        };
        let units = units_of(bytes);
        let _slow = match evictions {
            0 => None,
            _ => self.slow.enter(units).await,
        };
        let _all = match has_slow && units > self.slow.units {
            true => self.enter_beside_slow(bytes).await,
            false => self.all.enter(units).await,
        };
        if grant.send(()).is_err() {
            return;
        }
        sleep(conversion_allowed(evictions)).await;
        tokio::select! {
            () = self.all.until_wanted() => {}
            () = self.slow.until_wanted(), if evictions > 0 => {}
        }
        let record = (evictions.saturating_add(1), Instant::now());
        self.recent_evictions().insert(converter.name, record);
        metrics::counter!("pgcapture_memory_evictions_total").increment(1);
        converter.evictions.send_replace(());
        sleep(RELEASE_TIMEOUT).await;
    }

    /// Admits a row that is larger than half of the room, but takes only half. Waits until the whole row would fit, or
    /// until the resident size leaves enough memory for it.
    async fn enter_beside_slow(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        // Wait for the next measurement, because the current one may not include rows that were just admitted.
        let mut resident = self.resident.subscribe();
        let is_plentiful = async {
            while resident.changed().await.is_ok()
                && !self
                    .limit
                    .admits_extra_conversion(*resident.borrow(), bytes)
            {}
        };
        tokio::select! {
            permit = self.all.enter(units_of(bytes)) => permit.and_then(|mut it| it.split(self.slow.units as usize)),
            () = is_plentiful => self.all.enter(self.slow.units).await,
        }
    }

    /// Ignores poisoning: no code that holds the lock can panic.
    fn recent_evictions(&self) -> MutexGuard<'_, BTreeMap<String, (u32, Instant)>> {
        let mut history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        history.retain(|_, (count, last)| {
            let turns = conversion_allowed(*count).saturating_mul(HISTORY_TURNS);
            last.elapsed() < HISTORY_RETENTION.saturating_add(turns)
        });
        history
    }
}

/// A future that completes when a large batch may be converted. Keep the permit until the batch is written.
#[derive(Debug)]
pub struct ConversionPermit {
    had_room: bool,
    granted: oneshot::Receiver<()>,
    evictions: watch::Receiver<()>,
    _task: Task<()>,
}

impl ConversionPermit {
    /// Keeps the permit until its converter is evicted.
    pub async fn hold(self) {
        next_eviction(self.evictions.clone()).await;
    }

    /// Returns whether there was room when the permit was requested, so that it will probably be granted at once.
    pub(crate) const fn had_room(&self) -> bool {
        self.had_room
    }

    pub(crate) fn is_revoked(&self) -> bool {
        // The task drops its sender after an eviction.
        self.evictions.has_changed().unwrap_or(true)
    }
}

impl Future for ConversionPermit {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // The sender is dropped early only when the runtime shuts down.
        Pin::new(&mut self.granted).poll(cx).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::memory::STALL_MIN;
    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1 << 20;
    const MOMENT: Duration = Duration::from_millis(10);
    const HOUR: Duration = Duration::from_hours(1);

    /// Rows above 2.5 MiB are large, and 16 MiB of them fit.
    fn conversions() -> Arc<Conversions> {
        Arc::new(Conversions::new(MemoryLimit(320 * MIB)))
    }

    fn permit(conversions: &Arc<Conversions>, mib: usize, name: &str) -> ConversionPermit {
        let converter = || Converter::named(name.to_owned());
        conversions.permit(mib * MIB, converter).unwrap()
    }

    async fn is_granted(permit: &mut ConversionPermit) -> bool {
        timeout(MOMENT, permit).await.is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_permit_is_kept_for_any_time_until_another_converter_waits() {
        let conversions = conversions();
        assert!(conversions.permit(MIB, Converter::default).is_none());
        let mut first = permit(&conversions, 100, "a");
        assert!(is_granted(&mut first).await);
        sleep(HOUR).await;
        assert!(!first.is_revoked());
        let mut second = permit(&conversions, 10, "b");
        assert!(!is_granted(&mut second).await);
        assert!(timeout(MOMENT, first.hold()).await.is_ok());
        assert!(is_granted(&mut second).await);
    }

    /// Returns conversions from which `a` and `b` have been evicted once.
    async fn with_slow_converters() -> Arc<Conversions> {
        let conversions = conversions();
        let mut permits = ["a", "b", "c"].map(|name| Some(permit(&conversions, 8, name)));
        let _waiting = permit(&conversions, 16, "d");
        for first in &mut permits[..2] {
            let held = timeout(STALL_MIN + MOMENT, first.take().unwrap().hold());
            assert!(held.await.is_ok());
        }
        conversions
    }

    #[tokio::test(start_paused = true)]
    async fn evicted_converters_get_more_time_and_leave_room_for_the_others() {
        let conversions = with_slow_converters().await;
        let (mut a, mut b) = (permit(&conversions, 8, "a"), permit(&conversions, 8, "b"));
        assert!(is_granted(&mut a).await && !is_granted(&mut b).await);
        assert!(is_granted(&mut permit(&conversions, 8, "c")).await);
        sleep(STALL_MIN).await;
        assert!(!a.is_revoked());
        assert!(timeout(STALL_MIN, a.hold()).await.is_ok());
        assert!(is_granted(&mut b).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_very_large_row_is_converted_beside_a_slow_one_only_if_memory_is_plentiful() {
        let conversions = with_slow_converters().await;
        let mut a = permit(&conversions, 16, "a");
        assert!(is_granted(&mut a).await);
        let mut c = permit(&conversions, 16, "c");
        assert!(!is_granted(&mut c).await);
        conversions.record_resident(280 * MIB);
        assert!(!is_granted(&mut c).await);
        conversions.record_resident(260 * MIB);
        assert!(is_granted(&mut c).await && !a.is_revoked());
        drop(c);

        let mut c = permit(&conversions, 16, "c");
        assert!(timeout(STALL_MIN * 2, a.hold()).await.is_ok());
        assert!(is_granted(&mut c).await);
    }
}

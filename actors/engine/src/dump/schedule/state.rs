//! The scheduler's per-dump and per-replica state, and the effects that it asks the controller to
//! perform.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::rates::{RateLimiter, time};
use crate::{
    cluster::{Dump, DumpOptions, DumpState, DumpTable, Replica, TableFailure},
    dump::{
        DumpId, Extent, ReplicaHealth,
        cut::{self, Cutter},
    },
};

/// A range's back-off is capped at 2 to this power, in seconds.
const BACK_OFF_EXPONENT_MAX: u32 = 9;

/// Under a rate limit, a range is sized to take at most this long. It is read at that rate
/// ([`crate::dump::pace`]) and delays its consumer's changes in the meantime.
const RATE_STEP: Duration = cut::RANGE_TIME;

/// A consumer that has not pulled available work for this long is considered absent.
const CONSUMER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The scheduler's state for a dump that has not ended.
#[derive(Debug)]
pub(super) struct Job {
    pub(super) dump: Arc<Dump>,
    /// One entry per table of the dump.
    tables: Vec<TableState>,
    /// All tables before this index are done or failed.
    first_open: usize,
    /// Ranges waiting for a retry, keyed by due time and a sequence number.
    pub(super) retries: BTreeMap<(Duration, u64), Retry>,
    last_retry: u64,
    /// Pause after each range.
    pub(super) cool_down: Duration,
    /// The end of the current cool-down.
    pub(super) not_before: Duration,
    /// The number of consecutive back-offs caused by late snapshots, and the end of the latest one.
    pub(super) late_count: u32,
    pub(super) late_until: Duration,
    /// The time at which the rate limit allows the next range.
    paid_until: Duration,
    /// Number of ranges being read.
    pub(super) reading: u32,
    /// The range size multiplier. See [`cut::stretch`].
    pub(super) stretch: u32,
    /// When a session last pulled.
    pub(super) pulled_at: Option<Duration>,
    /// The dump found no free dump source, and the next free one is reserved for it until this
    /// time.
    pub(super) starved_until: Option<Duration>,
    /// The dump's latest ticket, used for round-robin among dumps of equal priority.
    pub(super) last_ticket: u64,
    pub(super) given_up_count: u64,
    pub(super) meter: Meter,
}

/// The scheduler's state for one generation of one table.
#[derive(Debug)]
struct TableState {
    generation: u32,
    cutter: Cutter,
    is_read: bool,
    is_sweep_taken: bool,
    /// A replan or failure must be proposed before more ranges are assigned.
    has_pending_effect: bool,
}

impl TableState {
    fn new(table: &DumpTable) -> Self {
        Self {
            generation: table.generation,
            cutter: Cutter::new(table),
            is_read: table.is_read(),
            is_sweep_taken: false,
            has_pending_effect: false,
        }
    }
}

/// A range that is waiting for a retry.
#[derive(Clone, Debug)]
pub(super) struct Retry {
    pub(super) table: u32,
    pub(super) generation: u32,
    pub(super) extent: Extent,
    pub(super) attempts: Attempts,
}

/// The retry history of a range.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    /// Attempts that ended in a back-off. Used as the back-off exponent.
    pub(super) pause_count: u32,
    /// Attempts that failed with a read error.
    pub(super) failure_count: u32,
    /// Attempts that ended with a lost consumer or node. The first few are retried immediately.
    pub(super) free_count: u32,
    /// Total attempts.
    pub(super) count: u32,
    /// The reason why the last attempt ended.
    pub(super) reason: String,
    /// The dump source on which the range last failed.
    pub(super) avoid: Option<String>,
    /// The node on which the range last failed.
    pub(super) avoid_node: Option<String>,
}

/// The next range to assign.
#[derive(Debug)]
pub(super) struct Work {
    pub(super) table: u32,
    pub(super) extent: Extent,
    pub(super) attempts: Attempts,
}

impl Job {
    pub(super) fn new(dump: Arc<Dump>) -> Self {
        let tables = dump.tables.iter().map(|table| TableState::new(table));
        Self {
            tables: tables.collect(),
            dump,
            first_open: 0,
            retries: BTreeMap::new(),
            last_retry: 0,
            cool_down: Duration::ZERO,
            not_before: Duration::ZERO,
            late_count: 0,
            late_until: Duration::ZERO,
            paid_until: Duration::ZERO,
            reading: 0,
            stretch: 1,
            pulled_at: None,
            starved_until: None,
            last_ticket: 0,
            given_up_count: 0,
            meter: Meter::default(),
        }
    }

    /// Updates the job from the dump's cluster state.
    pub(super) fn update(&mut self, dump: &Arc<Dump>) {
        if Arc::ptr_eq(&self.dump, dump) {
            return;
        }
        let mut retried = Vec::new();
        let pairs = self.dump.tables.iter().zip(&dump.tables);
        for (index, ((old, new), table_state)) in pairs.zip(&mut self.tables).enumerate() {
            if Arc::ptr_eq(old, new) {
                continue;
            }
            if table_state.generation != new.generation {
                *table_state = TableState::new(new);
            }
            table_state.cutter.skip_done(new);
            table_state.is_read = new.is_read();
            if new.failure.is_some() {
                table_state.has_pending_effect = false;
            }
            if old.failure.is_some() && new.failure.is_none() {
                retried.push(index);
            }
        }
        self.dump = Arc::clone(dump);
        if !retried.is_empty() {
            self.first_open = 0;
            self.reset_retries(&retried);
        }
        let tables = &self.dump.tables;
        self.retries.retain(|_, retry| {
            let table = usize::try_from(retry.table).ok();
            let table = table.and_then(|index| tables.get(index));
            table.is_some_and(|table| {
                table.generation == retry.generation && !is_finished(table, retry.extent)
            })
        });
    }

    /// Clears the retry history of these tables' ranges, and makes them due immediately.
    fn reset_retries(&mut self, tables: &[usize]) {
        for ((due, number), mut retry) in std::mem::take(&mut self.retries) {
            let is_retried =
                usize::try_from(retry.table).is_ok_and(|table| tables.contains(&table));
            if is_retried {
                retry.attempts = Attempts::default();
                self.retries.insert((Duration::ZERO, number), retry);
            } else {
                self.retries.insert((due, number), retry);
            }
        }
    }

    /// Skips a range that is still being read or recorded when its dump is added to the schedule
    /// again.
    pub(super) fn skip(&mut self, table: u32, generation: u32, extent: Extent) {
        let Ok(index) = usize::try_from(table) else {
            return;
        };
        let (table, entry) = (self.dump.tables.get(index), self.tables.get_mut(index));
        if let (Some(table), Some(entry)) = (table, entry)
            && table.generation == generation
        {
            match extent {
                Extent::Pages(pages) => entry.cutter.skip(table, pages),
                Extent::Sweep { .. } => entry.is_sweep_taken = true,
            }
        }
    }

    /// Returns the dump's sort key: highest priority first, then least recently served.
    pub(super) fn sort_key(&self) -> (std::cmp::Reverse<i32>, u64, u64) {
        let priority = std::cmp::Reverse(self.dump.options.priority);
        (priority, self.last_ticket, self.dump.id.0)
    }

    pub(super) fn is_active(&self) -> bool {
        self.dump.state == DumpState::Active
    }

    /// Returns whether the dump's consumer has pulled recently.
    pub(super) fn was_pulled_recently(&self, now: Duration) -> bool {
        self.pulled_at
            .is_some_and(|at| now < at + CONSUMER_IDLE_TIMEOUT)
    }

    /// Returns whether the dump is reading ranges, or would be if there were capacity.
    pub(super) fn is_wanted(&self, now: Duration) -> bool {
        self.is_active() && (self.reading > 0 || self.was_pulled_recently(now))
    }

    pub(super) fn is_starved(&self, now: Duration) -> bool {
        self.is_active() && self.starved_until.is_some_and(|until| now < until)
    }

    /// Returns the earliest time at which the cool-down, back-off and rate limit allow another
    /// range.
    pub(super) fn pace(&self) -> Duration {
        self.not_before.max(self.paid_until).max(self.late_until)
    }

    /// Returns whether the dump's own limits allow another range now.
    pub(super) fn may_begin(&self, now: Duration) -> bool {
        self.is_active() && self.reading < self.dump.options.parallel && self.pace() <= now
    }

    /// Returns whether a range is ready to be assigned.
    pub(super) fn has_work(&self, now: Duration) -> bool {
        self.next_retry(now).is_some() || self.fresh_table(None).is_some()
    }

    /// Returns whether a range is ready to be read from `replica`.
    pub(super) fn has_work_on(&self, replica: &ReplicaState, now: Duration) -> bool {
        let on = Some(replica);
        replica.is_of(&self.dump.source)
            && (self.due_retry(on, now).is_some() || self.fresh_table(on).is_some())
    }

    /// Returns the retry that is due first.
    pub(super) fn next_retry(&self, now: Duration) -> Option<&Retry> {
        self.due_retry(None, now)
            .and_then(|key| self.retries.get(&key))
    }

    fn due_retry(&self, on: Option<&ReplicaState>, now: Duration) -> Option<(Duration, u64)> {
        let is_there = |table| {
            on.zip(self.dump.table(table))
                .is_none_or(|(on, table)| on.has_pages_of(table))
        };
        let mut due = self.retries.range(..=(now, u64::MAX));
        due.find(|(_, retry)| self.may_read(retry.table) && is_there(retry.table))
            .map(|(key, _)| *key)
    }

    /// Takes the next range to assign. Retries come first, then each table's pages and its sweep,
    /// table by table. `rate` is the rate that the dump source grants to the range.
    pub(super) fn take_work(
        &mut self,
        on: &ReplicaState,
        rate: Option<u64>,
        now: Duration,
    ) -> Option<Work> {
        if let Some(key) = self.due_retry(Some(on), now) {
            let retry = self.retries.remove(&key)?;
            return Some(Work {
                table: retry.table,
                extent: retry.extent,
                attempts: retry.attempts,
            });
        }
        self.skip_closed();
        let index = self.fresh_table(Some(on))?;
        let range_bytes = self.range_bytes(rate);
        let table = self.dump.tables.get(index)?;
        let entry = self.tables.get_mut(index)?;
        let extent = match entry.cutter.next(table, range_bytes) {
            Some(pages) => Extent::Pages(pages),
            None => {
                entry.is_sweep_taken = true;
                let since_xid = table.layout.since_xid;
                Extent::Sweep { since_xid }
            }
        };
        Some(Work {
            table: u32::try_from(index).ok()?,
            extent,
            attempts: Attempts::default(),
        })
    }

    /// Returns the range size: the configured size, increased for a fast dump and reduced under a
    /// low rate limit.
    fn range_bytes(&self, rate: Option<u64>) -> u64 {
        let options = &self.dump.options;
        let rates = options.rate_bytes_per_second.into_iter().chain(rate);
        let step = rates.map(|rate| bytes_in(rate, RATE_STEP)).min();
        let least = DumpOptions::RANGE_BYTES_LIMITS.0;
        let wanted = cut::base_bytes(options).saturating_mul(self.stretch.into());
        wanted.min(step.unwrap_or(u64::MAX).max(least))
    }

    fn fresh_table(&self, on: Option<&ReplicaState>) -> Option<usize> {
        let pairs = self.dump.tables.iter().zip(&self.tables).enumerate();
        let is_fresh = |table: &DumpTable, table_state: &TableState| {
            if table.failure.is_some()
                || table_state.has_pending_effect
                || on.is_some_and(|on| !on.has_pages_of(table))
            {
                return false;
            }
            let wants_sweep = table.needs_sweep && !table.sweep_done;
            let may_sweep = table_state.is_read && wants_sweep && !table_state.is_sweep_taken;
            may_sweep || table_state.cutter.has_next(table)
        };
        pairs
            .skip(self.first_open)
            .find(|(_, (table, table_state))| is_fresh(table, table_state))
            .map(|(index, _)| index)
    }

    fn skip_closed(&mut self) {
        let rest = self.dump.tables.iter().skip(self.first_open);
        let is_closed = |table: &&Arc<DumpTable>| table.failure.is_some() || table.is_done();
        self.first_open += rest.take_while(is_closed).count();
    }

    /// Charges the range's estimated size against the dump's rate limit.
    pub(super) fn charge(&mut self, work: &Work, now: Duration) -> u64 {
        let guess = match (work.extent, self.dump.table(work.table)) {
            (Extent::Pages(pages), Some(table)) => cut::estimate_bytes(table, pages),
            _ => 0,
        };
        self.pay(now, guess, 0);
        guess
    }

    /// Corrects an estimated charge to the bytes actually delivered.
    pub(super) fn settle_charge(&mut self, now: Duration, charged: u64, delivered: u64) {
        self.pay(now, delivered, charged);
    }

    fn pay(&mut self, now: Duration, bytes: u64, paid: u64) {
        let Some(rate) = self.dump.options.rate_bytes_per_second else {
            return;
        };
        let from = self
            .paid_until
            .max(if paid == 0 { now } else { Duration::ZERO });
        let until = from.saturating_add(time(bytes, rate));
        self.paid_until = until.saturating_sub(time(paid, rate));
    }

    /// Returns the rate limit for a range assigned now: the dump's rate divided by the number of
    /// ranges being read. Running ranges keep their earlier share. Charging keeps the total within
    /// the rate.
    pub(super) fn rate_share(&self) -> Option<u64> {
        let rate = self.dump.options.rate_bytes_per_second?;
        Some((rate / u64::from(self.reading.max(1))).max(1))
    }

    /// Queues a range for a retry at `due`.
    pub(super) fn requeue(&mut self, due: Duration, retry: Retry) {
        let table = self.dump.table(retry.table);
        if table.is_some_and(|table| {
            table.generation == retry.generation && !is_finished(table, retry.extent)
        }) {
            self.last_retry += 1;
            self.retries.insert((due, self.last_retry), retry);
        }
    }

    pub(super) fn set_pending_effect(&mut self, table: u32, is_pending: bool) {
        if let Some(entry) = self.table_state_mut(table) {
            entry.has_pending_effect = is_pending;
        }
    }

    pub(super) fn has_pending_effect(&self, table: u32) -> bool {
        let index = usize::try_from(table).ok();
        index
            .and_then(|index| self.tables.get(index))
            .is_some_and(|entry| entry.has_pending_effect)
    }

    /// Returns whether a table's ranges may be assigned.
    fn may_read(&self, table: u32) -> bool {
        let has_failed = |table: &DumpTable| table.failure.is_some();
        !self.has_pending_effect(table) && !self.dump.table(table).is_some_and(has_failed)
    }

    pub(super) fn is_sweep_taken(&self, table: u32) -> bool {
        let index = usize::try_from(table).ok();
        index
            .and_then(|index| self.tables.get(index))
            .is_some_and(|entry| entry.is_sweep_taken)
    }

    fn table_state_mut(&mut self, table: u32) -> Option<&mut TableState> {
        self.tables.get_mut(usize::try_from(table).ok()?)
    }

    /// Returns the times at which work may become due.
    pub(super) fn due_times(&self) -> impl Iterator<Item = Duration> {
        // One wake-up per due time is enough. The caller ignores past times, which were already
        // signalled.
        let retries = self.retries.keys().map(|(due, _)| *due);
        retries.chain([self.pace()]).chain(self.starved_until)
    }
}

/// Returns whether the cluster state has a range as finished. Another controller may have recorded
/// it.
fn is_finished(table: &DumpTable, extent: Extent) -> bool {
    match extent {
        Extent::Pages(pages) => table.done.contains(pages),
        Extent::Sweep { .. } => table.sweep_done,
    }
}

/// Returns the bytes that `rate` allows in `time`.
fn bytes_in(rate: u64, time: Duration) -> u64 {
    let bytes = u128::from(rate) * time.as_millis() / 1_000;
    u64::try_from(bytes).unwrap_or(u64::MAX)
}

/// The scheduler's state for one dump source.
#[derive(Debug, Default)]
pub(super) struct ReplicaState {
    pub(super) definition: Option<Replica>,
    pub(super) health: ReplicaHealth,
    /// Number of ranges being read from this dump source.
    pub(super) reading: u32,
    pub(super) last_ticket: u64,
    pub(super) rates: RateLimiter,
    /// The time since which no node can read this dump source.
    pub(super) unavailable_since: Option<Duration>,
}

impl ReplicaState {
    /// Returns whether this dump source has the pages on which `table` was planned.
    pub(super) fn has_pages_of(&self, table: &DumpTable) -> bool {
        let logical = self.definition.as_ref().filter(|it| it.is_logical());
        logical.map(|it| &it.name) == table.wanted.pin().map(|pin| &pin.replica)
    }

    pub(super) fn is_of(&self, source: &str) -> bool {
        self.definition
            .as_ref()
            .is_some_and(|replica| replica.source == source)
    }

    pub(super) fn ranges_max(&self) -> u32 {
        self.definition
            .as_ref()
            .map_or(0, |replica| replica.ranges_max)
    }

    /// Returns the used share of the concurrency limit, in thousandths.
    pub(super) fn load(&self) -> u32 {
        self.reading.saturating_mul(1_000) / self.ranges_max().max(1)
    }
}

/// Measures a dump's recent throughput.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// Per-second buckets of (second, rows, bytes), newest last.
    seconds: VecDeque<(u64, u64, u64)>,
}

/// The averaging window. Long enough to cover several ranges, and short enough to show a stall
/// quickly.
const METER_SECONDS: u64 = 10;

impl Meter {
    pub(super) fn add(&mut self, now: Duration, row_count: u64, bytes: u64) {
        let second = now.as_secs();
        match self.seconds.back_mut() {
            Some((last, rows, sum)) if *last == second => {
                *rows = rows.saturating_add(row_count);
                *sum = sum.saturating_add(bytes);
            }
            _ => self.seconds.push_back((second, row_count, bytes)),
        }
        self.forget(second);
    }

    fn forget(&mut self, second: u64) {
        while let Some((first, ..)) = self.seconds.front() {
            if first + METER_SECONDS > second {
                break;
            }
            self.seconds.pop_front();
        }
    }

    /// Returns rows per second and bytes per second.
    pub(super) fn rates(&self, now: Duration) -> (u64, u64) {
        let second = now.as_secs();
        let recent = || {
            let seconds = self.seconds.iter();
            seconds.filter(move |(at, ..)| at + METER_SECONDS > second)
        };
        let Some((first, ..)) = recent().next() else {
            return (0, 0);
        };
        let span = (second - first + 1).min(METER_SECONDS);
        let rows: u64 = recent().map(|(_, rows, _)| rows).sum();
        let bytes: u64 = recent().map(|(.., bytes)| bytes).sum();
        (rows / span, bytes / span)
    }
}

/// Returns the back-off before a range is retried, excluding the cool-down: 2, 4, 8 … seconds.
pub(super) fn back_off(failure_count: u32) -> Duration {
    let exponent = failure_count.clamp(1, BACK_OFF_EXPONENT_MAX);
    Duration::from_secs(1 << exponent)
}

/// Work that the scheduler asks the controller to do. The controller performs it and proposes the
/// result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Read the table's current layout and start a new generation.
    Replan {
        dump: DumpId,
        /// Index of the table.
        table: u32,
        /// The generation being replaced.
        generation: u32,
    },
    /// Mark the table as failed.
    Fail {
        dump: DumpId,
        /// Index of the table.
        table: u32,
        generation: u32,
        failure: TableFailure,
    },
}

impl Effect {
    /// Returns the dump ID, table index and generation.
    #[must_use]
    pub const fn target(&self) -> (DumpId, u32, u32) {
        match self {
            Self::Replan {
                dump,
                table,
                generation,
            }
            | Self::Fail {
                dump,
                table,
                generation,
                ..
            } => (*dump, *table, *generation),
        }
    }
}

/// A queued effect with its due time and retry state.
#[derive(Debug)]
pub(super) struct QueuedEffect {
    pub(super) effect: Effect,
    pub(super) due: Duration,
    pub(super) is_running: bool,
    pub(super) failure_count: u32,
}

//! Handles the end of a range: records it, retries it, or replans or fails its table.

use std::time::Duration;

use super::{
    Running, Schedule,
    state::{Effect, Job, QueuedEffect, ReplicaState, Retry, back_off},
};
use crate::{
    cluster::{DumpTable, FinishedRange, TableFailure},
    codes,
    dump::{DumpId, cut},
};

/// Disconnects increase a range's back-off at most this many times, up to 32 s. A sink disconnects after each failed
/// write of a large row, and must not wait for minutes once its target is back.
const PAUSES_MAX: u32 = 5;

/// A table fails after this many read errors of one range. With back-off, that is about 15 minutes
/// on a dump source that appears healthy.
pub const RANGE_ATTEMPTS_MAX: u32 = 10;

/// Number of immediate retries of a range whose consumer disconnected. Later retries use back-off,
/// because a row in the range may be what crashes the consumer.
pub(super) const IMMEDIATE_RETRIES_MAX: u32 = 3;

/// The reason why a range was returned unfinished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RangeFailure {
    /// The consumer disconnected.
    Disconnected,
    /// No sufficiently recent snapshot was available in time. Any other range would currently fail
    /// too. Holds the reason.
    TooOld(String),
    /// The consumer requeued a row, or accepted no rows for too long. Holds the reason.
    Consumer(String),
    /// A read error, which may be transient.
    ReadError(TableFailure),
    /// The reading node is down or did not accept the range. The range itself is not at fault.
    NodeLost(String),
    /// The table was rewritten.
    Rewritten(String),
    /// A permanent error in reading the table.
    Permanent(TableFailure),
}

impl Schedule {
    /// Records that a range has been fully read, and frees its concurrency slot while its rows are
    /// still being delivered. Returns whether a slot was freed. With a cool-down the slot stays
    /// occupied, because the pause starts only after the range is finished.
    pub fn read(&mut self, ticket: u64) -> bool {
        let Some(range) = self.running.get_mut(&ticket) else {
            return false;
        };
        let job = self.jobs.get_mut(&range.dump);
        if range.is_read || job.as_ref().is_some_and(|job| !job.cool_down.is_zero()) {
            return false;
        }
        range.is_read = true;
        release_capacity(
            job,
            self.replicas.get_mut(&range.placement.replica),
            range.share,
        );
        true
    }

    /// Records that all rows of a range were acknowledged. Returns the range to propose, or `None`
    /// if the ticket is not running. The caller must then call [`Self::recorded`] or
    /// [`Self::not_recorded`].
    ///
    /// Zero rows and zero bytes mean that the gateway does not report counts. The estimated charge
    /// then stands.
    pub fn finished(
        &mut self,
        ticket: u64,
        row_count: u64,
        bytes: u64,
        now: Duration,
    ) -> Option<FinishedRange> {
        let running = self.release(ticket)?;
        let read = if row_count == 0 && bytes == 0 {
            running.charged
        } else {
            bytes
        };
        if let Some(entry) = self.replicas.get_mut(&running.placement.replica) {
            let paid = running.replica_charged;
            entry.rates.settle(paid, if paid == 0 { 0 } else { read });
        }
        if let Some(job) = self.jobs.get_mut(&running.dump) {
            job.not_before = job.not_before.max(now + job.cool_down);
            job.late_count = 0;
            job.settle_charge(now, running.charged, read);
            let took = now.saturating_sub(running.since);
            // Do not stretch with a cool-down, which was chosen for ranges of the configured size.
            job.stretch = if job.cool_down.is_zero() {
                cut::stretch(&job.dump.options, job.stretch, took)
            } else {
                1
            };
            job.meter.add(now, row_count, bytes);
        }
        let range = FinishedRange {
            dump: running.dump,
            table: running.table,
            generation: running.generation,
            extent: running.extent,
            row_count,
            bytes,
        };
        self.recording.insert(ticket, running);
        Some(range)
    }

    /// Confirms that a finished range is committed. [`Self::sync`] must already have seen that
    /// state.
    pub fn recorded(&mut self, ticket: u64) {
        self.recording.remove(&ticket);
    }

    /// Reports that a finished range could not be committed. The range is assigned again.
    pub fn not_recorded(&mut self, ticket: u64, reason: &str, now: Duration) {
        if let Some(mut running) = self.recording.remove(&ticket) {
            reason.clone_into(&mut running.attempts.reason);
            running.attempts.pause_count += 1;
            let due = now + back_off(running.attempts.pause_count);
            self.requeue(running, due);
        }
    }

    /// Takes back a range that was not fully acknowledged. Returns whether the ticket was running.
    pub fn give_up(&mut self, ticket: u64, cause: RangeFailure, now: Duration) -> bool {
        let Some(mut running) = self.release(ticket) else {
            return false;
        };
        if let Some(entry) = self.replicas.get_mut(&running.placement.replica) {
            entry
                .rates
                .settle(running.replica_charged, running.read_at_most(now));
        }
        let Some(job) = self.jobs.get_mut(&running.dump) else {
            return true;
        };
        job.given_up_count += 1;
        let tries = &mut running.attempts;
        tries.count += 1;
        tries.reason = reason(&cause);
        let (dump, table, generation) = (running.dump, running.table, running.generation);
        let (mut effect, mut is_free, mut from) = (None, false, now);
        match cause {
            RangeFailure::TooOld(_) => {
                tries.pause_count += 1;
                tries.avoid = Some(running.placement.replica.clone());
                // Delay this range past the dump's back-off, so that other tables go first in case
                // this one is locked.
                from = pause_all(job, now);
            }
            RangeFailure::Disconnected | RangeFailure::NodeLost(_) => {
                tries.free_count += 1;
                is_free = tries.free_count <= IMMEDIATE_RETRIES_MAX;
                tries.pause_count += u32::from(!is_free && tries.pause_count < PAUSES_MAX);
                if matches!(cause, RangeFailure::NodeLost(_)) {
                    tries.avoid_node = Some(running.placement.node.clone());
                }
            }
            RangeFailure::Consumer(_) => tries.pause_count += 1,
            RangeFailure::ReadError(failure) => {
                tries.pause_count += 1;
                tries.failure_count += 1;
                tries.avoid = Some(running.placement.replica.clone());
                tries.avoid_node = Some(running.placement.node.clone());
                if tries.failure_count >= RANGE_ATTEMPTS_MAX {
                    let failure = retries_exhausted(&failure, tries.failure_count);
                    effect = Some(Effect::Fail {
                        dump,
                        table,
                        generation,
                        failure,
                    });
                }
            }
            RangeFailure::Rewritten(what) => {
                let found = job.dump.table(table);
                effect = Some(after_rewrite(found, what, dump, table, generation));
            }
            RangeFailure::Permanent(failure) => {
                effect = Some(Effect::Fail {
                    dump,
                    table,
                    generation,
                    failure,
                });
            }
        }
        let due = if is_free || effect.is_some() {
            now
        } else {
            pause(job, tries.pause_count, from)
        };
        if let Some(effect) = effect {
            self.queue_effect(effect, now);
        }
        self.requeue(running, due);
        true
    }

    /// Returns the next due effect and marks it as running. Report the result with
    /// [`Self::effect_done`].
    pub fn next_effect(&mut self, now: Duration) -> Option<Effect> {
        let is_due = |order: &&mut QueuedEffect| !order.is_running && order.due <= now;
        let order = self.effects.iter_mut().find(is_due)?;
        order.is_running = true;
        Some(order.effect.clone())
    }

    /// Records the result of an effect. A successful one must already be in the cluster state that
    /// [`Self::sync`] has seen. A failed one is retried later.
    pub fn effect_done(&mut self, effect: &Effect, is_done: bool, now: Duration) {
        let is_it = |order: &QueuedEffect| order.effect.target() == effect.target();
        let Some(index) = self.effects.iter().position(is_it) else {
            return;
        };
        if is_done {
            self.effects.remove(index);
            let (dump, table, _) = effect.target();
            if let Some(job) = self.jobs.get_mut(&dump) {
                job.set_pending_effect(table, false);
            }
        } else if let Some(order) = self.effects.get_mut(index) {
            order.is_running = false;
            order.failure_count += 1;
            order.due = now + back_off(order.failure_count);
        }
    }

    /// Returns a dump source that can be queried for the table layouts of `source`.
    #[must_use]
    pub fn replica_for_planning(&self, source: &str) -> Option<&str> {
        let usable = self
            .replicas
            .iter()
            .filter(|(_, entry)| entry.is_of(source));
        let rank = |(name, entry): &(&String, &ReplicaState)| {
            (self.free_ranges(name, entry) == 0, entry.load())
        };
        usable.min_by_key(rank).map(|(name, _)| name.as_str())
    }

    pub(super) fn queue_effect(&mut self, effect: Effect, now: Duration) {
        let (dump, table, generation) = effect.target();
        let Some(job) = self.jobs.get_mut(&dump) else {
            return;
        };
        let is_present = job
            .dump
            .table(table)
            .is_some_and(|found| found.generation == generation && found.failure.is_none());
        if is_present && !job.has_pending_effect(table) {
            job.set_pending_effect(table, true);
            self.effects.push_back(QueuedEffect {
                effect,
                due: now,
                is_running: false,
                failure_count: 0,
            });
        }
    }

    /// Removes a range from the running set and frees its concurrency slots.
    fn release(&mut self, ticket: u64) -> Option<Running> {
        let running = self.running.remove(&ticket)?;
        if !running.is_read {
            let entry = self.replicas.get_mut(&running.placement.replica);
            release_capacity(self.jobs.get_mut(&running.dump), entry, running.share);
        }
        Some(running)
    }

    fn requeue(&mut self, running: Running, due: Duration) {
        if let Some(job) = self.jobs.get_mut(&running.dump) {
            let retry = Retry {
                table: running.table,
                generation: running.generation,
                extent: running.extent,
                attempts: running.attempts,
            };
            job.requeue(due, retry);
        }
    }
}

/// Frees the concurrency slots and the rate share of a range that is no longer being read.
fn release_capacity(job: Option<&mut Job>, entry: Option<&mut ReplicaState>, share: u64) {
    if let Some(job) = job {
        job.reading = job.reading.saturating_sub(1);
    }
    if let Some(entry) = entry {
        entry.reading = entry.reading.saturating_sub(1);
        entry.rates.end(share);
    }
}

/// Replans a whole table. A table with explicit page ranges fails, because those page numbers are
/// meaningless after a rewrite.
fn after_rewrite(
    found: Option<&DumpTable>,
    what: String,
    dump: DumpId,
    table: u32,
    generation: u32,
) -> Effect {
    let is_whole = found.is_none_or(|found| found.wanted.ranges().is_none());
    if is_whole {
        return Effect::Replan {
            dump,
            table,
            generation,
        };
    }
    let failure = TableFailure {
        code: codes::dump::PAGES_MOVED.code.to_owned(),
        text: format!("the manually specified page ranges now refer to different rows: {what}"),
    };
    Effect::Fail {
        dump,
        table,
        generation,
        failure,
    }
}

/// Starts a dump's cool-down, and returns when the failed range is due again.
fn pause(job: &mut Job, pause_count: u32, now: Duration) -> Duration {
    job.not_before = job.not_before.max(now + job.cool_down);
    now + job.cool_down + back_off(pause_count)
}

/// Backs off a whole dump and returns the end of the back-off. The delay grows until a range
/// finishes, because each attempt delays the consumer's changes. Ranges that fail together count
/// once.
fn pause_all(job: &mut Job, now: Duration) -> Duration {
    if job.late_until <= now {
        job.late_count += 1;
        job.late_until = now + back_off(job.late_count);
    }
    job.late_until
}

fn reason(cause: &RangeFailure) -> String {
    match cause {
        RangeFailure::Disconnected => "the consumer disconnected".to_owned(),
        RangeFailure::TooOld(reason)
        | RangeFailure::Consumer(reason)
        | RangeFailure::Rewritten(reason)
        | RangeFailure::NodeLost(reason) => reason.clone(),
        RangeFailure::ReadError(failure) | RangeFailure::Permanent(failure) => {
            format!("{}: {}", failure.code, failure.text)
        }
    }
}

fn retries_exhausted(last: &TableFailure, try_count: u32) -> TableFailure {
    TableFailure {
        code: codes::dump::RANGE_FAILED.code.to_owned(),
        text: format!(
            "a range could not be read after {try_count} attempts; last error: {}: {}",
            last.code, last.text
        ),
    }
}

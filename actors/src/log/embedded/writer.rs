//! The embedded change log's writer thread: group commit, segment rotation, epochs and retention.
//!
//! The thread takes all accepted batches, writes the decoder's buffers with one vectored write,
//! syncs once, and publishes the tail. Nothing becomes visible before it is synced.
//!
//! # Invariants
//!
//! - A failed fsync permanently fails the change log. The kernel may have dropped the pages and
//!   marked them clean, so a retry would falsely succeed.
//! - A full disk loses nothing. The group stays in memory and keeps its queue capacity. Once space
//!   is available, the same bytes are written to the same offset.
//! - A segment is used only after all earlier data has been synced.

use std::{
    collections::VecDeque,
    fmt::Debug,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes,
    delivery::ledger::Cursor,
    log::retention::{Retention, Shortage},
    memory::LogReaders,
    slot::confirm::Origin,
};
use tokio::sync::watch;

use super::{
    files::{Lock, is_full},
    index,
    queue::WriterCommand,
    segments::{Active, Segments},
    shared::Shared,
};
use crate::{
    causes::with_causes,
    log::{LogError, LogHealth, Tail, format_gate::FormatGate},
    memory::CacheShare,
};

/// Idle time after which the writer marks the last group as durable in the segment. It is longer
/// than the pause between the groups of a busy change log, where each group records that the
/// previous one is durable.
const MARK_AFTER: Duration = Duration::from_millis(100);

/// How often an idle writer checks for expired segments.
const RETENTION_INTERVAL: Duration = Duration::from_secs(2);

/// How often a writer that is blocked by a full disk retries.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// State of the writer thread.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) segments: Segments,
    pub(super) tail: watch::Sender<Tail>,
    pub(super) committed: watch::Sender<u64>,
    pub(super) retention: Retention,
    pub(super) free_space: FreeSpacePolicy,
    pub(super) compression: Arc<dyn FormatGate>,
    pub(super) cache_share: CacheShare,
    /// Held until the thread ends.
    pub(super) _lock: Lock,
}

/// Reports the progress of a change log's consumers. When disk space is low, only data that all
/// consumers have finished with is removed early.
pub trait Consumers: Debug + Send + Sync {
    /// Returns the last entry of a source's change log that no consumer needs any more, or `None`
    /// if unknown. Called on the writer thread, so it must not block.
    fn consumed_through(&self, source: &str) -> Option<Checkpoint>;

    /// Returns the name and cursor of each consumer of a source, or `None` if unknown. Must not
    /// block.
    fn cursors(&self, source: &str) -> Option<Vec<(String, Arc<Cursor>)>> {
        let _ = source;
        Some(Vec::new())
    }
}

/// A `Consumers` implementation with no information, so nothing is removed early.
#[derive(Clone, Copy, Debug, Default)]
pub struct UnknownConsumers;

impl Consumers for UnknownConsumers {
    fn consumed_through(&self, _: &str) -> Option<Checkpoint> {
        None
    }
}

/// The free disk space target, and the consumers whose unread data takes priority over it.
#[derive(Debug)]
pub(super) struct FreeSpacePolicy {
    pub(super) source: String,
    pub(super) keep_free_percent: u8,
    pub(super) consumers: Arc<dyn Consumers>,
}

impl Writer {
    /// Writes until the change log is closed or fails.
    pub(super) fn run(mut self) {
        let mut retention_checked_at = Instant::now();
        loop {
            let idle = if self.segments.active.is_marked() {
                RETENTION_INTERVAL
            } else {
                MARK_AFTER
            };
            let (mut orders, closing) = self.shared.queue.take(idle);
            let idle = orders.is_empty();
            let written = self.write(&mut orders).and_then(|()| {
                if idle {
                    self.segments.active.mark()?;
                }
                Ok(())
            });
            if let Err(error) = written {
                self.fail(&error);
                return;
            }
            if retention_checked_at.elapsed() >= RETENTION_INTERVAL {
                retention_checked_at = Instant::now();
                self.retain(false);
                // The limit falls when readers are closed, or when other change logs are opened. A write applies it too.
                if idle {
                    self.shared.cache().shrink_to(self.cache_bytes_max(0));
                }
            }
            if closing {
                if let Err(error) = self.segments.active.mark() {
                    tracing::warn!(%error, "cannot mark the last write as durable while closing the change log");
                }
                self.shared.queue.fail("it was closed");
                return;
            }
        }
    }

    /// Executes all commands, waiting while the disk is full. Stops waiting only if the change log
    /// is closed.
    fn write(&mut self, orders: &mut VecDeque<WriterCommand>) -> Result<(), LogError> {
        while let Err(error) = self.try_write(orders) {
            if !is_full(&error) {
                return Err(error);
            }
            // Free the spare segment's space for use now.
            self.segments.discard_spare();
            if self.retain(true) {
                continue;
            }
            self.block(&error);
            if self.shared.queue.wait_for_close(DISK_FULL_RETRY_INTERVAL) {
                orders.clear();
                return Ok(());
            }
        }
        if *self.shared.health.borrow() != LogHealth::Writable {
            tracing::info!(directory = %self.shared.directory.display(), "the change log accepts writes again");
            self.shared.health.send_replace(LogHealth::Writable);
        }
        Ok(())
    }

    /// Executes commands from the front of the queue. Commands that remain in the queue were not
    /// executed.
    fn try_write(&mut self, orders: &mut VecDeque<WriterCommand>) -> Result<(), LogError> {
        self.segments.allows_compression = self.compression.is_allowed();
        while let Some(order) = orders.front() {
            match order {
                WriterCommand::Append(_) => self.write_group(orders)?,
                WriterCommand::Reset { origin, .. } => {
                    let tail = self.reset(*origin)?;
                    if let Some(WriterCommand::Reset { reply, .. }) = orders.pop_front() {
                        reply.send(tail).ok();
                    }
                }
                WriterCommand::Fence { epoch, .. } => {
                    let mut tail = *self.tail.borrow();
                    if *epoch > tail.epoch {
                        tail.epoch = *epoch;
                        self.rotate(&tail, 0)?;
                        self.tail.send_replace(tail);
                    }
                    if let Some(WriterCommand::Fence { reply, .. }) = orders.pop_front() {
                        // The requester may have left. The epoch takes effect anyway.
                        reply.send(tail).ok();
                    }
                }
            }
        }
        Ok(())
    }

    /// Durably writes as many batches from the front of the queue as fit into the segment.
    fn write_group(&mut self, orders: &mut VecDeque<WriterCommand>) -> Result<(), LogError> {
        let mut tail = *self.tail.borrow();
        let batches = orders.iter().map_while(|order| match order {
            WriterCommand::Append(accepted) => Some((&accepted.batch, accepted.epoch)),
            WriterCommand::Fence { .. } | WriterCommand::Reset { .. } => None,
        });
        let group = self.segments.active.frame(batches, &tail)?;
        let Some(needed) = group.blocked_by() else {
            let started = Instant::now();
            self.segments.write(&group)?;
            self.shared.metrics.fsync_seconds.record(started.elapsed());
            self.publish(group.ends(), orders, &mut tail);
            self.segments.prepare_next();
            return Ok(());
        };
        self.rotate(&tail, needed)
    }

    /// Publishes the newly durable batches: first to the cache, then to readers and to callers of
    /// `flush`.
    fn publish(&mut self, ends: Vec<u64>, orders: &mut VecDeque<WriterCommand>, tail: &mut Tail) {
        let (mut number, mut oldest, mut first) = (0, None, None);
        {
            let (mut cache, mut group_bytes) = (self.shared.cache(), 0);
            for end in ends {
                let Some(WriterCommand::Append(accepted)) = orders.pop_front() else {
                    break;
                };
                let batch = accepted.batch;
                first = first.or(batch.span.map(|(first, _)| (first, batch.commit_time)));
                tail.last = batch.span.map(|(_, last)| last).or(tail.last);
                tail.epoch = accepted.epoch;
                tail.resume_lsn = batch.resume_lsn;
                tail.commit_time = tail.commit_time.max(batch.commit_time);
                tail.offset = end;
                number = accepted.number;
                oldest.get_or_insert(accepted.since);
                group_bytes += batch.entries.len();
                cache.push(end, batch);
            }
            cache.shrink_to(self.cache_bytes_max(group_bytes));
        }
        if let Some(first) = first {
            self.shared.earliest().get_or_insert(first);
        }
        self.tail.send_replace(*tail);
        self.committed.send_replace(number);
        let metrics = &self.shared.metrics;
        if let Some(since) = oldest {
            metrics.append_seconds.record(since.elapsed());
        }
        if let Some(last) = tail.last {
            metrics.durable_lsn.set(last.lsn.0 as f64);
        }
    }

    fn cache_bytes_max(&self, group_bytes: usize) -> usize {
        let readers = LogReaders {
            total: Arc::strong_count(&self.shared.readers) - 1,
            lagging: Arc::strong_count(&self.shared.file_readers) - 1,
        };
        readers.tail_cache_bytes(self.cache_share.bytes(), group_bytes)
    }

    /// Starts a segment with the epoch of `tail` and space for a block of `needed` bytes.
    fn rotate(&mut self, tail: &Tail, needed: u64) -> Result<(), LogError> {
        let (closed, segment) = self.segments.rotate(tail, needed)?;
        {
            let mut segments = self.shared.segments.write();
            let segments = segments.as_mut().expect("no code panics under this lock");
            segments.push_back(segment);
        }
        Active::trim(&closed, tail.offset);
        self.retain(false);
        Ok(())
    }

    /// Resets the change log to continue after `origin`. The reset is committed once the new
    /// segment's name is durable. The older segments are removed afterwards.
    fn reset(&mut self, origin: Origin) -> Result<Tail, LogError> {
        let mut tail = *self.tail.borrow();
        tail.last = origin.previous;
        tail.resume_lsn = origin.resume_lsn;
        // Skip one byte, so that no reader is at the new offset and each must check whether it has
        // missed entries.
        tail.offset += 1;
        let segment = self.segments.reset(&tail)?;
        let removed = {
            let mut segments = self.shared.segments.write();
            let segments = segments.as_mut().expect("no code panics under this lock");
            std::mem::replace(&mut **segments, VecDeque::from([segment]))
        };
        *self.shared.earliest() = None;
        self.shared.cache().restart(tail.offset);
        self.tail.send_replace(tail);
        self.segments.remove(removed);
        tracing::info!(
            directory = %self.shared.directory.display(), at = %origin.resume_lsn,
            "the change log was reset"
        );
        Ok(tail)
    }

    /// Returns how much disk space must be freed. With `is_full`, that is at least the size of the
    /// next segments, regardless of the reported free space, because the cause may be a quota.
    fn shortage(&self, is_full: bool) -> Shortage {
        let (space, next) = match self.segments.space() {
            Ok(found) => found,
            Err(error) => {
                tracing::debug!(%error, "cannot determine the free disk space");
                return Shortage::default();
            }
        };
        // On a very large disk, cap the target at the most that the change log could ever use.
        let share = space.bytes / 100 * u64::from(self.free_space.keep_free_percent);
        let wanted = next.max(share.min(self.retention.bytes.unwrap_or(u64::MAX)));
        let missing = wanted.saturating_sub(space.free);
        let bytes = if is_full { missing.max(next) } else { missing };
        let is_short = bytes > 0;
        let was_short = self.shared.is_low_on_space.load(Ordering::Relaxed);
        // Hysteresis: each removed segment frees some space, but that does not mean that the
        // shortage is over.
        if is_short || space.free > 2 * wanted {
            self.shared
                .is_low_on_space
                .store(is_short, Ordering::Relaxed);
        }
        if is_short && !was_short {
            let codes::ErrorCode { code, next, .. } = codes::log::DISK_LOW;
            tracing::warn!(
                source = self.free_space.source,
                code,
                next,
                free = space.free,
                "the disk is nearly full; removing changes early from the change log once all consumers have \
                 them"
            );
        }
        let done = || {
            self.free_space
                .consumers
                .consumed_through(&self.free_space.source)
        };
        Shortage {
            bytes,
            acked: is_short.then(done).flatten(),
        }
    }

    /// Removes expired segments, and further segments if disk space is low. Returns whether any was
    /// removed.
    fn retain(&mut self, is_full: bool) -> bool {
        let shortage = self.shortage(is_full);
        let removed = self.segments.retain(&self.shared, self.retention, shortage);
        let is_any = removed.as_ref().is_ok_and(|expired| expired.count > 0);
        if let Err(error) = removed {
            tracing::warn!(%error, "cannot remove an old change log segment; will retry");
        }
        match index::first_entry(self.tail.borrow().offset, &self.shared.segments()) {
            Ok(first) => {
                let seconds = first.map_or(0.0, |(_, time)| time.unix_micros() as f64 / 1e6);
                self.shared.metrics.oldest_seconds.set(seconds);
                *self.shared.earliest() = first;
            }
            Err(error) => tracing::warn!(%error, "cannot read the first entry of the change log"),
        }
        self.shared.metrics.bytes.set(self.shared.size().0 as f64);
        is_any
    }

    fn block(&self, error: &LogError) {
        let reason = reason(&codes::log::DISK_FULL, error);
        let blocked = LogHealth::Blocked { reason };
        let changed = self.shared.health.send_if_modified(|health| {
            let changes = *health != blocked;
            health.clone_from(&blocked);
            changes
        });
        if changed {
            tracing::error!(health = ?blocked, "cannot write to the change log; the source is waiting");
        }
    }

    fn fail(&self, error: &LogError) {
        let reason = reason(&codes::log::WRITE_FAILED, error);
        tracing::error!(%reason, "the change log has failed");
        self.shared.queue.fail(&reason);
        self.shared
            .health
            .send_replace(LogHealth::Failed { reason });
    }
}

/// Fails the queue however the thread ends, including by a panic, so that no caller keeps waiting.
impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.queue.fail("its writer thread has exited");
    }
}

/// Formats the error code, its title and the full chain of causes.
fn reason(code: &codes::ErrorCode, error: &LogError) -> String {
    format!("{}: {}: {}", code.code, code.title, with_causes(error))
}

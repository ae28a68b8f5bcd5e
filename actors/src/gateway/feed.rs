//! Reads the change log for sessions.
//!
//! Resolves the start position that a consumer requested, and splits the following entries into
//! parts. A part contains the entries that pass the filter, up to the consumer's free capacity. A
//! feed owns the reader of one subscription or one peek.
//!
//! Every position is expressed as *after this checkpoint*, so that saving and reading use the same
//! position.
//!
//! Rows are not copied: a part shares its batch's memory, unless the filter accepted so little that
//! keeping the batch would waste memory.
//!
//! A feed can be given a limit, before which it stops. It detects that nothing more can arrive
//! before the limit when the next entry is past the limit, or when the change log's durable end is
//! past the limit and has been read.

use std::sync::Arc;

use bytes::Bytes;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{
        capture_frame::{begin_commit_time, end_commit_time, is_standalone_message},
        capture_options::StartAt,
        filter::Filter,
        ledger::{BatchBody, Capacity, Cursor, Part, Slot, before},
    },
    log::batch::{Batch, ENTRY_HEADER_BYTES, Entries, Entry, MalformedBatch},
    lsn::{Lsn, PgTime},
};

use crate::{
    clock::now,
    log::{ChangeLog, LogError, LogReader, Start, pulsar::SubscriptionLease},
    memory::MemoryBudget,
};

pub(super) const NO_LIMIT: Lsn = Lsn(u64::MAX);

/// A part shares its batch's memory if at least one in this many bytes is delivered.
const KEEP_ONE_IN: usize = 2;

/// The next item of a feed.
#[derive(Debug)]
pub(super) enum FeedItem {
    Part(Part),
    /// Everything before the limit has been returned.
    Reached,
}

/// A change log reader and the unread rest of its last batch.
pub(super) struct Feed {
    log: Arc<dyn ChangeLog>,
    reader: Box<dyn LogReader>,
    rest: Batch,
    memory: MemoryBudget,
    /// Ordered runs of entries that were acknowledged before the subscription was last loaded.
    acked_runs: Vec<(Checkpoint, Checkpoint)>,
    /// Commit LSN and commit time of the transaction being read.
    transaction: (Lsn, PgTime),
    /// Locks other gateways out of the subscription while this gateway reads it.
    pub(super) lease: Option<SubscriptionLease>,
}

impl std::fmt::Debug for Feed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Feed in {}", self.transaction.0)
    }
}

impl Feed {
    /// Opens a feed of the entries that `cursor` has not acknowledged.
    pub(super) async fn open(
        log: Arc<dyn ChangeLog>,
        cursor: &Cursor,
        memory: &MemoryBudget,
    ) -> Result<Self, LogError> {
        Ok(Self {
            reader: open_after_in(&log, cursor.low_watermark, Some(memory)).await?,
            memory: memory.clone(),
            log,
            rest: Batch::default(),
            acked_runs: cursor.acked_above.clone(),
            transaction: (Lsn::ZERO, PgTime(0)),
            lease: None,
        })
    }

    /// Returns the next part of the change log before `limit`, waiting at the tail. The part may
    /// contain nothing to deliver.
    ///
    /// Cancellation-safe: a dropped call loses nothing.
    pub(super) async fn next(
        &mut self,
        filter: &mut Filter,
        room: Capacity,
        limit: Lsn,
    ) -> Result<FeedItem, LogError> {
        while self.rest.entries.is_empty() {
            if limit == NO_LIMIT {
                self.rest = self.reader.next().await?;
            } else if !self.fill_before(limit).await? {
                return Ok(FeedItem::Reached);
            }
        }
        self.cut(filter, room, limit)
            .map_err(|error| damaged(&error))
    }

    /// Reads the next batch. Returns `false` if there is none and the durable end has reached
    /// `limit`.
    async fn fill_before(&mut self, limit: Lsn) -> Result<bool, LogError> {
        let mut tail = self.log.tail();
        loop {
            // Read the durable end before trying to read a batch. If there is no batch, any future
            // batch is after that end.
            let durable = *tail.borrow_and_update();
            if let Some(batch) = self.reader.try_next().await? {
                self.rest = batch;
                return Ok(true);
            }
            if durable.resume_lsn >= limit {
                return Ok(false);
            }
            self.log.request_progress(limit);
            if tail.changed().await.is_err() {
                // The change log is closed. The reader returns the reason.
                self.rest = self.reader.next().await?;
                return Ok(true);
            }
        }
    }

    fn cut(
        &mut self,
        filter: &mut Filter,
        room: Capacity,
        limit: Lsn,
    ) -> Result<FeedItem, MalformedBatch> {
        let entries = self.rest.entries.clone();
        let mut slots = Vec::with_capacity(room.messages.min(self.rest.entry_count as usize));
        let (mut taken, mut kept_bytes) = (0, 0);
        let mut span: Option<(Checkpoint, Checkpoint)> = None;
        let mut has_restored = false;
        for entry in Entries::new(&entries) {
            if slots.len() >= room.messages || kept_bytes >= room.bytes {
                break;
            }
            let entry = entry?;
            if entry.checkpoint.lsn >= limit {
                break;
            }
            let commit_time = self.commit_time(&entry);
            let offset = taken + ENTRY_HEADER_BYTES;
            taken = offset + entry.payload.len();
            let checkpoint = entry.checkpoint;
            span = Some((span.map_or(checkpoint, |(first, _)| first), checkpoint));
            if self.is_acked(checkpoint) {
                has_restored = true;
            } else if filter.wants(&entry)? {
                kept_bytes += entry.payload.len();
                slots.push(Slot {
                    checkpoint,
                    commit_time,
                    offset: u32::try_from(offset).map_err(|_| MalformedBatch)?,
                    length: u32::try_from(entry.payload.len()).map_err(|_| MalformedBatch)?,
                });
            }
        }
        drop(entries);
        let bytes = self.rest.entries.split_to(taken);
        let Some((first, last)) = span else {
            return Ok(FeedItem::Reached);
        };
        Ok(FeedItem::Part(Part {
            first,
            last,
            commit_time: self.rest.commit_time,
            body: Arc::new(body(bytes, slots, kept_bytes, &self.memory)),
            has_restored,
        }))
    }

    /// Returns whether the entry was acknowledged before the subscription was last loaded.
    fn is_acked(&mut self, checkpoint: Checkpoint) -> bool {
        while let Some((first, last)) = self.acked_runs.first() {
            if checkpoint > *last {
                self.acked_runs.remove(0);
            } else {
                return checkpoint >= *first;
            }
        }
        false
    }

    /// Returns the commit time of the entry's transaction. It comes from the Begin entry or, if
    /// reading started after that, from the Commit entry or the batch. It is zero for a message outside any transaction.
    fn commit_time(&mut self, entry: &Entry<'_>) -> PgTime {
        if let Some(time) = begin_commit_time(entry) {
            self.transaction = (entry.checkpoint.lsn, time);
        } else if self.transaction.0 != entry.checkpoint.lsn {
            if is_standalone_message(entry) {
                return PgTime(0);
            }
            self.transaction = (entry.checkpoint.lsn, self.look_ahead(entry.checkpoint.lsn));
        }
        self.transaction.1
    }

    fn look_ahead(&self, lsn: Lsn) -> PgTime {
        let entries = self.rest.iter().map_while(Result::ok);
        let mut own = entries.filter(|entry| entry.checkpoint.lsn == lsn);
        own.find_map(|entry| end_commit_time(&entry))
            .unwrap_or(self.rest.commit_time)
    }
}

/// Shares the batch's memory, or copies the delivered entries if they are only a small part of it.
fn body(bytes: Bytes, mut slots: Vec<Slot>, kept_bytes: usize, memory: &MemoryBudget) -> BatchBody {
    // Free unused capacity, or a small part would keep a `slots` vector sized for the whole batch.
    if slots.len() < slots.capacity() / 2 {
        slots.shrink_to_fit();
    }
    let whole = BatchBody { bytes, slots };
    if kept_bytes * KEEP_ONE_IN >= whole.bytes.len() {
        whole
    } else {
        let mut copy = whole.compact(|_| true);
        copy.bytes = memory.track(copy.bytes);
        copy
    }
}

fn damaged(error: &MalformedBatch) -> LogError {
    LogError::Closed {
        reason: error.to_string(),
    }
}

/// Returns the cursor just before the position that `start` names. A time after the newest
/// transaction resolves to the tail.
pub(super) async fn find_position(
    log: &Arc<dyn ChangeLog>,
    start: StartAt,
    memory: &MemoryBudget,
) -> Result<Cursor, LogError> {
    let low_watermark = match start {
        StartAt::Latest => end_of(log).0,
        StartAt::Earliest => memory.limit_searches(find_earliest(log)).await?,
        StartAt::Lsn(lsn) => {
            drop(log.open_throttled_reader(Start::AtLsn(lsn), memory).await?);
            before(Checkpoint::new(lsn, 0))
        }
        StartAt::After(checkpoint) => {
            drop(open_after_in(log, checkpoint, Some(memory)).await?);
            checkpoint
        }
        StartAt::Time(time) => memory.limit_searches(find_time(log, time)).await?,
        StartAt::Ago(ago) => {
            let ago = i64::try_from(ago.as_micros()).unwrap_or(i64::MAX);
            let time = PgTime(now().0.saturating_sub(ago));
            memory.limit_searches(find_time(log, time)).await?
        }
    };
    Ok(Cursor {
        low_watermark,
        acked_above: Vec::new(),
    })
}

/// Reads the first entry, because a broker removes entries without notifying the change log.
async fn find_earliest(log: &Arc<dyn ChangeLog>) -> Result<Checkpoint, LogError> {
    let batch = log.open_reader(Start::Earliest).await?.try_next().await?;
    let first = batch.and_then(|batch| batch.span).map(|(first, _)| first);
    let earliest = first.max(log.extent().earliest);
    Ok(earliest.map(before).unwrap_or_default())
}

/// Returns whether the entries that follow `low_watermark` are still on some node.
pub(super) async fn is_readable(
    log: &Arc<dyn ChangeLog>,
    low_watermark: Checkpoint,
) -> Result<bool, LogError> {
    let first = async { open_after(log, low_watermark).await?.try_next().await };
    match first.await {
        Ok(_) => Ok(true),
        Err(LogError::Removed { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

async fn find_time(log: &Arc<dyn ChangeLog>, time: PgTime) -> Result<Checkpoint, LogError> {
    let (at_tail, _) = end_of(log);
    let mut reader = log.open_reader(Start::AtTime(time)).await?;
    while let Some(batch) = reader.try_next().await? {
        if let Some((first, _)) = batch.span {
            return Ok(before(first));
        }
    }
    Ok(at_tail)
}

/// Returns the checkpoint and the commit time of the last durable entry in the change log.
pub(super) fn end_of(log: &Arc<dyn ChangeLog>) -> (Checkpoint, PgTime) {
    let tail = *log.tail().borrow();
    (tail.last.unwrap_or_default(), tail.commit_time)
}

/// Opens a reader after `low_watermark`.
///
/// If `low_watermark` is immediately before the earliest entry, nothing is lost. The change log still
/// reports it as removed, because it cannot know which entries retention deleted, so this function
/// starts at the earliest entry instead.
pub(super) async fn open_after(
    log: &Arc<dyn ChangeLog>,
    low_watermark: Checkpoint,
) -> Result<Box<dyn LogReader>, LogError> {
    open_after_in(log, low_watermark, None).await
}

/// Like [`open_after`]. With `memory`, the reader is throttled.
async fn open_after_in(
    log: &Arc<dyn ChangeLog>,
    low_watermark: Checkpoint,
    memory: Option<&MemoryBudget>,
) -> Result<Box<dyn LogReader>, LogError> {
    let open = |start| match memory {
        Some(memory) => log.open_throttled_reader(start, memory),
        None => log.open_reader(start),
    };
    match open(Start::After(low_watermark)).await {
        Err(LogError::Removed { asked, earliest }) if before(earliest) <= low_watermark => {
            let reader = open(Start::Earliest).await?;
            // Retention may have removed more entries between the two calls.
            match log.extent().earliest {
                Some(earliest) if before(earliest) > low_watermark => {
                    Err(LogError::Removed { asked, earliest })
                }
                _ => Ok(reader),
            }
        }
        opened => opened,
    }
}

//! The Pulsar change log's reader. Reads from the tail cache if possible, and from the topic
//! otherwise.
//!
//! An idle reader at the tail holds only a position and a watch. A lagging reader has a cursor in
//! the topic, on its own connection, until it has caught up.

use std::{collections::VecDeque, future::Future, pin::Pin, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::ledger,
    log::{batch::Batch, topic_continuity::Continuity},
    lsn::{Lsn, PgTime},
};
use tokio::sync::watch;

use super::{
    cursor::{Cursor, EntryId, From, entry_id_of},
    entry::{Decoder, Stored},
    error::PulsarError,
    seek::seek,
    shared::Shared,
};
use crate::{
    clock::seconds_since,
    log::{LogError, LogReader, Start, Tail, merge::Merger, skip::Skip},
};

/// Allowance for clock skew when seeking by time. The broker knows only the publish time, which is
/// later than the commit time unless the clocks differ.
const CLOCK_SKEW_SECS: f64 = 120.0;

type Opening = Pin<Box<dyn Future<Output = Result<Cursor, PulsarError>> + Send>>;

pub(super) struct TopicReader {
    shared: Arc<Shared>,
    tail: watch::Receiver<Tail>,
    /// Entries up to and including this one can be removed without the reader missing any.
    passed: Option<Checkpoint>,
    /// Any first entry is acceptable, because the start position did not refer to a specific entry.
    accepts_any_start: bool,
    skip: Skip,
    start: Start,
    ready: VecDeque<Batch>,
    source: Source,
    /// The ledger of the previous entry that the current cursor returned.
    ledger: Option<u64>,
}

/// The result of [`TopicReader::fill`].
pub(super) enum Filled {
    Batch(Batch),
    /// The reader is at the durable end.
    End,
    /// The next entry is only in the topic, and the reader may not open a cursor.
    NeedsCursor,
}

/// Readers at equal positions get the same entries from the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Position {
    passed: Option<Checkpoint>,
    accepts_any_start: bool,
    /// The requested start time. It applies only while `accepts_any_start` is set.
    start_time: Option<PgTime>,
}

impl Position {
    pub(super) const fn after(last: Checkpoint) -> Self {
        Self {
            passed: Some(last),
            accepts_any_start: false,
            start_time: None,
        }
    }
}

/// The current origin of a reader's entries.
enum Source {
    Memory,
    Opening(Opening),
    Topic(Box<Cursor>, Decoder),
}

impl TopicReader {
    pub(super) fn open(shared: Arc<Shared>, start: Start) -> Result<Self, LogError> {
        shared.check_start(start)?;
        let tail = shared.tail.subscribe();
        let end = *tail.borrow();
        let low_watermark = shared
            .last_removed()
            .map(|(low_watermark, _)| low_watermark);
        let (passed, skip) = match start {
            Start::Earliest => (low_watermark, Skip::Nothing),
            Start::Latest => (end.last, Skip::Nothing),
            // The time is after the newest entry, so start at the tail. A seek on the broker would
            // wait for the next message, even if the caller does not want to wait.
            Start::AtTime(time) if end.commit_time < time => (end.last, Skip::Before(time)),
            Start::After(checkpoint) => (Some(checkpoint), Skip::Through(checkpoint)),
            Start::AtLsn(lsn) => {
                let passed = lsn.0.checked_sub(1);
                let passed = passed.map(|lsn| Checkpoint::new(Lsn(lsn), u32::MAX));
                (passed.max(low_watermark), Skip::before_lsn(lsn))
            }
            Start::AtTime(time) => (low_watermark, Skip::Before(time)),
        };
        Ok(Self {
            shared,
            tail,
            passed,
            accepts_any_start: matches!(start, Start::Earliest | Start::AtTime(_)),
            skip,
            start,
            ready: VecDeque::new(),
            source: Source::Memory,
            ledger: None,
        })
    }

    pub(super) const fn position(&self) -> Position {
        Position {
            passed: self.passed,
            accepts_any_start: self.accepts_any_start,
            start_time: match self.start {
                Start::AtTime(time) if self.accepts_any_start => Some(time),
                Start::AtTime(_)
                | Start::Earliest
                | Start::Latest
                | Start::After(_)
                | Start::AtLsn(_) => None,
            },
        }
    }

    pub(super) const fn has_cursor(&self) -> bool {
        !matches!(self.source, Source::Memory)
    }

    pub(super) fn close_cursor(&mut self) {
        self.source = Source::Memory;
    }

    /// Returns a reader at the same position that skips nothing. This reader must have no unread
    /// batches.
    pub(super) fn fork(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            tail: self.tail.clone(),
            passed: self.passed,
            accepts_any_start: self.accepts_any_start,
            skip: Skip::Nothing,
            start: self.start,
            ready: VecDeque::new(),
            source: Source::Memory,
            ledger: None,
        }
    }

    /// Returns the batches that are read but not returned yet, and the position after them.
    pub(super) fn into_rest(self) -> (VecDeque<Batch>, Position) {
        let position = self.position();
        (self.ready, position)
    }

    /// Advances to `end` over the `batches` that a fork has read. Returns those that are not
    /// skipped.
    pub(super) fn advance(
        &mut self,
        batches: impl Iterator<Item = Batch>,
        end: Position,
    ) -> Result<VecDeque<Batch>, LogError> {
        let mut wanted = VecDeque::new();
        for batch in batches {
            wanted.extend(self.skip.apply(batch).map_err(PulsarError::from)?);
        }
        (self.passed, self.accepts_any_start) = (end.passed, end.accepts_any_start);
        Ok(wanted)
    }

    /// Waits until the tail has changed since the last [`Self::fill`].
    pub(super) async fn tail_changed(&mut self) -> Result<(), LogError> {
        // The change log holds the sender, so this fails only if the change log was dropped.
        self.tail.changed().await.map_err(|_| LogError::Closed {
            reason: "it was dropped".to_owned(),
        })
    }

    /// Reads the next durable batch. Cancellation-safe.
    pub(super) async fn fill(&mut self, may_open_cursor: bool) -> Result<Filled, LogError> {
        loop {
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Filled::Batch(batch));
            }
            self.shared.check_passed(self.passed)?;
            let tail = *self.tail.borrow_and_update();
            if tail.last <= self.passed {
                return Ok(Filled::End);
            }
            let cached = self.shared.lock().cache.read(self.passed);
            if let Some((batches, _)) = cached {
                self.source = Source::Memory;
                self.accepts_any_start = false;
                self.take_all(batches)?;
                continue;
            }
            match &mut self.source {
                Source::Memory if !may_open_cursor => return Ok(Filled::NeedsCursor),
                Source::Memory => self.source = Source::Opening(self.seek()),
                Source::Opening(opening) => {
                    let opened = opening.await;
                    self.source = Source::Memory;
                    self.source = Source::Topic(Box::new(opened?), Decoder::new()?);
                    self.ledger = None;
                }
                Source::Topic(cursor, decoder) => match cursor.next_stored().await {
                    Ok(Some(found)) => {
                        let stored = decoder.decode(&found.metadata, found.payload, self.passed)?;
                        self.take(stored, entry_id_of(&found.id))?;
                    }
                    Ok(None) if self.accepts_any_start => self.passed = tail.last,
                    // The change log has more entries, but the topic no longer contains them.
                    Ok(None) => {
                        let last = tail.last.unwrap_or_default();
                        self.shared.note_removed(last, tail.commit_time);
                    }
                    Err(error) => {
                        self.source = Source::Memory;
                        return Err(error.into());
                    }
                },
            }
        }
    }

    /// Opens a cursor at or before the next entry.
    fn seek(&self) -> Opening {
        let shared = Arc::clone(&self.shared);
        let (passed, start) = (self.passed, self.start);
        let is_anywhere = self.accepts_any_start;
        Box::pin(async move {
            let service = &shared.service;
            match (passed, start) {
                (_, Start::AtTime(time)) if is_anywhere => {
                    let ago = seconds_since(time) + CLOCK_SKEW_SECS;
                    Cursor::open(service, &From::Ago(ago as u64)).await
                }
                (Some(passed), _) if !shared.is_near_beginning(passed) => {
                    match shared.entry_id_near(passed) {
                        Some(entry_id) => Cursor::open(service, &From::Entry(entry_id)).await,
                        None => seek(service, passed, shared.idle()).await,
                    }
                }
                _ => Cursor::open(service, &From::Earliest).await,
            }
        })
    }

    /// Accepts a topic entry. Fails if entries are missing before it.
    fn take(&mut self, stored: Stored, entry_id: EntryId) -> Result<(), LogError> {
        let Stored {
            batch,
            label,
            summary,
        } = stored;
        let after = label.and_then(|label| label.after);
        let position = self.passed.unwrap_or_default();
        let is_lost = match (after, &summary) {
            _ if self.accepts_any_start => false,
            (Some(after), _) => after > position,
            (None, Some(summary)) if self.ledger != Some(entry_id.0) => {
                // A label without a predecessor marks our first entry. Trust it unless the reader
                // has seen an earlier entry.
                let is_first = label.is_some() && position.seq == u32::MAX;
                let is_expected = self.ledger.is_some() || is_first;
                self.shared
                    .check_continuity(position, entry_id.0, summary, is_expected)
                    == Continuity::Lost
            }
            (None, _) => false,
        };
        if is_lost {
            // Report the position after the missing range, so that a consumer can seek past it.
            let next = after.map(ledger::after).unwrap_or_default();
            let earliest = summary.map_or(next, |summary| summary.first);
            let asked = position.to_string();
            self.source = Source::Memory;
            return Err(LogError::Removed { asked, earliest });
        }
        self.accepts_any_start = false;
        self.passed = self.passed.max(after);
        self.ledger = Some(entry_id.0);
        self.shared.note_entry(entry_id.0, summary);
        if let Some((_, last)) = batch.span {
            self.shared.record_entry_id(last, entry_id);
            self.take_all(vec![batch])?;
        }
        Ok(())
    }

    fn take_all(&mut self, batches: Vec<Batch>) -> Result<(), LogError> {
        let mut merger = Merger::default();
        for mut batch in batches {
            if let Some(passed) = self.passed {
                batch = batch.after(passed).map_err(PulsarError::from)?;
            }
            self.passed = batch.span.map(|(_, last)| last).max(self.passed);
            if let Some(batch) = self.skip.apply(batch).map_err(PulsarError::from)? {
                merger.push(batch);
            }
        }
        self.ready = merger.finish();
        Ok(())
    }
}

#[async_trait]
impl LogReader for TopicReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.try_next().await? {
                return Ok(batch);
            }
            self.tail_changed().await?;
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        Ok(match self.fill(true).await? {
            Filled::Batch(batch) => Some(batch),
            Filled::End | Filled::NeedsCursor => None,
        })
    }
}

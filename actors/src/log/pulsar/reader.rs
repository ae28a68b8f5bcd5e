//! A reader of a log in a topic: from memory at the end, from the topic behind it.
//!
//! An idle reader at the end holds a position and a watch, nothing else. One that is behind has a cursor in the
//! topic, over a connection of its own, until it has caught up.

use std::{collections::VecDeque, future::Future, pin::Pin, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::{batch::Batch, checkpoint::Checkpoint, lsn::Lsn};
use tokio::sync::watch;

use super::{
    cursor::{Cursor, Found, From, message_id},
    entry::{Decoder, Stored},
    error::PulsarError,
    seek::seek,
    shared::Shared,
};
use crate::{
    clock::seconds_since,
    log::{LogError, LogReader, Start, Tail, merge::Merger, skip::Skip},
};

/// A broker knows when something was published, which is later than the commit unless the clocks differ.
const CLOCKS_DIFFER_SECS: f64 = 120.0;

type Opening = Pin<Box<dyn Future<Output = Result<Cursor, PulsarError>> + Send>>;

/// See the module.
pub(super) struct TopicReader {
    shared: Arc<Shared>,
    tail: watch::Receiver<Tail>,
    /// Nothing at or before this entry is missed if it is removed.
    passed: Option<Checkpoint>,
    /// Whatever comes first is right: the place was not asked for by an entry.
    is_anywhere: bool,
    skip: Skip,
    start: Start,
    ready: VecDeque<Batch>,
    source: Source,
}

/// Where a reader has its entries from.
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
        let floor = shared.floor().map(|(floor, _)| floor);
        let (passed, skip) = match start {
            Start::Earliest => (floor, Skip::Nothing),
            Start::Latest => (end.last, Skip::Nothing),
            // A broker would wait for the next message, though it may not be asked for one.
            Start::AtTime(time) if end.commit_time < time => (end.last, Skip::Before(time)),
            Start::After(checkpoint) => (Some(checkpoint), Skip::Through(checkpoint)),
            Start::AtLsn(lsn) => {
                let passed = lsn.0.checked_sub(1);
                let passed = passed.map(|lsn| Checkpoint::new(Lsn(lsn), u32::MAX));
                (passed.max(floor), Skip::before_lsn(lsn))
            }
            Start::AtTime(time) => (floor, Skip::Before(time)),
        };
        Ok(Self {
            shared,
            tail,
            passed,
            is_anywhere: matches!(start, Start::Earliest | Start::AtTime(_)),
            skip,
            start,
            ready: VecDeque::new(),
            source: Source::Memory,
        })
    }

    /// Returns the next durable batch, or `None` at the end.
    async fn fill(&mut self) -> Result<Option<Batch>, LogError> {
        loop {
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            }
            self.shared.check_passed(self.passed)?;
            if self.tail.borrow_and_update().last <= self.passed {
                return Ok(None);
            }
            let cached = self.shared.lock().cache.read(self.passed);
            if let Some((batches, _)) = cached {
                self.source = Source::Memory;
                self.is_anywhere = false;
                self.take_all(batches)?;
                continue;
            }
            match &mut self.source {
                Source::Memory => self.source = Source::Opening(self.seek()),
                Source::Opening(opening) => {
                    let opened = opening.await;
                    self.source = Source::Memory;
                    self.source = Source::Topic(Box::new(opened?), Decoder::new()?);
                }
                Source::Topic(cursor, decoder) => match cursor.next().await {
                    Ok(Found {
                        id,
                        metadata,
                        payload,
                    }) => {
                        let stored = decoder.decode(&metadata, payload, self.passed)?;
                        self.take(stored, (id.ledger_id, id.entry_id))?;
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
        let is_anywhere = self.is_anywhere;
        Box::pin(async move {
            let service = &shared.service;
            match (passed, start) {
                (_, Start::AtTime(time)) if is_anywhere => {
                    let ago = seconds_since(time) + CLOCKS_DIFFER_SECS;
                    Cursor::open(service, &From::Ago(ago as u64)).await
                }
                (Some(passed), _) if !shared.is_near_beginning(passed) => {
                    match shared.place_near(passed) {
                        Some((ledger, entry)) => {
                            Cursor::open(service, &From::Entry(message_id(ledger, entry))).await
                        }
                        None => seek(service, passed, shared.idle()).await,
                    }
                }
                _ => Cursor::open(service, &From::Earliest).await,
            }
        })
    }

    /// Takes an entry of the topic. What it says to have come before it must have passed here.
    fn take(&mut self, stored: Stored, place: (u64, u64)) -> Result<(), LogError> {
        let Stored { batch, label } = stored;
        let after = label.and_then(|label| label.after);
        if std::mem::take(&mut self.is_anywhere) {
            self.passed = self.passed.max(after);
        }
        if after > self.passed {
            return Err(self.shared.removed(self.passed));
        }
        if let Some((_, last)) = batch.span {
            self.shared.note_place(last, place);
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
            if let Some(batch) = self.fill().await? {
                return Ok(batch);
            }
            // The log holds the other end.
            if self.tail.changed().await.is_err() {
                let reason = "it was dropped".to_owned();
                return Err(LogError::Closed { reason });
            }
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        self.fill().await
    }
}

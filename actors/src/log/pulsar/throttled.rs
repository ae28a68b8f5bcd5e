//! A consumer's reader of a Pulsar change log, which stays within the memory budget.
//!
//! A cursor costs a connection, its buffers and a row of any size, whether or not its consumer
//! reads. Only a few lagging readers therefore keep one, and only while the rows are small and memory
//! is not short. The others wait for memory and fetch one piece at a time, each on a short-lived
//! cursor. Readers at the same position share one fetch.

use std::{collections::VecDeque, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::log::batch::Batch;
use tokio::sync::OwnedSemaphorePermit;

use super::reader::{Filled, Position, TopicReader};
use crate::{
    log::{
        LogError, LogReader,
        fetch_limiter::{FetchLimiter, PIECE_BYTES},
        shared_reads::{SharedRead, SharedReads},
    },
    memory::{BudgetId, MemoryBudget, Reservation},
};

#[derive(Debug)]
struct Piece {
    batches: Vec<Batch>,
    end: Position,
    _reservation: Reservation,
}

/// Fetches the pieces of one topic.
#[derive(Debug)]
pub(super) struct Fetcher {
    pieces: SharedReads<(Position, BudgetId), Piece>,
    limiter: FetchLimiter,
}

impl Fetcher {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            pieces: SharedReads::new(|piece| !piece.batches.is_empty()),
            limiter: FetchLimiter::default(),
        })
    }

    fn join(self: &Arc<Self>, reader: &TopicReader, memory: &MemoryBudget) -> SharedRead<Piece> {
        let fetch = || Arc::clone(self).fetch(reader.fork(), memory.clone());
        self.pieces.join((reader.position(), memory.id()), fetch)
    }

    async fn fetch(
        self: Arc<Self>,
        mut reader: TopicReader,
        memory: MemoryBudget,
    ) -> Result<Piece, LogError> {
        let fetch = self.limiter.admit(&memory, true).await;
        let (mut batches, mut bytes) = (Vec::new(), 0);
        while bytes < PIECE_BYTES {
            match reader.try_next().await {
                Ok(Some(batch)) => {
                    bytes += batch.entries.len();
                    batches.push(batch);
                }
                Ok(None) => break,
                Err(error) if batches.is_empty() => return Err(error),
                Err(error) => {
                    tracing::debug!(%error, "a fetch ended early; the next one starts at the failure");
                    break;
                }
            }
        }
        let (rest, mut end) = reader.into_rest();
        batches.extend(rest);
        // End after the last returned entry, because a failed read may have advanced past further entries.
        if let Some((_, last)) = batches.iter().rev().find_map(|batch| batch.span) {
            end = Position::after(last);
        }
        Ok(Piece {
            _reservation: fetch.finish(&batches),
            batches,
            end,
        })
    }
}

pub(super) struct ThrottledReader {
    reader: TopicReader,
    fetcher: Arc<Fetcher>,
    memory: MemoryBudget,
    /// Held while `reader` has a cursor.
    permit: Option<OwnedSemaphorePermit>,
    fetching: Option<SharedRead<Piece>>,
    fetched: VecDeque<Batch>,
}

impl ThrottledReader {
    pub(super) const fn new(
        reader: TopicReader,
        fetcher: Arc<Fetcher>,
        memory: MemoryBudget,
    ) -> Self {
        Self {
            reader,
            fetcher,
            memory,
            permit: None,
            fetching: None,
            fetched: VecDeque::new(),
        }
    }

    /// Returns whether rows are small and memory is not exhausted. Only then may this reader keep a cursor, because a
    /// reader with a cursor does not wait for memory.
    fn may_have_cursor(&self) -> bool {
        let large = self.memory.limit().large_batch().max(2 * PIECE_BYTES);
        self.fetcher.limiter.expected_bytes() <= large && !self.memory.is_exhausted()
    }
}

#[async_trait]
impl LogReader for ThrottledReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.try_next().await? {
                return Ok(batch);
            }
            self.reader.tail_changed().await?;
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        loop {
            if let Some(batch) = self.fetched.pop_front() {
                return Ok(Some(batch));
            }
            if let Some(fetching) = &self.fetching {
                let finished = fetching.finish().await;
                let read = self.fetching.take();
                if let Some((piece, read)) = finished?.zip(read) {
                    let batches = piece.batches.iter().map(|batch| read.share(batch));
                    self.fetched = self.reader.advance(batches, piece.end)?;
                }
                continue;
            }
            let filled = self.reader.fill(self.permit.is_some()).await;
            if let (Ok(Filled::Batch(batch)), true) = (&filled, self.reader.has_cursor()) {
                self.fetcher.limiter.record(batch.entries.len());
                if !self.may_have_cursor() {
                    self.reader.close_cursor();
                }
            }
            if !self.reader.has_cursor() {
                self.permit = None;
            }
            match filled? {
                Filled::Batch(mut batch) => {
                    batch.entries = self.memory.track(batch.entries);
                    return Ok(Some(batch));
                }
                Filled::End => return Ok(None),
                Filled::NeedsCursor => {
                    let permit = self.memory.streaming_permit();
                    self.permit = permit.filter(|_| self.may_have_cursor());
                    if self.permit.is_none() {
                        self.fetching = Some(self.fetcher.join(&self.reader, &self.memory));
                    }
                }
            }
        }
    }
}

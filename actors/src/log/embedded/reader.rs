//! The embedded change log's reader. Reads from the tail cache if possible, and from the segment
//! files otherwise.
//!
//! Files are read one piece at a time on the runtime's blocking threads, and are opened for each
//! piece. An idle reader holds only a position and a watch, so thousands of readers are cheap.
//!
//! # Invariants
//!
//! - Only data before the durable tail is read.
//! - The position is updated only together with `ready`, never across an await. A dropped call
//!   therefore loses nothing, and the next call resumes the read that it started.

use std::{collections::VecDeque, io, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::log::batch::{Batch, MalformedBatch};
use tokio::sync::watch;

use super::{
    blocks::CHUNK_BYTES,
    piece::{Piece, PieceKey, PieceRequest, Position},
    shared::{Located, Shared},
};
use crate::{
    log::{LogError, LogReader, Tail, merge::Merger, shared_reads::SharedRead, skip::Skip},
    memory::MemoryBudget,
};

/// Total bytes per read, shared among all file readers of one change log. It is bounded because a
/// piece stays in memory until its last row is acknowledged. Each reader still reads at least one
/// whole block.
const READING_BYTES_MAX: u64 = 32 << 20;

/// Minimum piece size. Below it, opening the file costs more than reading.
const CHUNK_BYTES_MIN: u64 = 64 * 1024;

#[derive(Debug)]
pub(super) struct EmbeddedReader {
    shared: Arc<Shared>,
    tail: watch::Receiver<Tail>,
    position: Position,
    ready: VecDeque<Batch>,
    reading: Option<SharedRead<Piece>>,
    /// The budget that reads wait for, if the reader is throttled.
    throttle: Option<MemoryBudget>,
    /// A clone of [`Shared::readers`].
    _reader_guard: Arc<()>,
    /// A clone of [`Shared::file_readers`], held while this reader reads from the files.
    file_reader_guard: Option<Arc<()>>,
}

impl EmbeddedReader {
    pub(super) fn new(
        shared: Arc<Shared>,
        position: Position,
        throttle: Option<MemoryBudget>,
    ) -> Self {
        Self {
            tail: shared.tail.clone(),
            _reader_guard: Arc::clone(&shared.readers),
            shared,
            position,
            ready: VecDeque::new(),
            reading: None,
            throttle,
            file_reader_guard: None,
        }
    }

    /// Returns the next durable batch, or `None` at the tail.
    async fn fill(&mut self) -> Result<Option<Batch>, LogError> {
        loop {
            if let Some(batch) = self.ready.pop_front() {
                return Ok(Some(batch));
            }
            if let Some(reading) = &self.reading {
                let finished = reading.finish().await;
                let reading = self.reading.take();
                match (finished, reading) {
                    (Ok(Some(piece)), Some(reading)) => self
                        .take_piece(&piece, &reading)
                        .map_err(|error| self.malformed(error))?,
                    (Ok(_), _) => {}
                    (Err(error), _) if self.is_segment_removed(&error) => {}
                    (Err(error), _) => {
                        self.count(&error);
                        return Err(error);
                    }
                }
                continue;
            }
            let durable = self.tail.borrow_and_update().offset;
            if self.position.offset >= durable {
                self.file_reader_guard = None;
                return Ok(None);
            }
            if let Some((batches, next)) = self.cached() {
                self.file_reader_guard = None;
                let taken = self.take_cached(batches, next);
                taken.map_err(|error| self.malformed(error))?;
                continue;
            }
            match self.shared.locate(self.position.offset) {
                Some(located) => self.reading = Some(self.start_read(located, durable)),
                None => self.position = after_removal(&self.shared, self.position)?,
            }
        }
    }

    /// Reads from the tail cache.
    ///
    /// Returns `None` for a throttled reader while memory is exhausted, so that it reads the files and waits for
    /// memory. It would otherwise keep batches alive after the cache has evicted them.
    fn cached(&self) -> Option<(Vec<Batch>, u64)> {
        if self
            .throttle
            .as_ref()
            .is_some_and(MemoryBudget::is_exhausted)
        {
            return None;
        }
        self.shared.cache().read(self.position.offset)
    }

    /// Advances over `batches`, which end at offset `next`.
    fn take_cached(&mut self, batches: Vec<Batch>, next: u64) -> Result<(), MalformedBatch> {
        let mut position = self.position;
        let mut merger = match batches.len() {
            1 => Merger::default(),
            _ => Merger::tracked(self.shared.memory.clone()),
        };
        for batch in batches {
            if let Some(batch) = position.take(batch)? {
                merger.push(batch);
            }
        }
        position.offset = next;
        (self.position, self.ready) = (position, merger.finish());
        Ok(())
    }

    fn take_piece(
        &mut self,
        piece: &Piece,
        read: &SharedRead<Piece>,
    ) -> Result<(), MalformedBatch> {
        let mut position = self.position;
        if matches!(position.skip, Skip::Before(_)) {
            position.skip = piece.end.skip;
        }
        let mut ready = VecDeque::new();
        for batch in &piece.batches {
            ready.extend(position.take(read.share(batch))?);
        }
        position.offset = piece.end.offset;
        position.passed = position.passed.max(piece.end.passed);
        (self.position, self.ready) = (position, ready);
        Ok(())
    }

    fn start_read(&mut self, Located { segment, end }: Located, durable: u64) -> SharedRead<Piece> {
        let shared = &self.shared;
        self.file_reader_guard
            .get_or_insert_with(|| Arc::clone(&shared.file_readers));
        let key = PieceKey {
            offset: self.position.offset,
            skip_before: match self.position.skip {
                Skip::Before(time) => Some(time),
                Skip::Nothing | Skip::Through(_) => None,
            },
            throttle: self.throttle.as_ref().map(MemoryBudget::id),
        };
        shared.pieces.join(key, || {
            let share = READING_BYTES_MAX / Arc::strong_count(&shared.file_readers) as u64;
            let request = PieceRequest {
                key,
                segment,
                end: end.unwrap_or(durable).min(durable),
                bytes_max: 1 << share.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES).ilog2(),
            };
            request.run(self.throttle.as_ref().unwrap_or(&shared.memory).clone())
        })
    }

    /// Returns whether a read failed because retention has removed the segment in the meantime.
    fn is_segment_removed(&self, error: &LogError) -> bool {
        matches!(error, LogError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
            && self.shared.locate(self.position.offset).is_none()
    }

    fn count(&self, error: &LogError) {
        if matches!(error, LogError::Corrupt { .. }) {
            self.shared.metrics.corruptions.increment(1);
        }
    }

    /// Returns the error for a batch that was already malformed when it was appended: its checksum
    /// is valid, but its entries are not.
    fn malformed(&self, error: MalformedBatch) -> LogError {
        LogError::Corrupt {
            file: self.shared.directory.clone(),
            offset: self.position.offset,
            what: error.to_string(),
        }
    }
}

#[async_trait]
impl LogReader for EmbeddedReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            if let Some(batch) = self.fill().await? {
                return Ok(batch);
            }
            if self.tail.changed().await.is_err() {
                return Err(self.shared.queue.closed_error());
            }
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        self.fill().await
    }
}

/// Continues at the oldest segment if the reader has missed no entries. Otherwise returns
/// `LogError::Removed`.
fn after_removal(shared: &Shared, position: Position) -> Result<Position, LogError> {
    let oldest = shared.oldest();
    let low_watermark = oldest.previous;
    if low_watermark <= position.passed {
        return Ok(Position {
            offset: oldest.base_offset,
            ..position
        });
    }
    let earliest = *shared.earliest();
    let earliest = earliest.map(|(first, _)| first).or(low_watermark);
    Err(LogError::Removed {
        asked: match position.passed {
            Some(passed) => passed.to_string(),
            None => "the beginning".to_owned(),
        },
        earliest: earliest.unwrap_or_default(),
    })
}

//! Reads a *piece*, a run of consecutive blocks, from a segment file into reserved memory.

use std::{fs::File, sync::Arc};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    log::{
        batch::{BATCH_BYTES_TARGET, Batch, MalformedBatch},
        segment::{BLOCK_HEADER_BYTES, BadBlock, BlockHeader},
    },
    lsn::PgTime,
};

use super::{
    blocks::{Chunk, Stop},
    files::io_error,
    index::{Segment, damaged},
};
use crate::{
    log::{LogError, merge::Merger, skip::Skip},
    memory::{BudgetId, MemoryBudget, Reservation},
};

/// Reads from a compressed segment are shorter by this factor, so that few bytes are read twice.
const COMPRESSION_RATIO_ASSUMED: u64 = 4;

/// Memory for reading a block of ordinary rows: the stored bytes and the decompressed entries.
const BLOCK_MEMORY_BYTES: usize = 2 * (BATCH_BYTES_TARGET + 16 * 1024);

/// A reader's position.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// Offset of the next block.
    pub(super) offset: u64,
    /// Retention can remove entries up to and including this one without the reader missing any.
    pub(super) passed: Option<Checkpoint>,
    pub(super) skip: Skip,
}

impl Position {
    /// Advances over `batch`, and returns the entries that are not skipped.
    pub(super) fn take(&mut self, batch: Batch) -> Result<Option<Batch>, MalformedBatch> {
        self.passed = batch.span.map(|(_, last)| last).max(self.passed);
        self.skip.apply(batch)
    }
}

#[derive(Debug)]
pub(super) struct Piece {
    pub(super) batches: Vec<Batch>,
    /// The position after the blocks.
    pub(super) end: Position,
    _reservation: Reservation,
}

/// Readers with equal keys share a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PieceKey {
    pub(super) offset: u64,
    /// The reader's start time, if it is still skipping earlier transactions. It must be applied before blocks are
    /// merged, so the piece itself omits those transactions.
    pub(super) skip_before: Option<PgTime>,
    /// The memory budget that the read waits for, if any. It is part of the key, so that other readers do not share
    /// that wait.
    pub(super) throttle: Option<BudgetId>,
}

/// The read of one piece from a segment file.
#[derive(Clone, Debug)]
pub(super) struct PieceRequest {
    pub(super) key: PieceKey,
    pub(super) segment: Arc<Segment>,
    /// The offset up to which the segment may be read.
    pub(super) end: u64,
    /// The piece ends once its decompressed entries reach this size, which is a power of two.
    pub(super) bytes_max: u64,
}

enum ReadOutcome {
    Read(Piece),
    /// The first block needs this much memory, which is more than was reserved.
    Needs(usize),
}

impl PieceRequest {
    pub(super) async fn run(self, memory: MemoryBudget) -> Result<Piece, LogError> {
        // Reserve twice the piece size, because merging small blocks copies them once.
        let mut bytes = 2 * self.bytes_max as usize + BLOCK_MEMORY_BYTES;
        loop {
            let reservation = if self.key.throttle.is_some() {
                memory.reserve(bytes).await
            } else {
                memory.charge(bytes)
            };
            let request = self.clone();
            let read = tokio::task::spawn_blocking(move || request.read(reservation, bytes));
            let outcome = read.await.map_err(|error| LogError::Closed {
                reason: format!("a read task failed: {error}"),
            })?;
            match outcome? {
                ReadOutcome::Read(piece) => return Ok(piece),
                ReadOutcome::Needs(more) => bytes = more,
            }
        }
    }

    /// Reads at least one block, if it fits in the `reserved` bytes. Blocks the thread.
    fn read(&self, mut reservation: Reservation, reserved: usize) -> Result<ReadOutcome, LogError> {
        let (segment, start) = (&self.segment, self.key.offset);
        let file = File::open(&segment.path).map_err(io_error("open", &segment.path))?;
        let read = |length: u64| {
            let length = length.min(self.end.saturating_sub(start));
            let chunk = Chunk::read(&file, segment.header.base_offset, start, length);
            chunk.map_err(io_error("read", &segment.path))
        };
        let first = read(BLOCK_HEADER_BYTES as u64)?.step_header();
        let first = first.map_err(|stop| damaged(segment, start, fault(stop)))?;
        if first.end() > self.end {
            return Err(damaged(segment, start, BadBlock::Payload));
        }
        let needed = first.block_length() as usize + first.uncompressed_length as usize;
        if needed > reserved {
            return Ok(ReadOutcome::Needs(needed));
        }
        let chunk = read(self.chunk_length(&first))?;
        let chunk_bytes = chunk.rest().len();
        let mut position = Position {
            offset: start,
            passed: None,
            skip: self.key.skip_before.map_or(Skip::Nothing, Skip::Before),
        };
        let mut merger = Merger::default();
        let room = reserved.saturating_sub(chunk_bytes);
        let outcome = self.take_blocks(chunk, room, &mut position, &mut merger);
        // Return the valid blocks first. The next read reports any corrupt block.
        if position.offset == start {
            return Err(damaged(
                segment,
                start,
                outcome.err().unwrap_or(BadBlock::Payload),
            ));
        }
        let batches = Vec::from(merger.finish());
        let entry_bytes: usize = batches.iter().map(|batch| batch.entries.len()).sum();
        reservation.resize(entry_bytes.max(chunk_bytes));
        Ok(ReadOutcome::Read(Piece {
            batches,
            end: position,
            _reservation: reservation,
        }))
    }

    /// Returns how many stored bytes to read. Chunks end at multiples of a power of two, so that
    /// readers that started at different offsets soon request the same pieces.
    fn chunk_length(&self, first: &BlockHeader) -> u64 {
        let stride = if self.segment.header.allows_compression {
            self.bytes_max / COMPRESSION_RATIO_ASSUMED
        } else {
            self.bytes_max
        };
        let needs_all_memory = u64::from(first.uncompressed_length) >= self.bytes_max;
        if needs_all_memory || first.block_length() >= stride {
            return first.block_length();
        }
        first.end().next_multiple_of(stride) - first.offset
    }

    /// Takes the chunk's whole blocks, up to `bytes_max`. The blocks after the first must
    /// decompress into what is left of `room`.
    fn take_blocks(
        &self,
        mut chunk: Chunk,
        room: usize,
        position: &mut Position,
        merger: &mut Merger,
    ) -> Result<(), BadBlock> {
        let mut bytes = 0;
        while (bytes as u64) < self.bytes_max {
            let (header, payload) = chunk.step().map_err(fault)?;
            let is_first = position.offset == self.key.offset;
            if !is_first && bytes + header.uncompressed_length as usize > room {
                break;
            }
            let batch = header.batch(payload)?;
            bytes += batch.entries.len();
            // Advance a copy, so that a malformed block leaves the position before it.
            let mut next = *position;
            if let Some(batch) = next.take(batch).map_err(|_| BadBlock::Payload)? {
                merger.push(batch);
            }
            *position = Position {
                offset: header.end(),
                ..next
            };
        }
        Ok(())
    }
}

/// Converts the reason why a chunk stopped into the block's defect, for a block that should have been complete.
const fn fault(stop: Stop) -> BadBlock {
    match stop {
        Stop::Bad(bad) => bad,
        Stop::Partial(_) | Stop::End => BadBlock::Payload,
    }
}

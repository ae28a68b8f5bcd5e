//! Crash recovery for the embedded change log.
//!
//! Only the last segment is read, so recovery time does not grow with the change log. That is safe
//! because a segment is created only after all earlier data has been synced, and its header records
//! where that data ends.
//!
//! The last segment is scanned up to the first invalid block. The remainder is truncated if it
//! cannot have been reported as durable. Otherwise the change log fails to open. [`classify_damage`]
//! explains the reasoning.
//!
//! Valid blocks that are not known to have been synced are rewritten and synced before they count
//! as durable. After `kill -9` they may exist only in the page cache. After a failed fsync, the
//! cache holds pages that look clean but are not on disk.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::segment::{
        BLOCK_MAGIC, BadBlock, BlockHeader, Damage, HEADER_PAGE_BYTES, MARK_AT, MARK_BYTES,
        SegmentHeader, classify_damage, decode_mark,
    },
};

use super::{
    blocks::{CHUNK_BYTES, Chunk, Stop},
    files::{
        allocate, io_error, list_segments, read_at_most, read_header, segment_path, sync_directory,
    },
    index::Segment,
};
use crate::log::{LogError, Tail};

/// A change log after recovery.
#[derive(Debug)]
pub(super) struct Recovered {
    pub(super) segments: VecDeque<Arc<Segment>>,
    pub(super) tail: Tail,
    /// The last segment, open for writing.
    pub(super) file: File,
}

/// The result of scanning the last segment.
#[derive(Debug)]
struct Walk {
    tail: Tail,
    /// Everything before this offset is known to have been synced.
    attested: u64,
    /// The reason why the scan stopped.
    bad: BadBlock,
}

/// Recovers the change log in `directory`. Returns `None` if there is none yet.
pub(super) fn recover(directory: &Path) -> Result<Option<Recovered>, LogError> {
    let mut headers = Vec::new();
    for number in list_segments(directory)? {
        let path = segment_path(directory, number);
        headers.push((read_header(&path, number)?, path));
    }
    remove_before_reset(directory, &mut headers)?;
    let mut segments = VecDeque::with_capacity(headers.len());
    for (at, (header, path)) in headers.iter().enumerate() {
        let length = path.metadata().map_err(io_error("inspect", path))?.len();
        if let Some((next, next_path)) = headers.get(at + 1) {
            check_neighbours(header, length, path, next, next_path)?;
        }
        segments.push_back(Segment::new(*header, path.clone(), length));
    }
    let Some(last) = segments.back() else {
        return Ok(None);
    };
    let (tail, file) = recover_last(last)?;
    Ok(Some(Recovered {
        segments,
        tail,
        file,
    }))
}

/// Removes segments from before the last reset, which a crash may have left behind.
fn remove_before_reset(
    directory: &Path,
    headers: &mut Vec<(SegmentHeader, PathBuf)>,
) -> Result<(), LogError> {
    let reset = headers.iter().rposition(|(header, _)| header.is_reset);
    let old: Vec<_> = headers.drain(..reset.unwrap_or(0)).collect();
    for (_, path) in &old {
        fs::remove_file(path).map_err(io_error("remove", path))?;
    }
    if old.is_empty() {
        return Ok(());
    }
    sync_directory(directory)
}

/// Checks that `next` directly follows a segment, and that the segment's file is complete.
fn check_neighbours(
    header: &SegmentHeader,
    length: u64,
    path: &Path,
    next: &SegmentHeader,
    next_path: &Path,
) -> Result<(), LogError> {
    if next.number != header.number + 1 || next.base_offset < header.base_offset {
        return Err(LogError::Corrupt {
            file: next_path.to_owned(),
            offset: 0,
            what: format!("it does not follow segment {}", header.number),
        });
    }
    let end = HEADER_PAGE_BYTES + (next.base_offset - header.base_offset);
    if length < end {
        return Err(LogError::Corrupt {
            file: path.to_owned(),
            offset: length,
            what: format!("the file ends there but should have {end} bytes"),
        });
    }
    Ok(())
}

fn recover_last(segment: &Segment) -> Result<(Tail, File), LogError> {
    let path = &segment.path;
    let file = OpenOptions::new().read(true).write(true).open(path);
    let file = file.map_err(io_error("open", path))?;
    let length = file.metadata().map_err(io_error("inspect", path))?.len();
    let mut walk = walk(segment, &file, length)?;
    let end = walk.tail.offset;
    let rest = scan_trailing_data(segment, &file, end)?;
    walk.attested = walk.attested.max(rest.attested);
    if classify_damage(end, walk.attested) == Damage::Corruption {
        return Err(LogError::Corrupt {
            file: path.clone(),
            offset: HEADER_PAGE_BYTES + (end - segment.header.base_offset),
            what: format!("{}, in data that was already durable", walk.bad),
        });
    }
    if rest.is_dirty {
        tracing::warn!(
            file = %path.display(),
            offset = end,
            "truncated a write that a crash interrupted; it was never acknowledged"
        );
        let file_offset = HEADER_PAGE_BYTES + (end - segment.header.base_offset);
        file.set_len(file_offset)
            .map_err(io_error("truncate", path))?;
        // If disk space is short, the writer reports it and waits for space.
        if allocate(&file, path, length).is_err() {
            tracing::warn!(file = %path.display(), "cannot allocate the rest of a segment");
        }
    }
    rewrite(
        segment,
        &file,
        walk.attested.max(segment.header.base_offset),
        end,
    )?;
    file.sync_all().map_err(io_error("sync", path))?;
    Ok((walk.tail, file))
}

/// Scans blocks up to the first invalid one.
fn walk(segment: &Segment, file: &File, length: u64) -> Result<Walk, LogError> {
    let header = &segment.header;
    let mut mark = [0; MARK_BYTES];
    let read = read_at_most(file, &mut mark, MARK_AT);
    read.map_err(io_error("read", &segment.path))?;
    let tail = Tail {
        epoch: header.epoch,
        last: header.previous,
        resume_lsn: header.resume_lsn,
        commit_time: header.commit_time,
        offset: header.base_offset,
    };
    let mut walk = Walk {
        tail,
        attested: decode_mark(&mark).unwrap_or(0),
        bad: BadBlock::Blank,
    };
    let end = header.base_offset + length.saturating_sub(HEADER_PAGE_BYTES);
    let mut piece = CHUNK_BYTES;
    loop {
        let at = walk.tail.offset;
        let chunk = Chunk::read(file, header.base_offset, at, piece.min(end - at));
        let mut chunk = chunk.map_err(io_error("read", &segment.path))?;
        piece = CHUNK_BYTES;
        let stop = loop {
            match chunk.step() {
                Ok((block, _)) => {
                    check_order(segment, &walk.tail, &block)?;
                    walk.attested = walk.attested.max(block.durable);
                    advance(&mut walk.tail, &block);
                }
                Err(stop) => break stop,
            }
        };
        match stop {
            Stop::Bad(bad) => {
                walk.bad = bad;
                return Ok(walk);
            }
            Stop::Partial(block) if block > end - walk.tail.offset => {
                walk.bad = BadBlock::Payload;
                return Ok(walk);
            }
            Stop::Partial(block) => piece = block.max(CHUNK_BYTES),
            Stop::End if walk.tail.offset > at => {}
            Stop::End => {
                if chunk.rest().iter().any(|byte| *byte != 0) {
                    walk.bad = BadBlock::Header;
                }
                return Ok(walk);
            }
        }
    }
}

/// Checks that a block follows the tail. Both of its checksums match, so a violation means that it
/// was written incorrectly.
fn check_order(segment: &Segment, tail: &Tail, block: &BlockHeader) -> Result<(), LogError> {
    let follows = block.span.is_none_or(|(first, _)| Some(first) > tail.last);
    if follows && block.epoch >= tail.epoch {
        return Ok(());
    }
    Err(LogError::Corrupt {
        file: segment.path.clone(),
        offset: HEADER_PAGE_BYTES + (block.offset - segment.header.base_offset),
        what: "the block does not follow the previous block".to_owned(),
    })
}

/// Advances the tail over a block.
pub(super) fn advance(tail: &mut Tail, block: &BlockHeader) {
    let last: Option<Checkpoint> = block.span.map(|(_, last)| last);
    tail.epoch = Epoch::max(tail.epoch, block.epoch);
    tail.last = last.or(tail.last);
    tail.resume_lsn = block.resume_lsn;
    tail.commit_time = tail.commit_time.max(block.commit_time);
    tail.offset = block.end();
}

/// A summary of the data after the last valid block.
#[derive(Debug, Default)]
struct TrailingData {
    /// The highest durable offset recorded by any block header after the last valid block.
    attested: u64,
    /// Whether any byte after the last valid block is non-zero.
    is_dirty: bool,
}

/// Searches for block headers after the first invalid position. Payloads are ignored, because a
/// valid header alone proves which offset was durable when it was written.
fn scan_trailing_data(segment: &Segment, file: &File, from: u64) -> Result<TrailingData, LogError> {
    let base = segment.header.base_offset;
    let overlap = pgcapture_engine::log::segment::BLOCK_HEADER_BYTES as u64;
    let (mut at, mut beyond) = (from, TrailingData::default());
    loop {
        let chunk = Chunk::read(file, base, at, CHUNK_BYTES);
        let chunk = chunk.map_err(io_error("read", &segment.path))?;
        let bytes = chunk.rest();
        if bytes.iter().any(|byte| *byte != 0) {
            beyond.is_dirty = true;
            let mut search_from = 0;
            while let Some(found) = find_magic(bytes, search_from) {
                let header = bytes.get(found..).unwrap_or_default();
                if let Ok(block) = BlockHeader::decode(header, at + found as u64) {
                    beyond.attested = beyond.attested.max(block.durable);
                }
                search_from = found + 1;
            }
        }
        if (bytes.len() as u64) < CHUNK_BYTES {
            return Ok(beyond);
        }
        // Overlap the chunks, so that a header that spans the boundary is complete in the next
        // chunk.
        at += CHUNK_BYTES - overlap;
    }
}

fn find_magic(bytes: &[u8], from: usize) -> Option<usize> {
    let [first, ..] = BLOCK_MAGIC;
    let mut at = from;
    loop {
        let rest = bytes.get(at..)?;
        at += rest.iter().position(|byte| *byte == first)?;
        if bytes.get(at..)?.starts_with(&BLOCK_MAGIC) {
            return Some(at);
        }
        at += 1;
    }
}

/// Makes the pages of `from..end` dirty again, so that the next sync writes them.
fn rewrite(segment: &Segment, file: &File, from: u64, end: u64) -> Result<(), LogError> {
    let base = segment.header.base_offset;
    let mut at = from;
    while at < end {
        let chunk = Chunk::read(file, base, at, CHUNK_BYTES.min(end - at));
        let chunk = chunk.map_err(io_error("read", &segment.path))?;
        let file_offset = HEADER_PAGE_BYTES + (at - base);
        let written = file.write_all_at(chunk.rest(), file_offset);
        written.map_err(io_error("write", &segment.path))?;
        at += chunk.rest().len() as u64;
        if chunk.rest().is_empty() {
            break;
        }
    }
    Ok(())
}

//! Segments and their sparse indexes, used to find the block at which a reader starts.
//!
//! The segment headers identify the segment. Within a segment, an index entry for about every MiB
//! identifies where to start reading. The index is built by scanning block headers on the first
//! seek in a segment, and is extended as the segment grows. It costs nothing until a reader seeks.

use std::{
    fs::File,
    io,
    path::PathBuf,
    sync::{Arc, Mutex, atomic::AtomicU64},
};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    log::segment::{BadBlock, HEADER_PAGE_BYTES, SegmentHeader},
    lsn::PgTime,
};

use super::{
    blocks::{CHUNK_BYTES, Chunk, Stop},
    files::io_error,
};
use crate::log::{LogError, skip::Skip};

/// Distance between index entries, equal to the size of one read.
const INDEX_INTERVAL_BYTES: u64 = CHUNK_BYTES;

/// A segment of the change log.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) header: SegmentHeader,
    pub(super) path: PathBuf,
    /// Length of the file.
    pub(super) bytes: AtomicU64,
    pub(super) index: Mutex<SegmentIndex>,
}

impl Segment {
    pub(super) fn new(header: SegmentHeader, path: PathBuf, bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            index: Mutex::new(SegmentIndex::new(&header)),
            header,
            path,
            bytes: AtomicU64::new(bytes),
        })
    }
}

/// The sparse index of one segment.
#[derive(Debug)]
pub(super) struct SegmentIndex {
    entries: Vec<IndexEntry>,
    /// The point up to which the segment has been scanned.
    walked: IndexEntry,
    /// First entry and its block's commit time.
    first: Option<(Checkpoint, PgTime)>,
}

/// The state of the change log just before a block.
#[derive(Clone, Copy, Debug)]
struct IndexEntry {
    offset: u64,
    previous: Option<Checkpoint>,
    commit_time: PgTime,
}

impl IndexEntry {
    /// Returns whether every entry that `skip` keeps is at or after this point.
    fn is_before(&self, skip: Skip) -> bool {
        match skip {
            Skip::Nothing => false,
            Skip::Through(checkpoint) => self.previous <= Some(checkpoint),
            Skip::Before(time) => self.commit_time < time,
        }
    }
}

impl SegmentIndex {
    pub(super) const fn new(header: &SegmentHeader) -> Self {
        Self {
            entries: Vec::new(),
            walked: IndexEntry {
                offset: header.base_offset,
                previous: header.previous,
                commit_time: header.commit_time,
            },
            first: None,
        }
    }

    /// Scans block headers up to `end`. With `first_only`, stops as soon as the first entry is
    /// known.
    fn walk(&mut self, segment: &Segment, end: u64, first_only: bool) -> Result<(), LogError> {
        if self.walked.offset >= end {
            return Ok(());
        }
        let file = File::open(&segment.path).map_err(io_error("open", &segment.path))?;
        let base = segment.header.base_offset;
        while self.walked.offset < end && !(first_only && self.first.is_some()) {
            let length = CHUNK_BYTES.min(end - self.walked.offset);
            let chunk = Chunk::read(&file, base, self.walked.offset, length);
            let mut chunk = chunk.map_err(io_error("read", &segment.path))?;
            let before = self.walked.offset;
            let stop = loop {
                match chunk.step_header() {
                    Ok(header) => self.add(header.span, header.commit_time, header.end()),
                    Err(stop) => break stop,
                }
            };
            if self.walked.offset == before {
                let bad = match stop {
                    Stop::Bad(bad) => bad,
                    Stop::Partial(_) | Stop::End => BadBlock::Header,
                };
                return Err(damaged(segment, before, bad));
            }
        }
        Ok(())
    }

    fn add(&mut self, span: Option<(Checkpoint, Checkpoint)>, time: PgTime, end: u64) {
        let newest = self.entries.last().map(|entry| entry.offset);
        if newest.is_none_or(|newest| self.walked.offset >= newest + INDEX_INTERVAL_BYTES) {
            self.entries.push(self.walked);
        }
        self.walked.offset = end;
        if let Some((first, last)) = span {
            self.first.get_or_insert((first, time));
            self.walked.previous = Some(last);
        }
        self.walked.commit_time = self.walked.commit_time.max(time);
    }
}

/// Returns the error for a block of `segment` that cannot be read.
pub(super) fn damaged(segment: &Segment, offset: u64, bad: BadBlock) -> LogError {
    LogError::Corrupt {
        file: segment.path.clone(),
        offset: HEADER_PAGE_BYTES + (offset - segment.header.base_offset),
        what: bad.to_string(),
    }
}

/// Returns the offset of a block at or before the first entry that `skip` keeps. Does blocking I/O.
///
/// The caller must read the durable offset `durable` before it looks up `segments`.
pub(super) fn seek(durable: u64, segments: &[Arc<Segment>], skip: Skip) -> Result<u64, LogError> {
    let starts = |segment: &SegmentHeader| IndexEntry {
        offset: segment.base_offset,
        previous: segment.previous,
        commit_time: segment.commit_time,
    };
    let after = segments.partition_point(|segment| starts(&segment.header).is_before(skip));
    let Some(segment) = segments.get(after.saturating_sub(1)) else {
        return Ok(durable);
    };
    if after == 0 {
        return Ok(segment.header.base_offset);
    }
    let next = segments.get(after);
    let end = next.map_or(durable, |next| next.header.base_offset);
    let index = segment.index.lock();
    let mut index = index.expect("no code panics under this lock");
    match index.walk(segment, end.min(durable), false) {
        // Retention has removed the segment in the meantime. The reader detects whether it has
        // missed any entries.
        Err(LogError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {}
        walked => walked?,
    }
    let after = index.entries.partition_point(|entry| entry.is_before(skip));
    let entry = index.entries.get(after.saturating_sub(1));
    Ok(entry.map_or(segment.header.base_offset, |entry| entry.offset))
}

/// Returns the first entry of the change log and its block's commit time. Does blocking I/O.
pub(super) fn first_entry(
    durable: u64,
    segments: &[Arc<Segment>],
) -> Result<Option<(Checkpoint, PgTime)>, LogError> {
    for (number, segment) in segments.iter().enumerate() {
        let next = segments.get(number + 1);
        let end = next.map_or(durable, |next| next.header.base_offset);
        let index = segment.index.lock();
        let mut index = index.expect("no code panics under this lock");
        index.walk(segment, end, true)?;
        if index.first.is_some() {
            return Ok(index.first);
        }
    }
    Ok(None)
}

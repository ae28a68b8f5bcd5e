//! The files that the writer thread works on: the active segment and the spare segment that follows
//! it.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::IoSlice,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use bytes::Bytes;
use pgcapture_engine::{
    checkpoint::Epoch,
    log::{
        batch::Batch,
        retention::{ClosedSegment, Expired, Retention, Shortage},
        segment::{
            BLOCK_HEADER_BYTES, BlockHeader, Compressor, HEADER_PAGE_BYTES, MARK_AT, SegmentHeader,
            encode_mark, preparation,
        },
    },
};
use rustix::io::pwritev;

use super::{
    files::{Disk, Space, io_error, segment_path, sync_directory},
    index::Segment,
    shared::Shared,
    spare::Spare,
};
use crate::{
    clock::now,
    log::{LogError, Tail},
};

/// Maximum number of slices per vectored write (the kernel's `IOV_MAX`).
const SLICES_MAX: usize = 1_024;

/// The next segment is prepared once the active one is 1/N full, where N is this value. That is
/// late enough to know the write rate, and early enough to finish in time.
const PREPARE_AT_DIVISOR: u64 = 4;

#[derive(Debug)]
pub(super) struct Segments {
    directory: PathBuf,
    pub(super) active: Active,
    /// Applies to the segments that are started from now on.
    pub(super) allows_compression: bool,
    spare: Spare,
    disk: Arc<dyn Disk>,
}

/// The segment being written.
#[derive(Debug)]
pub(super) struct Active {
    segment: Arc<Segment>,
    file: File,
    /// Offset after the last durable block.
    end: u64,
    /// The offset that the segment's durability mark records.
    marked: u64,
    /// The time at which this segment became active.
    began: Instant,
    /// Bytes written since the segment became active, before compression.
    received: u64,
}

/// Blocks that are written together.
#[derive(Debug)]
pub(super) struct Group {
    blocks: Vec<([u8; BLOCK_HEADER_BYTES], Bytes, u64)>,
    /// Bytes that the first block needs, if it does not fit into the segment.
    needed: u64,
    /// Bytes of the blocks before compression.
    received: u64,
}

impl Group {
    /// If no block fits into the active segment, returns the size of the block that needs a new
    /// one.
    pub(super) fn blocked_by(&self) -> Option<u64> {
        self.blocks.is_empty().then_some(self.needed)
    }

    /// Returns the offset after each block.
    pub(super) fn ends(&self) -> Vec<u64> {
        self.blocks.iter().map(|(_, _, end)| *end).collect()
    }
}

impl Segments {
    pub(super) fn new(
        directory: PathBuf,
        segment: Arc<Segment>,
        file: File,
        end: u64,
        spare: Spare,
        disk: Arc<dyn Disk>,
    ) -> Self {
        let active = Active {
            segment,
            file,
            end,
            marked: 0,
            began: Instant::now(),
            received: 0,
        };
        Self {
            directory,
            active,
            allows_compression: false,
            spare,
            disk,
        }
    }

    /// Writes a group to the active segment and syncs it.
    pub(super) fn write(&mut self, group: &Group) -> Result<(), LogError> {
        self.active.write(group, self.disk.as_ref())
    }

    /// Starts preparing the next segment once the active one is full enough.
    pub(super) fn prepare_next(&mut self) {
        let capacity = self.active.segment.bytes.load(Ordering::Relaxed);
        let used = self.active.end - self.active.segment.header.base_offset;
        if used < capacity / PREPARE_AT_DIVISOR {
            return;
        }
        let micros = u64::try_from(self.active.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.spare
            .prepare(preparation(self.active.received, micros));
    }

    /// Removes the spare segment to free disk space.
    pub(super) fn discard_spare(&mut self) {
        self.spare.discard();
    }

    /// Starts a new segment. Returns the previous segment and the new one.
    ///
    /// `needed` is the size of the block that did not fit, or 0 if only the epoch changed. The
    /// segment size grows only if the previous segment was full, because a new epoch says nothing
    /// about the write rate.
    pub(super) fn rotate(
        &mut self,
        tail: &Tail,
        needed: u64,
    ) -> Result<(Arc<Segment>, Arc<Segment>), LogError> {
        if needed == 0 {
            let length = self.active.segment.bytes.load(Ordering::Relaxed);
            self.spare.limit_size(length);
        }
        self.begin(tail, needed, false)
    }

    /// Durably resets the change log with a new segment at `tail`. The old segments are not removed
    /// yet.
    pub(super) fn reset(&mut self, tail: &Tail) -> Result<Arc<Segment>, LogError> {
        self.spare.start_small();
        self.begin(tail, 0, true).map(|(_, segment)| segment)
    }

    /// Removes segments that are no longer part of the change log. A segment that cannot be removed
    /// now is removed the next time the change log is opened.
    pub(super) fn remove(&self, segments: VecDeque<Arc<Segment>>) {
        for segment in segments {
            if let Err(error) = fs::remove_file(&segment.path) {
                tracing::warn!(%error, file = %segment.path.display(), "cannot remove a change log segment");
            }
        }
        if let Err(error) = sync_directory(&self.directory) {
            tracing::warn!(%error, "cannot sync the change log directory");
        }
    }

    fn begin(
        &mut self,
        tail: &Tail,
        needed: u64,
        is_reset: bool,
    ) -> Result<(Arc<Segment>, Arc<Segment>), LogError> {
        let header = SegmentHeader {
            number: self.active.segment.header.number + 1,
            epoch: tail.epoch,
            base_offset: tail.offset,
            previous: tail.last,
            resume_lsn: tail.resume_lsn,
            commit_time: tail.commit_time,
            created: now(),
            is_reset,
            allows_compression: self.allows_compression,
        };
        let (segment, file) = begin(&self.directory, &mut self.spare, header, needed)?;
        let closed = std::mem::replace(
            &mut self.active,
            Active {
                segment: Arc::clone(&segment),
                file,
                end: tail.offset,
                marked: tail.offset,
                began: Instant::now(),
                received: 0,
            },
        );
        Ok((closed.segment, segment))
    }

    /// Returns the disk's size and free space, and the bytes that the next segments will need.
    pub(super) fn space(&self) -> std::io::Result<(Space, u64)> {
        // Two segments: the one after the active segment, and the spare that is prepared after
        // that.
        Ok((self.disk.space(&self.directory)?, 2 * self.spare.bytes()))
    }

    /// Removes expired segments. A failed removal is retried on the next call.
    pub(super) fn retain(
        &self,
        shared: &Shared,
        retention: Retention,
        shortage: Shortage,
    ) -> Result<Expired, LogError> {
        let segments = shared.segments();
        let closed: Vec<_> = segments
            .iter()
            .zip(segments.iter().skip(1))
            .map(|(segment, next)| ClosedSegment {
                bytes: segment.bytes.load(Ordering::Relaxed),
                closed: next.header.created,
                last: next.header.previous,
            })
            .collect();
        let open_bytes = self.active.segment.bytes.load(Ordering::Relaxed);
        let expired = retention.expired(&closed, open_bytes, now(), shortage);
        for segment in segments.iter().take(expired.count) {
            fs::remove_file(&segment.path).map_err(io_error("remove", &segment.path))?;
            let mut guard = shared.segments.write();
            let guard = guard.as_mut().expect("no code panics under this lock");
            guard.pop_front();
            tracing::debug!(file = %segment.path.display(), "retention removed a segment");
        }
        if expired.count > 0 {
            sync_directory(&self.directory)?;
        }
        Ok(expired)
    }
}

/// Creates the segment file for `header`. Both its content and its name are durable on return.
pub(super) fn begin(
    directory: &std::path::Path,
    spare: &mut Spare,
    header: SegmentHeader,
    needed: u64,
) -> Result<(Arc<Segment>, File), LogError> {
    let (file, bytes) = spare.take(HEADER_PAGE_BYTES + needed)?;
    let path = segment_path(directory, header.number);
    let write = || {
        file.write_all_at(&header.encode(), 0)?;
        file.write_all_at(&encode_mark(header.base_offset), MARK_AT)?;
        file.sync_all()
    };
    write().map_err(io_error("write", spare.path()))?;
    fs::rename(spare.path(), &path).map_err(io_error("rename", &path))?;
    sync_directory(directory)?;
    Ok((Segment::new(header, path, bytes), file))
}

impl Active {
    /// Encodes as many batches into blocks as fit into the segment.
    pub(super) fn frame<'a>(
        &self,
        batches: impl Iterator<Item = (&'a Batch, Epoch)>,
        tail: &Tail,
    ) -> Result<Group, LogError> {
        let capacity = self.segment.bytes.load(Ordering::Relaxed) - HEADER_PAGE_BYTES;
        let limit = self.segment.header.base_offset + capacity;
        let mut group = Group {
            blocks: Vec::new(),
            needed: 0,
            received: 0,
        };
        let mut at = self.end;
        let mut compressor = Compressor::new(self.segment.header.allows_compression);
        for (batch, epoch) in batches {
            let payload = compressor.payload(batch);
            let length = (BLOCK_HEADER_BYTES + payload.bytes.len()) as u64;
            if at + length > limit {
                group.needed = length;
                break;
            }
            let header =
                BlockHeader::of(batch, &payload, epoch, at, tail.offset).ok_or_else(|| {
                    let too_long = std::io::Error::other("a batch of 4 GiB or more");
                    io_error("write", &self.segment.path)(too_long)
                })?;
            at = header.end();
            group.received += (BLOCK_HEADER_BYTES + batch.entries.len()) as u64;
            group.blocks.push((header.encode(), payload.bytes, at));
        }
        Ok(group)
    }

    fn write(&mut self, group: &Group, disk: &dyn Disk) -> Result<(), LogError> {
        let path = &self.segment.path;
        let mut slices = Vec::with_capacity(group.blocks.len() * 2);
        for (header, entries, end) in &group.blocks {
            slices.push(IoSlice::new(header));
            if !entries.is_empty() {
                slices.push(IoSlice::new(entries));
            }
            debug_assert!(
                *end > self.end,
                "new blocks must end after the end of the segment's data"
            );
        }
        let mut at = HEADER_PAGE_BYTES + (self.end - self.segment.header.base_offset);
        let mut rest = slices.as_mut_slice();
        while !rest.is_empty() {
            let now = rest.get(..SLICES_MAX.min(rest.len())).unwrap_or_default();
            let written = match pwritev(&self.file, now, at) {
                Err(rustix::io::Errno::INTR) => continue,
                Ok(0) => Err(std::io::ErrorKind::WriteZero.into()),
                result => result.map_err(std::io::Error::from),
            };
            let written = written.map_err(io_error("write", path))?;
            IoSlice::advance_slices(&mut rest, written);
            at += written as u64;
        }
        // Wrap the error so that `is_full` never matches it. After a failed sync, the state of the
        // data is unknown.
        disk.sync(&self.file).map_err(|error| LogError::Io {
            action: "sync",
            path: path.clone(),
            source: std::io::Error::other(error),
        })?;
        if let Some((_, _, end)) = group.blocks.last() {
            self.end = *end;
        }
        self.received += group.received;
        Ok(())
    }

    /// Returns whether the segment's mark records its last group as durable.
    pub(super) const fn is_marked(&self) -> bool {
        self.marked >= self.end
    }

    /// Writes the segment's durability mark, which records that the last group of blocks is durable. The mark needs no
    /// sync, because it only adds information.
    pub(super) fn mark(&mut self) -> Result<(), LogError> {
        if !self.is_marked() {
            let written = self.file.write_all_at(&encode_mark(self.end), MARK_AT);
            written.map_err(io_error("write", &self.segment.path))?;
            self.marked = self.end;
        }
        Ok(())
    }

    /// Frees the unused space of a closed segment.
    pub(super) fn trim(closed: &Segment, end: u64) {
        let trim = || {
            let file = File::options().write(true).open(&closed.path)?;
            let used = HEADER_PAGE_BYTES + (end - closed.header.base_offset);
            file.set_len(used)?;
            closed.bytes.store(used, Ordering::Relaxed);
            Ok::<_, std::io::Error>(())
        };
        if let Err(error) = trim() {
            tracing::warn!(%error, file = %closed.path.display(), "cannot trim a closed segment");
        }
    }
}

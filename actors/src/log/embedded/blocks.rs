//! Reads blocks from a segment file in large chunks.
//!
//! Readers, the index and recovery all access stored blocks through this module. Its I/O is
//! blocking, so callers must not run it on a runtime thread.

use std::{fs::File, io};

use bytes::Bytes;
use pgcapture_engine::log::segment::{
    BLOCK_HEADER_BYTES, BadBlock, BlockHeader, HEADER_PAGE_BYTES,
};
use rustix::{buffer::spare_capacity, io::pread};

/// Size of one read. At 1 MiB the device and the kernel's read-ahead reach full speed. A reader
/// holds no more than this.
pub(super) const CHUNK_BYTES: u64 = 1 << 20;

/// A contiguous part of a segment.
#[derive(Debug)]
pub(super) struct Chunk {
    bytes: Bytes,
    /// Change log offset of the first unconsumed byte.
    offset: u64,
}

/// The reason why iteration over a chunk stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// The chunk ends inside a block of this length.
    Partial(u64),
    /// The chunk is exhausted, or ends inside a header.
    End,
    /// The bytes are not a valid block.
    Bad(BadBlock),
}

impl Chunk {
    /// Reads `length` bytes at change log offset `offset`, or fewer at the end of the file.
    pub(super) fn read(file: &File, base: u64, offset: u64, length: u64) -> io::Result<Self> {
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let mut bytes = Vec::with_capacity(length.max(1));
        let start = HEADER_PAGE_BYTES + (offset - base);
        while bytes.len() < length {
            let file_offset = start + bytes.len() as u64;
            let count = match pread(file, spare_capacity(&mut bytes), file_offset) {
                Err(rustix::io::Errno::INTR) => continue,
                result => result?,
            };
            if count == 0 {
                break;
            }
        }
        bytes.truncate(length);
        Ok(Self {
            bytes: Bytes::from(bytes),
            offset,
        })
    }

    /// Returns the unconsumed bytes.
    pub(super) fn rest(&self) -> &[u8] {
        &self.bytes
    }

    /// Consumes the next block and verifies its payload. Consumes nothing on error.
    pub(super) fn step(&mut self) -> Result<(BlockHeader, Bytes), Stop> {
        let header = self.header()?;
        let length = header.block_length();
        if length > self.bytes.len() as u64 {
            return Err(Stop::Partial(length));
        }
        let length = usize::try_from(length).map_err(|_| Stop::End)?;
        let payload = self.bytes.slice(BLOCK_HEADER_BYTES..length);
        header.check(&payload).map_err(Stop::Bad)?;
        self.bytes = self.bytes.slice(length..);
        self.offset = header.end();
        Ok((header, payload))
    }

    /// Consumes the next block without reading its payload, which may extend beyond the chunk.
    pub(super) fn step_header(&mut self) -> Result<BlockHeader, Stop> {
        let header = self.header()?;
        let length = usize::try_from(header.block_length()).unwrap_or(usize::MAX);
        self.bytes = self.bytes.slice(length.min(self.bytes.len())..);
        self.offset = header.end();
        Ok(header)
    }

    fn header(&self) -> Result<BlockHeader, Stop> {
        if self.bytes.len() < BLOCK_HEADER_BYTES {
            return Err(Stop::End);
        }
        BlockHeader::decode(&self.bytes, self.offset).map_err(Stop::Bad)
    }
}

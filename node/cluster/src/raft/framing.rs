//! The layout that snapshot files and backup files share.
//!
//! ```text
//! magic, version | length, header | length, row | length, row | … | 0 | SHA-256
//! ```
//!
//! Every version ends with the SHA-256 of all preceding bytes, so that a reader can distinguish a
//! newer file from a corrupt one.

use std::io::{self, BufRead as _, Read, Write};

use sha2::{Digest as _, Sha256};

use super::types::{ROW_BYTES_MAX, to_bytes};
use crate::store::{Row, StoreError, View};

/// The length of the trailing checksum.
const SUM_BYTES: u64 = 32;

/// Returns whether the `length` bytes of `reader` end with the checksum of the bytes before it.
pub(super) fn has_valid_sum(mut reader: impl Read, length: u64) -> io::Result<bool> {
    let Some(body) = length.checked_sub(SUM_BYTES) else {
        return Ok(false);
    };
    let mut hasher = Sha256::new();
    let mut body = io::BufReader::new(reader.by_ref().take(body));
    loop {
        let chunk = body.fill_buf()?;
        let length = chunk.len();
        if length == 0 {
            break;
        }
        hasher.update(chunk);
        body.consume(length);
    }
    let mut sum = [0; SUM_BYTES as usize];
    reader.read_exact(&mut sum)?;
    Ok(hasher.finalize().as_slice() == sum)
}

/// Reads the next frame. Returns `None` after the last one.
pub(super) fn frame(reader: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length == 0 {
        return Ok(None);
    }
    if length > ROW_BYTES_MAX {
        return Err(too_long());
    }
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes)?;
    Ok(Some(bytes))
}

/// Writes frames and their checksum.
pub(super) struct Writer<W> {
    output: W,
    hasher: Sha256,
}

impl<W: Write> Writer<W> {
    pub(super) fn new(output: W, magic: &[u8], version: u8) -> io::Result<Self> {
        let hasher = Sha256::new();
        let mut writer = Self { output, hasher };
        writer.put(magic)?;
        writer.put(&[version])?;
        Ok(writer)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.output.write_all(bytes)
    }

    pub(super) fn frame(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > ROW_BYTES_MAX {
            return Err(too_long());
        }
        let length = u32::try_from(bytes.len()).map_err(|_| too_long())?;
        self.put(&length.to_le_bytes())?;
        self.put(bytes)
    }

    /// Writes one frame for each row of `view` that `is_wanted` accepts.
    pub(super) fn rows(&mut self, view: &View, is_wanted: impl Fn(&Row) -> bool) -> io::Result<()> {
        let written = view.each(|row| match is_wanted(&row) {
            true => self.frame(&to_bytes(&row)?).map_err(RowError),
            false => Ok(()),
        });
        written.map_err(|RowError(error)| error)
    }

    /// Writes the end mark and the checksum, and returns the output without flushing it.
    pub(super) fn finish(mut self) -> io::Result<W> {
        self.put(&0_u32.to_le_bytes())?;
        self.output.write_all(&self.hasher.finalize())?;
        Ok(self.output)
    }
}

pub(super) struct RowError(pub(super) io::Error);

impl From<io::Error> for RowError {
    fn from(error: io::Error) -> Self {
        Self(error)
    }
}

impl From<StoreError> for RowError {
    fn from(error: StoreError) -> Self {
        Self(io::Error::other(error))
    }
}

fn too_long() -> io::Error {
    damaged("a snapshot row exceeds the maximum row size")
}

pub(super) fn damaged(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

//! The WAL reader's spill file. It has no name, so the system frees it even after a crash.

use std::{
    io::{self, SeekFrom},
    ops::Range,
    path::PathBuf,
};

use tokio::{
    fs::File,
    io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _, BufWriter},
};

const FILE_BYTES_MAX: u64 = 16 << 30;

/// The disk must have this multiple of the file's size free, because the change log stores a
/// transaction, with its column names, before the file is freed.
const FREE_SPACE_FACTOR: u64 = 8;

/// Combines the small parts of many subtransactions into fewer writes.
const WRITE_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct SpillFile {
    directory: Option<PathBuf>,
    file: Option<File>,
}

impl SpillFile {
    pub(super) const fn new(directory: Option<PathBuf>) -> Self {
        Self {
            directory,
            file: None,
        }
    }

    /// Frees the file, unless it `is_needed`.
    pub(super) fn release(&mut self, is_needed: impl FnOnce() -> bool) {
        self.file.take_if(|_| !is_needed());
    }

    /// After an error, the bytes before `offset` are still readable.
    pub(super) async fn write(&mut self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let directory = self.directory.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let end = offset + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        if end > FILE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let disk = rustix::fs::statvfs(directory)?;
        if end * FREE_SPACE_FACTOR > disk.f_bavail.saturating_mul(disk.f_frsize) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = match &mut self.file {
            Some(file) => file,
            none @ None => none.insert(File::from_std(tempfile::tempfile_in(directory)?)),
        };
        file.seek(SeekFrom::Start(offset)).await?;
        let mut writer = BufWriter::with_capacity(WRITE_BYTES, file);
        for part in parts {
            writer.write_all(part).await?;
        }
        writer.flush().await
    }

    pub(super) async fn read(&mut self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let file = self.file.as_mut().ok_or(io::ErrorKind::NotFound)?;
        let length = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
        let mut bytes = vec![0; length];
        file.seek(SeekFrom::Start(range.start)).await?;
        file.read_exact(&mut bytes).await?;
        Ok(bytes)
    }
}

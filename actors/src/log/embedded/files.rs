//! The change log directory: file names, locking, file creation and directory syncs.
//!
//! ```text
//! lock                      held by the process that has the change log open
//! 0000000000000001.segment  segments, numbered consecutively
//! next.spare                the segment being prepared; discarded after a crash
//! ```
//!
//! A file name is durable only after its directory has been synced. Every create, rename and unlink
//! that must survive a crash is therefore followed by [`sync_directory`].

use std::{
    fmt::Debug,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use pgcapture_engine::log::segment::{
    BadSegment, FORMAT_VERSION, HEADER_PAGE_BYTES, SegmentHeader,
};
use rustix::{
    fs::{FallocateFlags, FlockOperation, fallocate, fdatasync, flock, statvfs},
    io::Errno,
};

use crate::log::LogError;

/// Disk operations, abstracted so that tests can inject failures.
pub trait Disk: Debug + Send + Sync {
    /// Makes all data written to the file durable, like `fdatasync`. After an error, the state of
    /// that data is unknown.
    fn sync(&self, file: &File) -> io::Result<()>;

    /// Returns the size and free space of the filesystem that contains `directory`.
    fn space(&self, directory: &Path) -> io::Result<Space> {
        let disk = statvfs(directory)?;
        Ok(Space {
            bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
        })
    }
}

/// Size and free space of a filesystem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Total size.
    pub bytes: u64,
    /// Bytes available to this process.
    pub free: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn sync(&self, file: &File) -> io::Result<()> {
        Ok(fdatasync(file)?)
    }
}

/// Zeros are written in chunks of this size. It is large enough for device throughput, and small
/// enough that closing the writer can interrupt zeroing promptly.
const ZEROS: &[u8] = &[0; 1 << 20];

/// Returns a function that converts an I/O error to a `LogError`.
pub(super) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> LogError {
    let path = path.to_owned();
    move |source| LogError::Io {
        action,
        path,
        source,
    }
}

/// Returns whether an error means that the disk is full. Unlike other I/O errors, that is
/// transient.
pub(super) fn is_full(error: &LogError) -> bool {
    let LogError::Io { source, .. } = error else {
        return false;
    };
    matches!(
        source.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}

pub(super) fn segment_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:016}.segment"))
}

pub(super) fn spare_path(directory: &Path) -> PathBuf {
    directory.join("next.spare")
}

/// An exclusive lock on a directory.
#[derive(Debug)]
pub(super) struct Lock(File);

impl Drop for Lock {
    /// Unlocks explicitly. Closing the file is not enough, because a child process that is starting
    /// has every file open until its `exec`.
    fn drop(&mut self) {
        if let Err(error) = flock(&self.0, FlockOperation::Unlock) {
            tracing::warn!(%error, "cannot unlock the change log; the lock is released when its file is closed");
        }
    }
}

/// Creates the directory if necessary and locks it for this process.
pub(super) fn lock_directory(directory: &Path) -> Result<Lock, LogError> {
    create_directory(directory)?;
    let path = directory.join("lock");
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io_error("create", &path))?;
    match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Lock(lock)),
        Err(Errno::WOULDBLOCK) => Err(LogError::InUse {
            directory: directory.to_owned(),
        }),
        Err(error) => Err(io_error("lock", &path)(error.into())),
    }
}

/// Durably creates a directory and its missing parents.
fn create_directory(directory: &Path) -> Result<(), LogError> {
    if directory.is_dir() {
        return Ok(());
    }
    let parent = directory
        .parent()
        .filter(|path| !path.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    create_directory(parent)?;
    fs::create_dir_all(directory).map_err(io_error("create", directory))?;
    sync_directory(parent)
}

pub(super) fn sync_directory(directory: &Path) -> Result<(), LogError> {
    File::open(directory)
        .and_then(|file| file.sync_all())
        .map_err(io_error("sync", directory))
}

/// Returns the numbers of the segments, in order.
pub(super) fn list_segments(directory: &Path) -> Result<Vec<u64>, LogError> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(directory).map_err(io_error("list", directory))? {
        let entry = entry.map_err(io_error("list", directory))?;
        let name = entry.file_name();
        let stem = name.to_str().and_then(|name| name.strip_suffix(".segment"));
        numbers.extend(stem.and_then(|stem| stem.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Reads and checks the header of the segment `number`.
pub(super) fn read_header(path: &Path, number: u64) -> Result<SegmentHeader, LogError> {
    let file = File::open(path).map_err(io_error("open", path))?;
    let mut page = vec![0; HEADER_PAGE_BYTES as usize];
    let length = read_at_most(&file, &mut page, 0).map_err(io_error("read", path))?;
    let corrupt = |what: String| LogError::Corrupt {
        file: path.to_owned(),
        offset: 0,
        what,
    };
    let header = SegmentHeader::decode(page.get(..length).unwrap_or_default());
    match header {
        Ok(header) if header.number == number => Ok(header),
        Ok(header) => Err(corrupt(format!(
            "its header has segment number {}",
            header.number
        ))),
        Err(BadSegment::Newer(found)) => Err(LogError::NewerVersion {
            file: path.to_owned(),
            found,
            supported: FORMAT_VERSION,
        }),
        Err(error @ (BadSegment::Foreign | BadSegment::Damaged)) => Err(corrupt(error.to_string())),
    }
}

/// Reads until `buffer` is full or the file ends. Returns the number of bytes read.
pub(super) fn read_at_most(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while let Some(rest) = buffer.get_mut(filled..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Creates a file of `length` allocated bytes that read as zeros. With `zeroing`, also writes and
/// syncs the zeros, stopping early if the callback returns `true`.
pub(super) fn create_allocated(
    path: &Path,
    length: u64,
    zeroing: Option<&dyn Fn() -> bool>,
) -> Result<File, LogError> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(true)
        .read(true)
        .write(true)
        .open(path)
        .map_err(io_error("create", path))?;
    allocate(&file, path, length)?;
    let Some(is_cancelled) = zeroing else {
        return Ok(file);
    };
    let mut at = 0;
    while at < length {
        if is_cancelled() {
            return Ok(file);
        }
        let piece = ZEROS
            .len()
            .min(usize::try_from(length - at).unwrap_or(ZEROS.len()));
        let zeros = ZEROS.get(..piece).unwrap_or(ZEROS);
        file.write_all_at(zeros, at)
            .map_err(io_error("write", path))?;
        at += piece as u64;
    }
    file.sync_all().map_err(io_error("sync", path))?;
    Ok(file)
}

/// Extends `file` to at least `length` bytes and reserves the space. On a filesystem without
/// preallocation, the file grows as it is written.
pub(super) fn allocate(file: &File, path: &Path, length: u64) -> Result<(), LogError> {
    match fallocate(file, FallocateFlags::empty(), 0, length) {
        Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        Err(error) => Err(io_error("allocate", path)(error.into())),
    }
}

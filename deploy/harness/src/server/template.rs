//! A cache of `initdb` output that all test processes share. `initdb` takes one to two seconds of
//! CPU time, and the tests start hundreds of servers.

use std::{
    env, fs,
    io::ErrorKind,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{DirBuilderExt as _, FileExt as _},
    },
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use super::programs::Programs;

/// Environment variable with the directory of the cache. Without it, every server runs `initdb`.
const CACHE: &str = "PGCAPTURE_TEST_TEMPLATES";

/// The offset of the system identifier in the first page of a WAL segment.
const WAL_SYSTEM_ID_OFFSET: u64 = 24;

/// The cached data directory for one PostgreSQL installation.
pub(super) struct Template<'a> {
    programs: &'a Programs,
    path: PathBuf,
}

impl<'a> Template<'a> {
    /// Returns `None` if there is no cache.
    pub(super) fn of(programs: &'a Programs) -> Option<Self> {
        let name = crc32c::crc32c(programs.folder().as_os_str().as_bytes());
        let path = PathBuf::from(env::var_os(CACHE)?).join(name.to_string());
        Some(Self { programs, path })
    }

    pub(super) fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Stores a new data directory. The rename keeps other processes from reading a partial copy.
    pub(super) fn record(&self, data: &Path) -> Result<()> {
        let partial = self.path.with_extension(rand::random::<u64>().to_string());
        self.copy(data, &partial)?;
        match fs::rename(&partial, &self.path) {
            // Another process has stored its copy first.
            Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => {
                fs::remove_dir_all(&partial).context("remove a duplicate template")
            }
            renamed => renamed.context("rename the template"),
        }
    }

    /// Writes a data directory with a new system identifier, as `initdb` would.
    pub(super) fn write(&self, data: &Path) -> Result<()> {
        self.copy(&self.path, data)?;
        let system = (rand::random::<u64>() >> 1).to_ne_bytes();
        let path = data.join("global/pg_control");
        let bytes = control(&fs::read(&path)?, system);
        fs::write(&path, bytes.context("find the checksum of pg_control")?)?;
        let segment = data.join("pg_wal/000000010000000000000001");
        let segment = fs::OpenOptions::new().write(true).open(segment)?;
        Ok(segment.write_all_at(&system, WAL_SYSTEM_ID_OFFSET)?)
    }

    fn copy(&self, from: &Path, to: &Path) -> Result<()> {
        if from.is_dir() {
            fs::DirBuilder::new().mode(0o700).create(to)?;
            for entry in fs::read_dir(from)? {
                let entry = entry?;
                self.copy(&entry.path(), &to.join(entry.file_name()))?;
            }
        } else {
            fs::copy(from, to)?;
        }
        self.programs.chown(to)
    }
}

/// Replaces the system identifier at the start of `pg_control` and updates the checksum. The
/// checksum follows the last field, at an offset that depends on the version, so it is located by
/// searching.
fn control(bytes: &[u8], system: [u8; 8]) -> Option<Vec<u8>> {
    let checksum = |bytes: &[u8], end: usize| Some(crc32c::crc32c(bytes.get(..end)?).to_ne_bytes());
    let is_end = |end: &usize| {
        bytes.get(*end..).and_then(<[u8]>::first_chunk).copied() == checksum(bytes, *end)
    };
    let end = (system.len()..bytes.len()).find(is_end)?;
    let bytes = patched(bytes, 0, &system);
    Some(patched(&bytes, end, &checksum(&bytes, end)?))
}

fn patched(bytes: &[u8], at: usize, other: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes.splice(at..at + other.len(), other.iter().copied());
    bytes
}

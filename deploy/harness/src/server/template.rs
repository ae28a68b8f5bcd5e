//! An in-memory cache of `initdb` output. `initdb` takes one to two seconds of CPU time, and a test
//! binary starts about a hundred servers.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::{Context as _, Result};

use super::programs::Programs;

/// The output is cached at this `initdb` run. The cache takes 40 MiB, which must not inflate the
/// memory figures of `dev` and `bench`; they start only a few servers.
const CACHE_AT_RUN: usize = 3;

/// The offset of the system identifier in the first page of a WAL segment.
const WAL_SYSTEM_ID_OFFSET: usize = 24;

/// For each binary directory: the number of `initdb` runs and the cached output.
type Templates = BTreeMap<PathBuf, (usize, Option<Arc<Template>>)>;

fn templates() -> MutexGuard<'static, Templates> {
    static TEMPLATES: Mutex<Templates> = Mutex::new(BTreeMap::new());
    TEMPLATES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The files and directories of a new data directory. A directory has no content (`None`) and
/// precedes its entries.
pub(super) struct Template(Vec<(PathBuf, Option<Vec<u8>>)>);

impl Template {
    pub(super) fn of(programs: &Programs) -> Option<Arc<Self>> {
        templates().get(programs.folder())?.1.clone()
    }

    /// Counts an `initdb` run, and caches its output at run `CACHE_AT_RUN`.
    pub(super) fn record(programs: &Programs, data: &Path) -> Result<()> {
        let mut templates = templates();
        let (count, template) = templates.entry(programs.folder().to_owned()).or_default();
        *count += 1;
        if *count == CACHE_AT_RUN {
            let mut read = Self(Vec::new());
            read.add(data, PathBuf::new())?;
            *template = Some(Arc::new(read));
        }
        Ok(())
    }

    fn add(&mut self, data: &Path, name: PathBuf) -> Result<()> {
        let path = data.join(&name);
        if !path.is_dir() {
            self.0.push((name, Some(fs::read(path)?)));
            return Ok(());
        }
        self.0.push((name.clone(), None));
        fs::read_dir(path)?.try_for_each(|entry| self.add(data, name.join(entry?.file_name())))
    }

    /// Writes a data directory with a new system identifier, as `initdb` would.
    pub(super) fn write(&self, programs: &Programs, data: &Path) -> Result<()> {
        let system = (rand::random::<u64>() >> 1).to_ne_bytes();
        for (name, content) in &self.0 {
            let path = data.join(name);
            match content {
                None => fs::DirBuilder::new().mode(0o700).create(&path)?,
                Some(bytes) if name.ends_with("pg_control") => {
                    fs::write(
                        &path,
                        control(bytes, system).context("find the checksum of pg_control")?,
                    )?;
                }
                Some(bytes) if name.starts_with("pg_wal") => {
                    fs::write(&path, patched(bytes, WAL_SYSTEM_ID_OFFSET, &system))?;
                }
                Some(bytes) => fs::write(&path, bytes)?,
            }
            programs.chown(&path)?;
        }
        Ok(())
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

//! What `initdb` makes, remembered: it takes a second or two of a processor, and a test program needs a hundred servers.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::{Context as _, Result};

use super::programs::Programs;

/// It takes 40 MiB, which `dev` and `bench` with their few servers must not have among their figures.
const REMEMBERED_FROM: usize = 3;

/// Where the first page of a WAL file names its system.
const SYSTEM_IN_WAL: usize = 24;

/// How often the `initdb` of each folder of programs has run, and what it made.
type Templates = BTreeMap<PathBuf, (usize, Option<Arc<Template>>)>;

fn templates() -> MutexGuard<'static, Templates> {
    static TEMPLATES: Mutex<Templates> = Mutex::new(BTreeMap::new());
    TEMPLATES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The files of a new server, and its folders, each before what is in it.
pub(super) struct Template(Vec<(PathBuf, Option<Vec<u8>>)>);

impl Template {
    pub(super) fn of(programs: &Programs) -> Option<Arc<Self>> {
        templates().get(programs.folder())?.1.clone()
    }

    /// Takes note of what `initdb` has just made.
    pub(super) fn note(programs: &Programs, data: &Path) -> Result<()> {
        let mut templates = templates();
        let (count, template) = templates.entry(programs.folder().to_owned()).or_default();
        *count += 1;
        if *count == REMEMBERED_FROM {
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

    /// Writes a server with a system identifier of its own, as `initdb` would.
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
                    fs::write(&path, with(bytes, SYSTEM_IN_WAL, &system))?;
                }
                Some(bytes) => fs::write(&path, bytes)?,
            }
            programs.give(&path)?;
        }
        Ok(())
    }
}

/// The file begins with the identifier. Its checksum stands behind the last field, wherever a version has that.
fn control(bytes: &[u8], system: [u8; 8]) -> Option<Vec<u8>> {
    let checksum = |bytes: &[u8], end: usize| Some(crc32c::crc32c(bytes.get(..end)?).to_ne_bytes());
    let is_end = |end: &usize| {
        bytes.get(*end..).and_then(<[u8]>::first_chunk).copied() == checksum(bytes, *end)
    };
    let end = (system.len()..bytes.len()).find(is_end)?;
    let bytes = with(bytes, 0, &system);
    Some(with(&bytes, end, &checksum(&bytes, end)?))
}

fn with(bytes: &[u8], at: usize, other: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes.splice(at..at + other.len(), other.iter().copied());
    bytes
}

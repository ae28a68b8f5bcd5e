//! A store in a directory. It syncs files and directories, and follows no symbolic link below its
//! root.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read as _, Write as _},
    iter,
    path::{Path, PathBuf},
};

use async_trait::async_trait;
use bytes::Bytes;
use pgcapture_engine::{codes::sink, sink::error::SinkError};
use rustix::{
    fs::{Access, AtFlags, Dir, Mode, OFlags, access, linkat, mkdirat, openat, statvfs, unlinkat},
    io::Errno,
};
use tokio::sync::mpsc;
use url::Url;

use super::store::{OPERATION_TIMEOUT, Store};
use crate::blocking::blocking;

/// The process's umask restricts these modes.
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o777);
const FILE_MODE: Mode = Mode::from_raw_mode(0o666);

pub(super) struct Directory {
    root: PathBuf,
}

impl Directory {
    pub(super) fn new(url: &Url) -> Result<Self, SinkError> {
        let root = url.to_file_path();
        let root = root.map_err(|()| SinkError::option("to", "it is not an absolute path"))?;
        Ok(Self { root })
    }

    /// Runs `operation` with the root and `path`.
    async fn run<T: Send + 'static>(
        &self,
        verb: &str,
        path: &str,
        operation: impl FnOnce(&Path, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<T, SinkError> {
        let (root, relative) = (self.root.clone(), path.to_owned());
        let work = blocking(move || operation(&root, &relative));
        let result = match tokio::time::timeout(OPERATION_TIMEOUT, work).await {
            Ok(result) => result?,
            Err(_) => Err(ErrorKind::TimedOut.into()),
        };
        result.map_err(|error| {
            let (code, advice) = match Errno::from_io_error(&error) {
                Some(Errno::NOSPC | Errno::DQUOT) => (&sink::TARGET_FULL, ""),
                Some(Errno::ACCESS | Errno::PERM | Errno::ROFS) => (&sink::DENIED, ""),
                Some(Errno::LOOP | Errno::NOTDIR) => (
                    &sink::INCOMPATIBLE,
                    "; the path must have no symbolic link, and no file in place of a directory",
                ),
                _ => (&sink::UNAVAILABLE, ""),
            };
            let path = self.root.join(path);
            let message = format!("cannot {verb} {}: {error}{advice}", path.display());
            SinkError::new(code, message)
        })
    }
}

fn open(directory: &File, name: &str, flags: OFlags) -> io::Result<File> {
    // Without `NONBLOCK`, opening a FIFO would wait forever.
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC | OFlags::NONBLOCK;
    Ok(openat(directory, name, flags, FILE_MODE)?.into())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Create,
    Fail,
}

fn open_directory(root: &Path, path: &str, if_missing: IfMissing) -> io::Result<File> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut directory = File::from(rustix::fs::open(root, flags, Mode::empty())?);
    for name in path.split('/') {
        if if_missing == IfMissing::Create {
            match mkdirat(&directory, name, DIRECTORY_MODE) {
                // The process that created the directory may have crashed before it synced.
                Ok(()) | Err(Errno::EXIST) => directory.sync_all()?,
                Err(error) => return Err(error.into()),
            }
        }
        directory = open(&directory, name, OFlags::DIRECTORY)?;
    }
    Ok(directory)
}

/// Opens the directory of a file, and returns it with the file's name.
fn parent<'a>(root: &Path, path: &'a str, if_missing: IfMissing) -> io::Result<(File, &'a str)> {
    let (directory, name) = path.rsplit_once('/').ok_or(ErrorKind::InvalidInput)?;
    Ok((open_directory(root, directory, if_missing)?, name))
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn write(root: &Path, path: &str, pieces: impl IntoIterator<Item = Bytes>) -> io::Result<()> {
    let (directory, name) = parent(root, path, IfMissing::Create)?;
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let mut file = open(&directory, name, flags)?;
    for piece in pieces {
        file.write_all(&piece)?;
    }
    file.sync_all()?;
    directory.sync_all()
}

/// Creates a hard link, which unlike a rename never replaces a file. Returns false if `to` exists.
fn link(root: &Path, from: &str, to: &str) -> io::Result<bool> {
    let (source, from) = parent(root, from, IfMissing::Fail)?;
    let (directory, to) = parent(root, to, IfMissing::Create)?;
    let is_new = match linkat(&source, from, &directory, to, AtFlags::empty()) {
        Ok(()) => true,
        Err(Errno::EXIST) => false,
        Err(error) => return Err(error.into()),
    };
    directory.sync_all()?;
    Ok(is_new)
}

fn remove(root: &Path, path: &str) -> io::Result<()> {
    let removed = parent(root, path, IfMissing::Fail)
        .and_then(|(directory, name)| Ok(unlinkat(&directory, name, AtFlags::empty())?));
    if_found(removed).map(drop)
}

fn list(root: &Path, path: &str) -> io::Result<Vec<String>> {
    let Some(directory) = if_found(open_directory(root, path, IfMissing::Fail))? else {
        return Ok(Vec::new());
    };
    let mut names = Vec::new();
    for entry in Dir::new(directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') {
            names.push(name);
        }
    }
    Ok(names)
}

fn read(root: &Path, path: &str) -> io::Result<Bytes> {
    let (directory, name) = parent(root, path, IfMissing::Fail)?;
    let mut content = Vec::new();
    open(&directory, name, OFlags::RDONLY)?.read_to_end(&mut content)?;
    // The writer may have crashed between linking the file and syncing the directory.
    directory.sync_all()?;
    Ok(content.into())
}

fn create_root(root: &Path) -> io::Result<()> {
    let missing_count = root.ancestors().take_while(|it| !it.exists()).count();
    fs::create_dir_all(root)?;
    let mut parents = root.ancestors().skip(1).take(missing_count);
    parents.try_for_each(|parent| File::open(parent)?.sync_all())
}

fn check_writable(root: &Path) -> io::Result<()> {
    let existing = root.ancestors().find(|it| it.exists());
    let existing = existing.ok_or(ErrorKind::NotFound)?;
    access(existing, Access::WRITE_OK | Access::EXEC_OK)?;
    let space = statvfs(existing)?;
    // Some network file systems report no size at all.
    match space.f_blocks > 0 && space.f_bavail == 0 {
        true => Err(Errno::NOSPC.into()),
        false => Ok(()),
    }
}

#[async_trait]
impl Store for Directory {
    async fn check_writable(&self) -> Result<(), SinkError> {
        self.run("write to", "", |root, _| check_writable(root))
            .await
    }

    async fn prepare(&self) -> Result<(), SinkError> {
        self.run("create", "", |root, _| create_root(root)).await
    }

    async fn list(&self, directory: &str) -> Result<Vec<String>, SinkError> {
        self.run("list", directory, list).await
    }

    async fn read(&self, path: &str) -> Result<Option<Bytes>, SinkError> {
        self.run("read", path, |root, path| if_found(read(root, path)))
            .await
    }

    async fn write(&self, path: &str, content: Bytes) -> Result<(), SinkError> {
        self.run("write", path, move |root, path| {
            write(root, path, [content])
        })
        .await
    }

    async fn write_pieces(
        &self,
        path: &str,
        mut pieces: mpsc::Receiver<Bytes>,
    ) -> Result<(), SinkError> {
        let pieces = iter::from_fn(move || pieces.blocking_recv());
        self.run("write", path, move |root, path| write(root, path, pieces))
            .await
    }

    async fn create(&self, path: &str, scratch: &str, content: Bytes) -> Result<bool, SinkError> {
        let scratch = scratch.to_owned();
        self.run("create", path, move |root, path| {
            let linked = write(root, &scratch, [content]).and_then(|()| link(root, &scratch, path));
            let removed = remove(root, &scratch);
            linked.and_then(|is_new| removed.map(|()| is_new))
        })
        .await
    }

    async fn copy(&self, from: &str, to: &str) -> Result<(), SinkError> {
        let from = from.to_owned();
        self.run("link", to, move |root, to| link(root, &from, to).map(drop))
            .await
    }

    async fn remove(&self, path: &str) -> Result<(), SinkError> {
        self.run("remove", path, remove).await
    }
}

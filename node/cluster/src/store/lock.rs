//! The data directory lock, which allows only one node per directory.
//!
//! It is an `flock` on `node.lock`, which the kernel releases however the process exits.

use std::{
    fs::{File, OpenOptions},
    path::Path,
};

use rustix::fs::{FlockOperation, flock};

use super::StoreError;

/// Holds the lock until it is dropped.
#[derive(Debug)]
pub(super) struct DirectoryLock {
    file: File,
}

impl DirectoryLock {
    /// Takes the lock without waiting.
    pub(super) fn take(directory: &Path) -> Result<Self, StoreError> {
        let path = directory.join("node.lock");
        let unwritable = |action, source| StoreError::Unwritable {
            action,
            path: path.clone(),
            source,
        };
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(|source| unwritable("create", source))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self { file }),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(StoreError::InUse {
                directory: directory.to_owned(),
            }),
            Err(errno) => Err(unwritable("lock", errno.into())),
        }
    }
}

impl Drop for DirectoryLock {
    /// Unlocks explicitly. Closing the file is not enough, because a child process that another
    /// thread is spawning shares the file until it calls `exec`.
    fn drop(&mut self) {
        if let Err(error) = flock(&self.file, FlockOperation::Unlock) {
            tracing::warn!(%error, "cannot unlock the data directory; the lock is released when its file is \
                 closed");
        }
    }
}

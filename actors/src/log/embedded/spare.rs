//! The spare segment: the next segment file, prepared off the hot path.
//!
//! If a segment is allocated and zeroed in advance, fdatasync has no metadata to write. A
//! short-lived named thread prepares the file. The writer thread takes the file when it needs it,
//! and joins the preparing thread before exiting.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use pgcapture_engine::log::segment::{Preparation, next_segment_bytes};

use super::files::{allocate, create_allocated, io_error, spare_path};
use crate::log::LogError;

#[derive(Debug)]
pub(super) struct Spare {
    path: PathBuf,
    /// Length of the next segment.
    bytes: u64,
    bytes_max: u64,
    preparing: Option<JoinHandle<Result<File, LogError>>>,
    is_cancelled: Arc<AtomicBool>,
}

impl Spare {
    /// Creates an empty spare for segment files of up to `bytes_max`. Removes any spare file left
    /// by a crash.
    pub(super) fn new(directory: &Path, bytes_max: u64) -> Result<Self, LogError> {
        let path = spare_path(directory);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("remove", &path)(error));
            }
            _ => {}
        }
        Ok(Self {
            path,
            bytes: next_segment_bytes(0, bytes_max),
            bytes_max,
            preparing: None,
            is_cancelled: Arc::default(),
        })
    }

    /// Length of the next segment.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Derives the next segment's size from the size of the active segment.
    pub(super) fn grow_from(&mut self, segment_bytes: u64) {
        self.bytes = next_segment_bytes(segment_bytes, self.bytes_max);
    }

    /// Limits the next segment to the size of the active one, unless a spare is already being
    /// prepared.
    pub(super) fn limit_size(&mut self, segment_bytes: u64) {
        if self.preparing.is_none() {
            self.bytes = self.bytes.min(segment_bytes);
        }
    }

    /// Discards the prepared file and returns to the smallest segment size.
    pub(super) fn start_small(&mut self) {
        self.discard();
        self.grow_from(0);
    }

    /// Starts preparing a file, unless one is ready or in preparation.
    pub(super) fn prepare(&mut self, preparation: Preparation) {
        if self.preparing.is_some() {
            return;
        }
        let (path, bytes) = (self.path.clone(), self.bytes);
        let is_cancelled = Arc::clone(&self.is_cancelled);
        let prepare = move || {
            let is_cancelled = || is_cancelled.load(Ordering::Relaxed);
            match preparation {
                Preparation::Zeroed => create_allocated(&path, bytes, Some(&is_cancelled)),
                Preparation::Allocated => create_allocated(&path, bytes, None),
            }
        };
        let name = "pgcapture-log-spare".to_owned();
        match thread::Builder::new().name(name).spawn(prepare) {
            Ok(thread) => self.preparing = Some(thread),
            Err(error) => {
                tracing::warn!(%error, "cannot start a thread to prepare a change log segment");
            }
        }
    }

    /// Returns a zero-filled file of at least `bytes`: the prepared file if there is one, otherwise
    /// a new file.
    pub(super) fn take(&mut self, bytes: u64) -> Result<(File, u64), LogError> {
        let prepared = self.preparing.take().map(JoinHandle::join);
        let bytes = bytes.max(self.bytes);
        let file = match prepared {
            Some(Ok(Ok(file))) if bytes == self.bytes => file,
            Some(Ok(Ok(file))) => {
                allocate(&file, &self.path, bytes)?;
                file
            }
            // If the preparation failed, most likely on a full disk, this attempt hits the same
            // error and reports it.
            None | Some(Ok(Err(_)) | Err(_)) => create_allocated(&self.path, bytes, None)?,
        };
        self.grow_from(bytes);
        Ok((file, bytes))
    }

    /// Returns the path of the file that [`Self::take`] returned.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the prepared file to free its space.
    pub(super) fn discard(&mut self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
        if let Some(Err(_)) = self.preparing.take().map(JoinHandle::join) {
            tracing::warn!("the thread that prepares change log segments panicked");
        }
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %self.path.display(), "cannot remove a spare segment");
            }
            _ => {}
        }
        self.is_cancelled.store(false, Ordering::Relaxed);
    }
}

impl Drop for Spare {
    fn drop(&mut self) {
        self.discard();
    }
}

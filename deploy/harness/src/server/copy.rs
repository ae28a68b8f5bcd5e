//! Copies of a data directory: disk snapshots and base backups.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use super::{Server, Stop, programs::Programs};
use crate::folder::Folder;

/// Directories that a base backup leaves empty. The standby streams the WAL and has its own slots.
const NOT_IN_BACKUP: [&str; 5] = [
    "pg_wal",
    "pg_replslot",
    "pg_dynshmem",
    "pg_stat_tmp",
    "pg_notify",
];

/// Files that belong to the running postmaster and are never copied.
const POSTMASTER_FILES: [&str; 2] = ["postmaster.pid", "postmaster.opts"];

/// A snapshot of a server's data directory.
#[derive(Debug)]
pub struct DataCopy {
    folder: Folder,
}

impl Server {
    /// Copies the data directory, including slots. The server is crashed for the copy and then
    /// restarted, so the copy is crash-consistent, like a disk snapshot.
    pub async fn copy_data(&mut self) -> Result<DataCopy> {
        let folder = self.setup.folder()?;
        self.stop(Stop::Immediate).await?;
        let to = folder.path().join("data");
        copy(&self.programs, self.data(), to, &[]).await?;
        self.start_again().await?;
        Ok(DataCopy { folder })
    }

    /// Restores a copy and starts the server on it. All changes since the copy are lost.
    pub async fn restore(&mut self, old: &DataCopy) -> Result<()> {
        if self.process.is_some() {
            self.stop(Stop::Immediate).await?;
        }
        fs::remove_dir_all(self.data()).context("remove the data directory")?;
        let from = old.folder.path().join("data");
        copy(&self.programs, from, self.data(), &[]).await?;
        self.start_again().await
    }

    /// Takes a base backup of the running server. Does not use `pg_basebackup`, because some
    /// installations lack it and an older major version of it rejects a newer server.
    pub(super) async fn back_up(&self, to: PathBuf) -> Result<()> {
        let (start, stop) = if self.major() < 15 {
            (
                "SELECT pg_start_backup('world', true, false)",
                "SELECT labelfile FROM pg_stop_backup(false, false)",
            )
        } else {
            (
                "SELECT pg_backup_start('world', true)",
                "SELECT labelfile FROM pg_backup_stop(false)",
            )
        };
        // A backup must be started and stopped in the same session.
        let session = self.session("postgres").await?;
        session.sql(start).await?;
        copy(&self.programs, self.data(), to.clone(), &NOT_IN_BACKUP).await?;
        let label = session.value(stop).await?;
        let file = to.join("backup_label");
        fs::write(&file, label).context("write backup_label")?;
        self.programs.chown(&file)
    }
}

/// Copies a data directory, leaving the directories in `emptied` empty. Files that disappear during
/// the copy are skipped, as PostgreSQL expects of a backup.
async fn copy(
    programs: &Programs,
    from: PathBuf,
    to: PathBuf,
    emptied: &'static [&str],
) -> Result<()> {
    let programs = programs.clone();
    let copied = tokio::task::spawn_blocking(move || copy_folder(&programs, &from, &to, emptied));
    copied.await.context("the copy task failed")?
}

fn copy_folder(programs: &Programs, from: &Path, to: &Path, emptied: &[&str]) -> Result<()> {
    let what = || format!("copy {} to {}", from.display(), to.display());
    fs::create_dir(to).with_context(what)?;
    let rights = fs::metadata(from).with_context(what)?.permissions();
    // PostgreSQL rejects a data directory that other users can read.
    fs::set_permissions(to, rights).with_context(what)?;
    programs.chown(to)?;
    if is_one_of(emptied, from) {
        return Ok(());
    }
    for entry in fs::read_dir(from).with_context(what)? {
        let entry = entry.with_context(what)?;
        let (path, copy) = (entry.path(), to.join(entry.file_name()));
        if path.is_dir() {
            copy_folder(programs, &path, &copy, emptied)?;
        } else if !is_one_of(&POSTMASTER_FILES, &path) {
            match fs::copy(&path, &copy) {
                Ok(_) => programs.chown(&copy)?,
                Err(error) if error.kind() == ErrorKind::NotFound => (),
                Err(error) => return Err(error).with_context(what),
            }
        }
    }
    Ok(())
}

fn is_one_of(names: &[&str], path: &Path) -> bool {
    let name = path.file_name();
    name.is_some_and(|name| names.iter().any(|other| name == *other))
}

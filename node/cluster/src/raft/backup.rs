//! Backup files: the replicated state at one Raft log index, and the store that a restore builds.
//!
//! A backup has the layout and the rows of a snapshot (see `framing`), but its own magic number and
//! header. It omits the cached responses, which only the old cluster's retries need.
//!
//! A restored cluster gets a new id, as after a recovery, and rejects the nodes of the old one.

use std::{
    fs::File,
    io::{self, BufReader, Read},
    path::Path,
};

use pgcapture_actors::clock;
use pgcapture_config::version;
use pgcapture_engine::{
    cluster::ReplicatedState,
    codes::{self, ErrorCode},
    formats,
    lsn::PgTime,
};
use serde::{Deserialize, Serialize};

use super::{
    RaftConsensus, RaftError,
    bootstrap::bootstrap_as,
    framing::{self, Writer, damaged, frame},
    recover::{successor, with_former},
    types::{from_bytes, read_applied_state, row_from_bytes, to_bytes},
};
use crate::store::{ClusterId, Row, Store, View, decode_rows};

/// The header of a backup file in format version 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// The store format version of the rows.
    pub store_format: u32,
    /// The version of pgcapture that wrote the file.
    pub release: String,
    pub cluster: ClusterId,
    /// The ids that the cluster had before it was recovered or restored.
    pub former_clusters: Vec<ClusterId>,
    /// The node that took the backup.
    pub node: String,
    pub taken_at: PgTime,
    /// The index of the last Raft log entry that the backup includes.
    pub index: u64,
    /// The references to password files in the data directory of `node`. The files themselves are not backed up.
    pub stored_passwords: Vec<String>,
}

/// The contents of a backup file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    pub header: BackupHeader,
    pub replicated: ReplicatedState,
}

impl RaftConsensus {
    /// Returns the bytes of a backup file, and its contents as a restore would read them.
    ///
    /// The backup includes everything that was committed before the call. With `allows_stale`, it
    /// has only what this node has applied, and needs no quorum.
    pub async fn backup(
        &self,
        allows_stale: bool,
        stored_passwords: Vec<String>,
    ) -> Result<(Vec<u8>, Backup), RaftError> {
        if !allows_stale {
            let caught_up = self.catch_up().await;
            caught_up.map_err(|error| coded(error.error_code(), error.text()))?;
        }
        let store = self.inner.store.clone();
        let identity = self.identity().clone();
        let former_clusters = self.inner.former_cluster_ids.clone();
        let written = tokio::task::spawn_blocking(move || {
            let view = store.view()?;
            let (applied, _) = read_applied_state(|key| view.meta(key).map_err(io::Error::other))?;
            let header = BackupHeader {
                store_format: view.version()?,
                release: version::NUMBER.to_owned(),
                cluster: identity.cluster,
                former_clusters,
                node: identity.name,
                taken_at: clock::now(),
                index: applied.map_or(0, |id| id.index()),
                stored_passwords,
            };
            let bytes = encode(&header, &view)?;
            let backup = Backup::decode(io::Cursor::new(&bytes))?;
            Ok((bytes, backup))
        });
        written.await.map_err(RaftError::broken)?
    }
}

fn encode(header: &BackupHeader, view: &View) -> io::Result<Vec<u8>> {
    let mut writer = Writer::new(Vec::new(), formats::BACKUP_MAGIC, formats::BACKUP)?;
    writer.frame(&to_bytes(header)?)?;
    writer.rows(view, |row| !matches!(row, Row::CachedResponse(..)))?;
    writer.finish()
}

impl Backup {
    /// Reads and verifies a backup file. Blocking.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, not a backup, corrupt, or too new for this binary.
    pub fn read(path: &Path) -> Result<Self, RaftError> {
        let open = || {
            // Opening a named pipe would wait for a writer.
            if !path.metadata()?.is_file() {
                return Err(damaged("it is not a regular file"));
            }
            File::open(path)
        };
        let read = open().map_err(unusable);
        let read = read.and_then(|file| Self::decode(BufReader::new(file)));
        read.map_err(|error| {
            let text = format!("cannot restore {}: {}", path.display(), error.text());
            coded(error.error_code(), text)
        })
    }

    fn decode(mut file: impl Read + io::Seek) -> Result<Self, RaftError> {
        let format = verify(&mut file).map_err(unusable)?;
        if format > formats::BACKUP {
            let text = format!(
                "it has backup format {format}, and pgcapture {} reads formats up to {}",
                version::NUMBER,
                formats::BACKUP
            );
            return Err(coded(&codes::cluster::NEWER_BACKUP, text));
        }
        let header = frame(&mut file).map_err(unusable)?.unwrap_or_default();
        let header: BackupHeader = from_bytes(&header).map_err(unusable)?;
        if header.store_format > formats::STORE {
            let text = format!(
                "pgcapture {} wrote it with store format {}, and pgcapture {} reads formats up to {}",
                header.release,
                header.store_format,
                version::NUMBER,
                formats::STORE
            );
            return Err(coded(&codes::cluster::NEWER_BACKUP, text));
        }
        let mut rows = Vec::new();
        while let Some(bytes) = frame(&mut file).map_err(unusable)? {
            rows.push(row_from_bytes::<Row>(&bytes).map_err(unusable)?);
        }
        let replicated = decode_rows(&rows, header.store_format).map_err(unusable)?;
        Ok(Self { header, replicated })
    }

    /// Creates the store of the first node of a new cluster in `directory`. The state must have
    /// been prepared with [`ReplicatedState::restore`]. Blocking.
    ///
    /// # Errors
    ///
    /// Fails if the directory has a store, is in use or cannot be written.
    pub fn install(&self, directory: &Path, name: &str, address: &str) -> Result<(), RaftError> {
        let old = self.header.cluster;
        let former = with_former(self.header.former_clusters.clone(), old);
        Store::create(directory, &self.replicated, |store| {
            bootstrap_as(store, successor(old), &former, name, address)
        })
    }
}

/// Checks the magic number and the checksum. Returns the format version, and leaves the file at
/// its header.
fn verify(file: &mut (impl Read + io::Seek)) -> io::Result<u8> {
    let mut start = Vec::new();
    let start_bytes = formats::BACKUP_MAGIC.len() as u64 + 1;
    file.by_ref().take(start_bytes).read_to_end(&mut start)?;
    let Some(&[format]) = start.strip_prefix(formats::BACKUP_MAGIC) else {
        return Err(damaged(match start.is_empty() {
            true => "it is empty",
            false => "it is not a pgcapture backup",
        }));
    };
    let length = file.seek(io::SeekFrom::End(0))?;
    file.rewind()?;
    if !framing::has_valid_sum(&mut *file, length)? {
        return Err(damaged(
            "it is truncated or corrupt: its checksum does not match",
        ));
    }
    file.seek(io::SeekFrom::Start(start_bytes))?;
    Ok(format)
}

fn unusable(error: impl std::fmt::Display) -> RaftError {
    coded(&codes::cluster::BAD_BACKUP, error.to_string())
}

const fn coded(error_code: &'static ErrorCode, text: String) -> RaftError {
    RaftError::Coded { error_code, text }
}

#[cfg(test)]
mod tests;

//! Topic notes: a file in the data directory that records which entries this node has seen in a
//! topic.
//!
//! The notes outlive messages that the broker removes, so after a restart they show whether a
//! reader has missed any. They are only advisory: a missing, outdated or unreadable file never
//! stops the node.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
};

use pgcapture_engine::{
    checkpoint::Checkpoint,
    formats,
    log::{backend::PulsarTopic, topic_continuity::LedgerEnds},
    lsn::{Lsn, PgTime},
};
use serde::{Deserialize, Serialize};

use super::end::End;
use crate::log::Tail;

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Notes {
    version: u32,
    last: Option<Checkpoint>,
    resume_lsn: Lsn,
    commit_time: PgTime,
    offset: u64,
    pub(super) ledgers: LedgerEnds,
    pub(super) served_elsewhere: BTreeSet<String>,
}

impl Notes {
    pub(super) const fn new(tail: &Tail, ledgers: LedgerEnds) -> Self {
        Self {
            version: formats::TOPIC_METADATA,
            last: tail.last,
            resume_lsn: tail.resume_lsn,
            commit_time: tail.commit_time,
            offset: tail.offset,
            ledgers,
            served_elsewhere: BTreeSet::new(),
        }
    }

    /// Returns the end of the change log at the time when the notes were saved.
    pub(super) fn end(&self) -> End {
        let tail = Tail {
            last: self.last,
            resume_lsn: self.resume_lsn,
            commit_time: self.commit_time,
            offset: self.offset,
            ..Tail::default()
        };
        End {
            tail,
            ..End::default()
        }
    }

    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let notes: Self = serde_json::from_slice(bytes)?;
        if notes.version > formats::TOPIC_METADATA {
            return Err(io::Error::other(
                "the file was written by a newer version of pgcapture",
            ));
        }
        Ok(notes)
    }
}

/// The notes file of one topic.
#[derive(Debug)]
pub(super) struct NotesFile(PathBuf);

impl NotesFile {
    pub(super) fn new(directory: &Path, topic: &PulsarTopic) -> Self {
        // Topic names may be too long for a file name, or contain any character.
        let readable = topic.name.chars().filter(char::is_ascii_alphanumeric);
        let readable: String = readable.take(64).collect();
        let checksum = crc32c::crc32c(topic.full_name().as_bytes());
        Self(directory.join(format!("{readable}-{checksum:08x}.json")))
    }

    pub(super) async fn load(&self) -> Notes {
        let bytes = tokio::fs::read(&self.0).await;
        match bytes.and_then(|bytes| Notes::parse(&bytes)) {
            Ok(notes) => notes,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    let file = self.0.display();
                    tracing::warn!(%file, %error, "ignoring the topic's notes file, which cannot be read");
                }
                Notes::default()
            }
        }
    }

    pub(super) async fn save(&self, notes: &Notes) -> io::Result<()> {
        let (path, bytes) = (self.0.clone(), serde_json::to_vec(notes)?);
        // Use a random temporary name, because two change logs on one node may follow the same
        // topic.
        let draft = path.with_extension(format!("{:08x}", rand::random::<u32>()));
        let write = move || {
            std::fs::create_dir_all(path.parent().unwrap_or(&path))?;
            let saved = std::fs::write(&draft, bytes).and_then(|()| std::fs::rename(&draft, &path));
            saved.or_else(|error| remove(&draft).and(Err(error)))
        };
        tokio::task::spawn_blocking(write).await?
    }

    pub(super) async fn remove(&self) -> io::Result<()> {
        let path = self.0.clone();
        tokio::task::spawn_blocking(move || remove(&path)).await?
    }
}

fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &str = r#"{"version":1,"last":{"lsn":300,"seq":2},"resume_lsn":308,"commit_time":7,"offset":90,
        "ledgers":{"4":{"first":{"lsn":300,"seq":0},"last":{"lsn":300,"seq":2},"ends_in_transaction":false,
        "sequence_id":6,"messages":3}},"served_elsewhere":["mail"]}"#;

    #[test]
    fn version_1_is_read_and_a_newer_version_is_not() {
        let notes = Notes::parse(VERSION_1.as_bytes()).unwrap();
        assert_eq!(notes.end().tail.last, Some(Checkpoint::new(Lsn(300), 2)));
        assert_ne!(notes.ledgers, LedgerEnds::default());
        let newer = VERSION_1.replace(r#""version":1"#, r#""version":2"#);
        Notes::parse(newer.as_bytes()).unwrap_err();
    }
}

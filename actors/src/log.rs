//! The change log: the ordered, durable changes of one source, independent of the storage backend.
//!
//! Three traits form the interface between the publisher and the gateway: [`ChangeLog`], and the
//! [`LogWriter`] and [`LogReader`] that it opens. The node chooses the backend. Every backend
//! passes the same contract test (`tests/log/contract.rs`).
//!
//! A crash may lose a batch that is only *accepted*, but never one that is *durable*. Readers see
//! only durable batches.
//!
//! The backends are [`embedded`], [`pulsar`] and, for tests, [`memory`]. [`routed`], [`selected`]
//! and [`gate`] wrap another change log. To add a backend, also add a variant to
//! [`pgcapture_engine::log::backend::LogBackend`] and one to the node's `logs/open.rs`, and review the
//! callers of `LogBackend::topic`.

pub mod embedded;
pub mod memory;
pub mod pulsar;

pub mod routed;

pub mod selected;

pub mod format_gate;

pub mod gate;

pub mod paced;

pub mod reach;

pub mod transfer;

pub mod shared_reads;

pub mod fetch_limiter;

mod cache;
mod merge;
mod skip;
mod view;

use std::{fmt::Debug, io, path::PathBuf};

use async_trait::async_trait;
use futures_util::future::{BoxFuture, pending};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    codes::{ErrorCode, log as codes},
    log::batch::Batch,
    lsn::{Lsn, PgTime},
    slot::confirm::Origin,
};
use tokio::sync::watch;

use self::pulsar::PulsarError;
use crate::memory::MemoryBudget;

/// The ordered change log of one source. Shared through an `Arc`.
#[async_trait]
pub trait ChangeLog: Debug + Send + Sync {
    /// Opens the writer for `epoch` and fences all earlier writers. The same epoch may be opened
    /// again, which also fences its previous writer.
    ///
    /// # Errors
    ///
    /// [`LogError::Fenced`] if `epoch` is older than the newest epoch in the change log. Storage
    /// errors are passed on.
    async fn open_writer(&self, epoch: Epoch) -> Result<Box<dyn LogWriter>, LogError>;

    /// Opens a reader. Any number of readers may be open. A reader never blocks other readers or
    /// the writer.
    ///
    /// # Errors
    ///
    /// [`LogError::Removed`] if retention has removed the `start` position.
    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError>;

    /// Opens a reader whose batches count against `memory`, and that may wait until there is room.
    /// This is for consumers: capture must never wait for memory that consumers hold.
    ///
    /// # Errors
    ///
    /// See [`Self::open_reader`].
    async fn open_throttled_reader(
        &self,
        start: Start,
        memory: &MemoryBudget,
    ) -> Result<Box<dyn LogReader>, LogError> {
        let _ = memory;
        self.open_reader(start).await
    }

    /// Watches the durable end of the change log.
    fn tail(&self) -> watch::Receiver<Tail>;

    /// Watches whether the change log accepts writes.
    fn health(&self) -> watch::Receiver<LogHealth>;

    /// Returns the current bounds and size of the change log.
    fn extent(&self) -> LogExtent;

    /// Asks the writer to record soon that nothing is missing up to `at`. A reader at the tail is
    /// waiting for that, and an idle source records progress only once per second.
    ///
    /// This is a hint. A change log that is written on another node may ignore it.
    fn request_progress(&self, at: Lsn) {
        let _ = at;
    }

    /// Watches the highest position passed to `request_progress`. `None` if this change log does not
    /// forward progress requests.
    fn requested_progress(&self) -> Option<watch::Receiver<Lsn>> {
        None
    }
}

/// The single writer of a change log.
#[async_trait]
pub trait LogWriter: Send {
    /// Accepts a batch and returns before it is durable. Waits while the queue is full.
    ///
    /// Batches become durable in the order in which they were accepted, as reported by
    /// [`ChangeLog::tail`]. A batch without entries makes its `resume_lsn` durable.
    ///
    /// # Errors
    ///
    /// [`LogError::OutOfOrder`] if the batch does not follow the last accepted batch.
    /// [`LogError::Fenced`] if a newer writer was opened.
    ///
    /// After any error the writer is unusable, and the accepted batches may or may not be durable.
    /// Open a new writer and read the tail.
    async fn append(&mut self, batch: Batch) -> Result<(), LogError>;

    /// Waits until every accepted batch is durable and returns the tail.
    ///
    /// # Errors
    ///
    /// See [`Self::append`].
    async fn flush(&mut self) -> Result<Tail, LogError>;

    /// Waits like [`Self::flush`], then durably resets the change log: removes all entries and
    /// continues after `origin`.
    ///
    /// A reader that has not read all removed entries gets [`LogError::Removed`], as after
    /// retention. No reader skips entries silently. The reset is atomic with respect to crashes.
    ///
    /// # Errors
    ///
    /// See [`Self::append`]. Also [`LogError::OutOfOrder`] if `origin` is before the end of the
    /// change log.
    async fn reset(&mut self, origin: Origin) -> Result<Tail, LogError>;

    /// Completes when the writer has failed between calls. Accepted batches may then never become
    /// durable, and a caller that only watches the tail would wait forever.
    fn failure(&self) -> BoxFuture<'static, LogError> {
        Box::pin(pending())
    }
}

/// A sequential reader of a change log.
#[async_trait]
pub trait LogReader: Send {
    /// Returns the next durable batch, waiting at the tail. Cancellation-safe: a dropped call loses
    /// nothing.
    ///
    /// Batch boundaries may differ from those that were appended, but each entry is returned once
    /// and in order. Batches without entries may be skipped.
    ///
    /// # Errors
    ///
    /// [`LogError::Removed`] if retention has overtaken the reader. [`LogError::Corrupt`] on a
    /// checksum mismatch. No part of a corrupt block is ever returned.
    async fn next(&mut self) -> Result<Batch, LogError>;

    /// Returns the next batch if it is already durable, and `None` otherwise. Does not wait for new
    /// batches.
    ///
    /// # Errors
    ///
    /// See [`Self::next`].
    async fn try_next(&mut self) -> Result<Option<Batch>, LogError>;
}

/// Where a reader starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// At the oldest retained entry.
    Earliest,
    /// At the durable tail, so that only new entries are read.
    Latest,
    /// After this entry.
    After(Checkpoint),
    /// At the first transaction that commits at or after this LSN.
    AtLsn(Lsn),
    /// At the first transaction that committed at or after this time.
    AtTime(PgTime),
}

/// The durable end of a change log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tail {
    /// The newest epoch that may write.
    pub epoch: Epoch,
    /// The last durable entry. `None` if the change log never had an entry.
    pub last: Option<Checkpoint>,
    /// The position at which replication resumes. See [`Batch::resume_lsn`]. Zero in an empty
    /// change log.
    pub resume_lsn: Lsn,
    /// Commit time of the newest transaction. Zero if unknown.
    pub commit_time: PgTime,
    /// Total bytes ever appended, including those removed by retention. Used to measure the
    /// distance between two tails. Zero after entries written by the Go implementation, which does
    /// not count bytes.
    pub offset: u64,
}

impl Tail {
    /// Returns whether the Go implementation wrote the last entry.
    #[must_use]
    pub const fn is_written_by_go(&self) -> bool {
        self.last.is_some() && self.offset == 0
    }

    /// Returns this end as the origin for a change log that continues from it.
    #[must_use]
    pub const fn origin(&self) -> Origin {
        Origin {
            previous: self.last,
            resume_lsn: self.resume_lsn,
        }
    }
}

/// Whether the change log accepts writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LogHealth {
    #[default]
    Writable,
    /// Writes are temporarily impossible (disk full) and are retried automatically. Nothing is
    /// lost, and the source waits.
    Blocked {
        /// Message for the operator, with an error code: `PGC-L01: no space left …`.
        reason: String,
    },
    /// The change log failed permanently and must be reopened. For example, fsync cannot be trusted
    /// again after it has failed once.
    Failed {
        /// Message for the operator.
        reason: String,
    },
}

/// The bounds and size of a change log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogExtent {
    /// The oldest retained entry. In a change log that was reset and is still empty, the position
    /// of its future first entry.
    pub earliest: Option<Checkpoint>,
    /// Commit time of the oldest retained entry's transaction. Zero if unknown.
    pub earliest_time: PgTime,
    /// The durable end.
    pub tail: Tail,
    /// Bytes on disk.
    pub bytes: u64,
    /// Number of segments (or ledgers).
    pub segments: u64,
}

/// An error from a change log operation.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A newer epoch owns the change log.
    #[error("epoch {asked} may not write: the change log belongs to epoch {held}")]
    Fenced {
        /// The epoch that was rejected.
        asked: Epoch,
        /// The epoch that owns the change log.
        held: Epoch,
    },
    /// Retention has removed the position.
    #[error("position {asked} is no longer in the change log; the earliest position is {earliest}")]
    Removed {
        /// The requested position, as text.
        asked: String,
        /// The first position that can be read.
        earliest: Checkpoint,
    },
    /// The batch does not follow the previous batch.
    #[error("a batch that starts at {first} does not follow {last}")]
    OutOfOrder {
        /// First checkpoint of the rejected batch.
        first: Checkpoint,
        /// Last accepted checkpoint.
        last: Checkpoint,
    },
    /// Stored bytes do not match their checksum.
    #[error("{} is corrupt at byte {offset}: {what}", file.display())]
    Corrupt {
        file: PathBuf,
        /// Byte offset in the file.
        offset: u64,
        /// Description of the corruption.
        what: String,
    },
    /// A file was written by a newer version of pgcapture.
    #[error("{} has format version {found}; this pgcapture reads versions up to {supported}", file.display())]
    NewerVersion {
        file: PathBuf,
        /// The file's format version.
        found: u32,
        /// The newest format version that this binary reads.
        supported: u32,
    },
    /// Another process has the change log open.
    #[error("{} is in use by another process", directory.display())]
    InUse { directory: PathBuf },
    /// An I/O operation failed.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The failed operation, such as `write`, `read` or `create`.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The node that has the change log is unreachable, or no longer runs the source.
    #[error("cannot read the change log from {node}: {reason}")]
    Unreachable {
        /// The node's name or address.
        node: String,
        /// The error from the node or from the connection to it.
        reason: String,
    },
    /// The change log's Pulsar topic cannot be used.
    #[error(transparent)]
    Pulsar(#[from] PulsarError),
    /// The change log was closed, or its writer stopped after an earlier error.
    #[error("the change log is closed: {reason}")]
    Closed { reason: String },
}

impl LogError {
    /// Returns the stable error code, or `None` if the error is not meant for operators.
    #[must_use]
    pub const fn error_code(&self) -> Option<&'static ErrorCode> {
        match self {
            Self::Fenced { .. } => Some(&codes::FENCED),
            Self::Removed { .. } => Some(&codes::REMOVED),
            Self::Corrupt { .. } => Some(&codes::CORRUPT),
            Self::NewerVersion { .. } => Some(&codes::NEWER_VERSION),
            Self::InUse { .. } => Some(&codes::IN_USE),
            Self::Io { .. } => Some(&codes::UNUSABLE),
            Self::Unreachable { .. } => Some(&codes::OWNER_UNREACHABLE),
            Self::Pulsar(error) => Some(error.error_code()),
            Self::OutOfOrder { .. } | Self::Closed { .. } => None,
        }
    }
}

/// Raises the position up to which readers have requested progress.
fn raise_requested_progress(requested: &watch::Sender<Lsn>, at: Lsn) {
    requested.send_if_modified(|furthest| {
        let is_further = *furthest < at;
        *furthest = at.max(*furthest);
        is_further
    });
}

/// Rejects a reset to an origin before the end of the change log.
fn check_origin(origin: Origin, tail: &Tail) -> Result<(), LogError> {
    if origin.previous >= tail.last && origin.resume_lsn >= tail.resume_lsn {
        return Ok(());
    }
    let position = |previous: Option<Checkpoint>, resume_lsn| {
        previous.unwrap_or(Checkpoint::new(resume_lsn, 0))
    };
    Err(LogError::OutOfOrder {
        first: position(origin.previous, origin.resume_lsn),
        last: position(tail.last, tail.resume_lsn),
    })
}

/// Rejects a batch whose first entry is not after `last`.
fn check_order(batch: &Batch, last: Option<Checkpoint>) -> Result<(), LogError> {
    let Some((first, _)) = batch.span else {
        return Ok(());
    };
    match last {
        Some(last) if first <= last => Err(LogError::OutOfOrder { first, last }),
        _ => Ok(()),
    }
}

/// Returns an error if retention has removed an entry that `start` requires. `low_watermark` is the last
/// removed entry, and `low_watermark_time` is the newest commit time among the removed entries.
///
/// Starting after exactly `low_watermark` is allowed, because every later entry is still present.
fn removed_error(
    start: Start,
    low_watermark: Checkpoint,
    low_watermark_time: PgTime,
    earliest: Checkpoint,
) -> Option<LogError> {
    let asked = match start {
        Start::After(checkpoint) if checkpoint < low_watermark => checkpoint.to_string(),
        Start::AtLsn(lsn) if lsn <= low_watermark.lsn => lsn.to_string(),
        Start::AtTime(time) if time <= low_watermark_time => {
            format!("{} µs since 1970", time.unix_micros())
        }
        Start::Earliest | Start::Latest | Start::After(_) | Start::AtLsn(_) | Start::AtTime(_) => {
            return None;
        }
    };
    Some(LogError::Removed { asked, earliest })
}

//! A reader that follows a change log between locations and resumes at its previous position.
//!
//! While the location is unchanged, every call is forwarded to the inner reader. [`Follow`] decides
//! what to do when the inner reader fails, and is the only component that advances the position.
//!
//! # Invariants
//!
//! - A dropped call loses nothing, because a pending open is stored in the reader.

use std::{fmt, pin::Pin, sync::Arc};

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::{
        batch::Batch,
        follow::{Admission, Follow, LogLocation, ReadFailure, Step},
    },
};
use tokio::{sync::watch, time::Sleep};

use crate::{
    log::{ChangeLog, LogError, LogReader, Start, Tail},
    memory::MemoryBudget,
};

/// The location at which a source's change log can be read.
#[derive(Clone)]
pub enum RouteState {
    /// Readable through this site.
    At(Site),
    /// Currently unavailable: no node runs the source, or the node that does is unreachable.
    Unavailable {
        /// The reason, for operators.
        reason: String,
    },
    /// Permanently unavailable: the source was removed.
    Removed,
}

/// A readable change log on a particular node.
#[derive(Clone)]
pub struct Site {
    /// The change log. Its tail is known.
    pub log: Arc<dyn ChangeLog>,
    /// The epoch under which the source was assigned to that node.
    pub epoch: Epoch,
    /// Whether that node is the local node.
    pub is_local: bool,
}

impl fmt::Debug for RouteState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::At(deployment) if deployment.is_local => {
                write!(f, "here, epoch {}", deployment.epoch)
            }
            Self::At(deployment) => write!(f, "on another node, epoch {}", deployment.epoch),
            Self::Unavailable { reason } => write!(f, "nowhere: {reason}"),
            Self::Removed => f.write_str("gone"),
        }
    }
}

type Opening = BoxFuture<'static, Result<Box<dyn LogReader>, LogError>>;

pub(super) struct RoutedReader {
    location: watch::Receiver<RouteState>,
    /// The published tail of the routed log.
    published_tail: watch::Receiver<Tail>,
    /// The requested start. Used until the position is known.
    start: Start,
    follow: Follow,
    /// Whether the next inner reader starts at the earliest entry.
    from_earliest: bool,
    site: Option<Site>,
    inner: Inner,
    /// The budget that throttles each inner reader.
    memory: Option<MemoryBudget>,
}

enum Inner {
    /// No inner reader is open.
    Closed,
    Pausing(Pin<Box<Sleep>>),
    Opening(Opening),
    Open(Box<dyn LogReader>),
}

impl RoutedReader {
    pub(super) fn new(
        location: watch::Receiver<RouteState>,
        published_tail: watch::Receiver<Tail>,
        start: Start,
        position: Option<Checkpoint>,
        memory: Option<MemoryBudget>,
    ) -> Self {
        Self {
            location,
            published_tail,
            start,
            follow: Follow::new(position),
            from_earliest: false,
            site: None,
            inner: Inner::Closed,
            memory,
        }
    }

    /// Opens the change log at its current location. Waits while it is unavailable.
    pub(super) async fn open(&mut self) -> Result<(), LogError> {
        loop {
            let opened = match &mut self.inner {
                Inner::Open(_) => return Ok(()),
                Inner::Closed => {
                    self.begin().await?;
                    continue;
                }
                Inner::Pausing(pause) => tokio::select! {
                    biased;
                    moved = self.location.changed() => Some(moved.is_ok()),
                    () = pause => None,
                }
                .map_or(Change::Again, Change::Moved),
                Inner::Opening(opening) => tokio::select! {
                    biased;
                    opened = opening => Change::Opened(opened),
                    moved = self.location.changed() => Change::Moved(moved.is_ok()),
                },
            };
            match opened {
                Change::Opened(Ok(reader)) => self.inner = Inner::Open(reader),
                Change::Opened(Err(error)) => self.on_error(error)?,
                Change::Again => self.inner = Inner::Closed,
                Change::Moved(true) => self.on_moved(),
                Change::Moved(false) => return Err(dropped()),
            }
        }
    }

    /// Starts opening the change log at its current location.
    async fn begin(&mut self) -> Result<(), LogError> {
        let route = self.location.borrow_and_update().clone();
        let deployment = match route {
            RouteState::At(deployment) => deployment,
            RouteState::Removed => {
                return Err(LogError::Closed {
                    reason: "the source was removed".to_owned(),
                });
            }
            RouteState::Unavailable { .. } => {
                self.location.changed().await.map_err(|_| dropped())?;
                self.follow.moved();
                return Ok(());
            }
        };
        let start = match self.follow.position() {
            _ if std::mem::take(&mut self.from_earliest) => Start::Earliest,
            Some(position) => Start::After(position),
            None => self.start,
        };
        let (log, memory) = (Arc::clone(&deployment.log), self.memory.clone());
        self.inner = Inner::Opening(Box::pin(async move {
            match memory {
                Some(memory) => log.open_throttled_reader(start, &memory).await,
                None => log.open_reader(start).await,
            }
        }));
        self.site = Some(deployment);
        Ok(())
    }

    /// Frees the entries that were read ahead. The next read starts after `position`.
    pub(super) fn restart_after(&mut self, position: Checkpoint) {
        self.follow = Follow::new(Some(position));
        self.from_earliest = false;
        self.inner = Inner::Closed;
    }

    pub(super) const fn memory(&self) -> Option<&MemoryBudget> {
        self.memory.as_ref()
    }

    fn on_moved(&mut self) {
        self.follow.moved();
        self.from_earliest = false;
        self.inner = Inner::Closed;
    }

    /// Handles a failure of the inner reader. Returns the error if it must be passed to the caller.
    fn on_error(&mut self, error: LogError) -> Result<(), LogError> {
        self.inner = Inner::Closed;
        let Some(deployment) = &self.site else {
            return Err(error);
        };
        let location = LogLocation {
            is_local: deployment.is_local,
            assigned_epoch: deployment.epoch,
            writer_epoch: deployment.log.tail().borrow().epoch,
        };
        match self
            .follow
            .on_failure(classify_error(&error), location, rand::random())
        {
            Step::Pause(pause) => {
                tracing::debug!(%error, ?pause, "reading the change log failed; retrying");
                self.inner = Inner::Pausing(Box::pin(tokio::time::sleep(pause)));
            }
            Step::FromEarliest => self.from_earliest = true,
            Step::Fail => return Err(error),
        }
        Ok(())
    }

    /// Handles the result of a read. Returns `None` if it produced no new entries.
    fn take(&mut self, read: Read) -> Result<Option<Batch>, LogError> {
        match read {
            Read::Batch(Ok(batch)) => return self.accept(batch),
            Read::Batch(Err(error)) => self.on_error(error)?,
            Read::Moved(true) => self.on_moved(),
            Read::Moved(false) => return Err(dropped()),
            Read::Nothing => {}
        }
        Ok(None)
    }

    /// Accepts a batch from the inner reader. Returns `None` if it contains no new entries.
    fn accept(&mut self, batch: Batch) -> Result<Option<Batch>, LogError> {
        let Some((first, last)) = batch.span else {
            return Ok(None);
        };
        match self.follow.admit(first, last) {
            Admission::Whole => Ok(Some(batch)),
            Admission::Nothing => Ok(None),
            Admission::After(position) => {
                let rest = batch.after(position);
                Ok(Some(rest.map_err(|error| LogError::Closed {
                    reason: error.to_string(),
                })?))
            }
            Admission::Removed(earliest) => {
                let asked = self.follow.position().unwrap_or_default().to_string();
                Err(LogError::Removed { asked, earliest })
            }
        }
    }
}

/// The event that ended a wait in `open`.
enum Change {
    Opened(Result<Box<dyn LogReader>, LogError>),
    /// The back-off has elapsed.
    Again,
    /// The location changed. `false` means that the location channel was closed.
    Moved(bool),
}

/// The event that ended a read.
enum Read {
    Batch(Result<Batch, LogError>),
    /// The tail advanced, but no batch arrived.
    Nothing,
    Moved(bool),
}

#[async_trait]
impl LogReader for RoutedReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            let Inner::Open(reader) = &mut self.inner else {
                self.open().await?;
                continue;
            };
            // Poll the reader first. Its data is valid even if its node no longer runs the source.
            let read = tokio::select! {
                biased;
                batch = reader.next() => Read::Batch(batch),
                moved = self.location.changed() => Read::Moved(moved.is_ok()),
            };
            if let Some(batch) = self.take(read)? {
                return Ok(batch);
            }
        }
    }

    /// Returns `None` only after every entry up to the published tail, even if those entries must
    /// first be decoded again.
    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        let wanted = self.published_tail.borrow().last;
        loop {
            self.open().await?;
            let (Inner::Open(reader), Some(deployment)) = (&mut self.inner, &self.site) else {
                continue;
            };
            let mut tail = deployment.log.tail();
            // Read the tail before trying to read a batch.
            let has_all = tail.borrow_and_update().last >= wanted;
            let read = match reader.try_next().await {
                Ok(None) if has_all || self.follow.position() >= wanted => return Ok(None),
                Ok(None) => tokio::select! {
                    biased;
                    batch = reader.next() => Read::Batch(batch),
                    moved = self.location.changed() => Read::Moved(moved.is_ok()),
                    changed = tail.changed() => match changed {
                        Ok(()) => Read::Nothing,
                        Err(_) => Read::Batch(Err(dropped())),
                    },
                },
                Ok(Some(batch)) => Read::Batch(Ok(batch)),
                Err(error) => Read::Batch(Err(error)),
            };
            if let Some(batch) = self.take(read)? {
                return Ok(Some(batch));
            }
        }
    }
}

fn classify_error(error: &LogError) -> ReadFailure {
    match error {
        LogError::Unreachable { .. } => ReadFailure::Unavailable,
        LogError::Pulsar(error) if error.is_temporary() => ReadFailure::Unavailable,
        LogError::Closed { .. } => ReadFailure::Closed,
        LogError::Removed { earliest, .. } => ReadFailure::Removed {
            earliest: *earliest,
        },
        LogError::Fenced { .. }
        | LogError::OutOfOrder { .. }
        | LogError::Corrupt { .. }
        | LogError::NewerVersion { .. }
        | LogError::InUse { .. }
        | LogError::Io { .. }
        | LogError::Pulsar(_) => ReadFailure::Permanent,
    }
}

pub(super) fn dropped() -> LogError {
    LogError::Closed {
        reason: "the node is shutting down".to_owned(),
    }
}

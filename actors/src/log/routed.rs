//! A routed change log: reads a source's change log wherever its agent runs, whether on this node,
//! on another node, or temporarily on none.
//!
//! A subscription holds a [`RoutedLog`]. Its readers switch locations transparently and resume
//! after the last entry that they returned, so a session notices at most a pause.
//!
//! The routed log owns the task that republishes the tail and the health of the current underlying
//! change log. It does not decide the location. Its creator supplies that as a [`RouteState`].
//!
//! # Invariants
//!
//! - The published tail never moves backwards while the source exists. A change log that is being
//!   decoded again temporarily ends earlier, but the published entries are committed and reappear
//!   with the same checkpoints.
//! - Each entry is returned once and in order, and none is skipped. Otherwise the reader fails with
//!   [`LogError::Removed`]. Missing ranges are read from the nodes that have them (`filling`).

mod filling;
mod reader;

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    codes::log as codes,
    delivery::ledger::before,
    lsn::Lsn,
};
use tokio::sync::watch;

use self::{filling::FillingReader, reader::RoutedReader};
pub use self::{
    filling::{Holders, NodeLog, UNREACHABLE_TIMEOUT},
    reader::{RouteState, Site},
};
use super::{
    ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail,
    raise_requested_progress,
};
use crate::{
    memory::MemoryBudget,
    supervise::{Task, TaskKind, spawn},
};

/// A read-only view of one source's change log.
#[derive(Debug)]
pub struct RoutedLog {
    location: watch::Receiver<RouteState>,
    published: Arc<PublishedState>,
    /// The nodes that may have the change log's missing ranges.
    holders: Option<Arc<dyn Holders>>,
    /// The task that updates `location`, and the task that republishes the tail. Both end when this
    /// value is dropped.
    _tasks: [Task<()>; 2],
}

/// The published state of a routed change log.
#[derive(Debug, Default)]
struct PublishedState {
    tail: watch::Sender<Tail>,
    health: watch::Sender<LogHealth>,
    requested_progress: watch::Sender<Lsn>,
    /// The last known extent, returned while the change log is unavailable.
    extent: Mutex<LogExtent>,
    /// Whether the change log has been located at least once, so that its tail is known.
    is_known: watch::Sender<bool>,
}

impl RoutedLog {
    /// Starts following `location`. The `keeper` task updates `location` and lives as long as the routed
    /// log. Missing ranges are read from `holders`.
    #[must_use]
    pub fn start(
        source: &str,
        location: watch::Receiver<RouteState>,
        keeper: Task<()>,
        holders: Option<Arc<dyn Holders>>,
    ) -> Arc<Self> {
        let published = Arc::new(PublishedState::default());
        let show = republish(location.clone(), Arc::clone(&published));
        let show = spawn(TaskKind::LogRoute, source, show);
        Arc::new(Self {
            location,
            published,
            holders,
            _tasks: [keeper, show],
        })
    }

    /// Waits up to `most` until the tail of the change log is known. On a timeout, returns the
    /// reason as a message for operators.
    pub async fn ready(&self, most: Duration) -> Result<(), String> {
        let mut known = self.published.is_known.subscribe();
        let waited = tokio::time::timeout(most, known.wait_for(|is_known| *is_known));
        if let Ok(Ok(_)) = waited.await {
            return Ok(());
        }
        Err(match &*self.location.borrow() {
            RouteState::At(_) => "its end is not known yet".to_owned(),
            RouteState::Unavailable { reason } => reason.clone(),
            RouteState::Removed => "the source was removed".to_owned(),
        })
    }

    async fn open(
        &self,
        start: Start,
        memory: Option<MemoryBudget>,
    ) -> Result<Box<dyn LogReader>, LogError> {
        if start == Start::Latest {
            // The reader starts at the tail, so wait until the tail is known.
            let mut known = self.published.is_known.subscribe();
            let waited = known.wait_for(|is_known| *is_known).await;
            waited.map_err(|_| reader::dropped())?;
        }
        let (location, tail) = (self.location.clone(), self.published.tail.subscribe());
        let position = self.position(start);
        let mut reader = RoutedReader::new(location, tail, start, position, memory);
        reader.open().await?;
        Ok(match &self.holders {
            Some(holders) => {
                let holders = Arc::clone(holders);
                Box::new(FillingReader::new(reader, holders, position))
            }
            None => Box::new(reader),
        })
    }

    fn site(&self) -> Option<Site> {
        match &*self.location.borrow() {
            RouteState::At(deployment) => Some(deployment.clone()),
            RouteState::Unavailable { .. } | RouteState::Removed => None,
        }
    }

    /// Returns the checkpoint after which a reader with `start` begins, if that is known.
    fn position(&self, start: Start) -> Option<Checkpoint> {
        match start {
            // Use the published tail, so that the start position is the same at every location.
            Start::Latest => Some(self.published.tail.borrow().last.unwrap_or_default()),
            Start::After(checkpoint) => Some(checkpoint),
            Start::AtLsn(lsn) => Some(before(Checkpoint::new(lsn, 0))),
            Start::Earliest | Start::AtTime(_) => None,
        }
    }
}

#[async_trait]
impl ChangeLog for RoutedLog {
    /// Always fails: a change log is written only on the node that stores it.
    async fn open_writer(&self, _: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        Err(LogError::Closed {
            reason: "a change log can be written only on the node that stores it".to_owned(),
        })
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        self.open(start, None).await
    }

    async fn open_throttled_reader(
        &self,
        start: Start,
        memory: &MemoryBudget,
    ) -> Result<Box<dyn LogReader>, LogError> {
        self.open(start, Some(memory.clone())).await
    }

    fn tail(&self) -> watch::Receiver<Tail> {
        self.published.tail.subscribe()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.published.health.subscribe()
    }

    fn extent(&self) -> LogExtent {
        match self.site() {
            Some(deployment) => self.published.extent(&deployment),
            None => *self.published.last_extent(),
        }
    }

    fn request_progress(&self, at: Lsn) {
        raise_requested_progress(&self.published.requested_progress, at);
        if let Some(deployment) = self.site() {
            deployment.log.request_progress(at);
        }
    }
}

impl PublishedState {
    fn publish(&self, deployment: &Site, tail: Tail, health: &LogHealth) {
        self.tail.send_if_modified(|published| {
            let is_later = *published != tail && is_at_least(&tail, published);
            if is_later {
                *published = tail;
            }
            is_later
        });
        let health = match health {
            // The node that has the change log reopens it. Sessions on other nodes wait for that.
            LogHealth::Failed { reason } if !deployment.is_local => LogHealth::Blocked {
                reason: reason.clone(),
            },
            LogHealth::Writable | LogHealth::Blocked { .. } | LogHealth::Failed { .. } => {
                health.clone()
            }
        };
        self.publish_health(health);
        self.is_known
            .send_if_modified(|known| !std::mem::replace(known, true));
    }

    fn publish_health(&self, health: LogHealth) {
        self.health.send_if_modified(|published| {
            let is_new = *published != health;
            if is_new {
                *published = health;
            }
            is_new
        });
    }

    /// Clears the state of a removed source. A later source with the same name is a different
    /// source.
    fn forget(&self) {
        self.is_known.send_replace(false);
        self.tail.send_replace(Tail::default());
        *self.last_extent() = LogExtent::default();
        self.publish_health(LogHealth::Failed {
            reason: "the source was removed".to_owned(),
        });
    }

    fn extent(&self, deployment: &Site) -> LogExtent {
        let extent = deployment.log.extent();
        *self.last_extent() = extent;
        extent
    }

    /// Ignores poisoning: a panic under the lock only leaves an older value.
    fn last_extent(&self) -> std::sync::MutexGuard<'_, LogExtent> {
        self.extent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether a change log that ends at `tail` contains everything up to `published`.
fn is_at_least(tail: &Tail, published: &Tail) -> bool {
    tail.last >= published.last && tail.resume_lsn >= published.resume_lsn
}

/// Task that republishes the tail and the health of the change log at its current location.
async fn republish(mut location: watch::Receiver<RouteState>, published: Arc<PublishedState>) {
    loop {
        let now = location.borrow_and_update().clone();
        match now {
            RouteState::At(deployment) => {
                republish_site(&deployment, &mut location, &published).await;
            }
            RouteState::Unavailable { reason } => {
                let reason = format!("{}: {reason}", codes::OWNER_UNREACHABLE.code);
                published.publish_health(LogHealth::Blocked { reason });
            }
            RouteState::Removed => published.forget(),
        }
        if location.changed().await.is_err() {
            return;
        }
    }
}

/// Republishes the state of one location. Returns when the location changes or its change log ends.
async fn republish_site(
    deployment: &Site,
    location: &mut watch::Receiver<RouteState>,
    published: &PublishedState,
) {
    let (mut tail, mut health) = (deployment.log.tail(), deployment.log.health());
    let requested = *published.requested_progress.borrow();
    if requested > Lsn::ZERO {
        deployment.log.request_progress(requested);
    }
    loop {
        let (now, current_health) = (
            *tail.borrow_and_update(),
            health.borrow_and_update().clone(),
        );
        published.publish(deployment, now, &current_health);
        let is_open = tokio::select! {
            biased;
            moved = location.changed() => {
                if moved.is_ok() {
                    location.mark_changed();
                }
                published.extent(deployment);
                return;
            }
            changed = tail.changed() => changed.is_ok(),
            changed = health.changed() => changed.is_ok(),
        };
        if !is_open {
            return;
        }
    }
}

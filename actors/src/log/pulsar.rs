//! The change log of a source, stored in an Apache Pulsar topic.
//!
//! The topic uses the format that the Go implementation writes and reads (`entry`). While no
//! captured table changes, progress is recorded in a second topic (`state_topic`).
//!
//! We implement our own producer and consumers, because those of the `pulsar` crate resend
//! automatically. With automatic resends, a fenced writer would continue, and a message with an
//! unknown outcome would be stored twice. Here a writer that fails is never reused, and the next
//! writer reads the end of the topic.
//!
//! A topic has one writer at a time: an exclusive producer, fenced by the broker and by the epoch
//! in every entry. Readers at the tail are served from memory. A lagging reader reads the topic
//! over its own connection, or in pieces if many consumers lag (`throttled`).
//!
//! # Invariants
//!
//! - No entry is sent before the previous one is stored, so a rejected entry never leaves a missing
//!   entry between stored ones (`sender`).
//! - Each of our entries names its predecessor, so a reader detects every removal.
//! - A writer confirms the end of the topic before it appends to it (`takeover`).

mod access;
mod admin;
mod claim;
mod credentials;
mod cursor;
mod end;
mod entry;
mod error;
mod follower;
mod frame;
mod http;
mod inspect;
mod issuer;
mod lease;
mod link;
mod lookup;
mod notes;
mod options;
mod pip344;
mod producer;
mod reader;
mod rest;
mod seek;
mod sender;
mod service;
mod shared;
mod state_topic;
mod subscription;
mod subscription_manager;
mod taken_over;
mod takeover;
mod throttled;
mod token_response;
mod transport;
mod writer;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::FutureExt as _;
use pgcapture_engine::{
    backoff::Backoff, checkpoint::Epoch, codes::ErrorCode, log::backend::PulsarTopic, lsn::Lsn,
};
use tokio::{
    sync::{Mutex, watch},
    time::{sleep, timeout},
};

pub use self::{
    access::{Access, AccessSource, Anonymous, Login, OAuth2Client},
    error::PulsarError,
    inspect::{TopicInfo, inspect, may_write},
    issuer::TokenCache,
    lease::SubscriptionLease,
    options::PulsarLogOptions,
    taken_over::{inherited_cursor, remove_subscription},
};
use self::{
    cursor::EntryId,
    follower::follow,
    reader::TopicReader,
    service::Service,
    shared::Shared,
    subscription::{Subscriptions, own_name},
    subscription_manager::SubscriptionManager,
    throttled::{Fetcher, ThrottledReader},
    writer::TopicWriter,
};
use crate::{
    memory::MemoryBudget,
    supervise::{Task, TaskKind, spawn},
};

use super::{
    ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail,
    raise_requested_progress,
};

/// How long closing waits for the broker.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Retries for opening a topic that is moving to another broker. They take 6 to 12 seconds in
/// total.
const OPEN_RETRIES_MAX: u32 = 9;
const OPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Reads the start and the end of the topic. Returns the id of its last entry.
async fn read_extent(shared: &Shared) -> Result<Option<EntryId>, PulsarError> {
    let mut backoff = OPEN_BACKOFF;
    loop {
        let read = async {
            let end = shared.read_end().await?;
            let entry_id = end.entry_id;
            shared.take_end(end);
            shared.read_earliest().await?;
            Ok::<_, PulsarError>(entry_id)
        };
        match read.await {
            Err(error) if error.is_moving() && backoff.failure_count() < OPEN_RETRIES_MAX => {
                sleep(backoff.next_delay(rand::random())).await;
            }
            read => return read,
        }
    }
}

/// A change log stored in a Pulsar topic.
#[derive(Debug)]
pub struct PulsarLog {
    shared: Arc<Shared>,
    fetcher: Arc<Fetcher>,
    holder: Arc<Mutex<SubscriptionManager>>,
    /// The task that maintains the consumers' subscriptions. It is independent of the writer,
    /// because a backlog quota that blocks the writer is freed by advancing those subscriptions.
    _holding: Task<()>,
    /// The task that follows the end of a topic that another process writes.
    _following: Option<Task<()>>,
}

impl PulsarLog {
    /// Connects and reads the start and the end of the change log. Writes nothing, but creates a
    /// missing topic if the broker allows it.
    ///
    /// # Errors
    ///
    /// [`LogError::Pulsar`], which describes how to fix the problem.
    pub async fn open(options: PulsarLogOptions) -> Result<Arc<Self>, LogError> {
        let service = Service {
            creates_topic: true,
            ..Service::new(&options)
        };
        let shared = Arc::new(Shared::new(service, options).await);
        let entry_id = read_extent(&shared).boxed().await?;
        let topic = shared.service.topic.full_name();
        let following = shared.options.is_followed.then(|| {
            let follow = follow(Arc::clone(&shared), entry_id);
            spawn(TaskKind::LogRoute, &topic, follow)
        });
        let holder = Arc::default();
        let hold = subscription_manager::sync_loop(Arc::clone(&shared), Arc::clone(&holder));
        Ok(Arc::new(Self {
            _holding: spawn(TaskKind::LogRoute, &topic, hold),
            _following: following,
            shared,
            fetcher: Fetcher::new(),
            holder,
        }))
    }

    /// Returns the topic, with its brokers.
    #[must_use]
    pub fn topic(&self) -> &PulsarTopic {
        &self.shared.service.topic
    }

    /// Returns the problems that need an operator although the change log works.
    #[must_use]
    pub fn warnings(&self) -> Vec<(&'static ErrorCode, String)> {
        self.shared.warnings()
    }

    /// Reserves a consumer's subscription for this gateway.
    ///
    /// # Errors
    ///
    /// [`PulsarError::SubscriptionBusy`] while another gateway serves the subscription. Also fails if the
    /// broker cannot be queried.
    pub async fn lease(&self, name: &str) -> Result<SubscriptionLease, PulsarError> {
        self.holder.lock().await.lease(&self.shared, name).await
    }

    /// Ends the lease on a subscription immediately, so that the subscription can be removed.
    pub async fn release(&self, name: &str) -> Result<(), PulsarError> {
        self.holder.lock().await.release(name).await
    }

    /// Advances the subscriptions to the committed positions one last time, so that another gateway
    /// redelivers nothing.
    pub async fn close(&self) {
        let close = async { self.holder.lock().await.close(&self.shared).await };
        let closed = timeout(CLOSE_TIMEOUT, close).await;
        if let Err(error) = closed.unwrap_or(Err(PulsarError::WriteTimeout)) {
            let topic = self.topic();
            tracing::warn!(%topic, %error, "cannot advance the topic's subscriptions to their consumers' \
                 committed positions");
        }
    }

    /// Releases the topic of a source that was removed or moved. The messages and the consumers'
    /// subscriptions are kept.
    pub async fn release_topic(&self) -> Result<(), LogError> {
        // Stop the subscription manager only on success. After a failure, the source may be added again and use this
        // change log.
        let mut holder = self.holder.lock().await;
        if !self.shared.options.is_followed {
            let service = &self.shared.service;
            let mut subscriptions = Subscriptions::connect(service).await?;
            subscriptions.remove(&own_name(service)).await?;
            state_topic::release(service).await?;
        }
        holder.abandon();
        if let Some(file) = &self.shared.notes_file
            && let Err(error) = file.remove().await
        {
            tracing::warn!(topic = %self.topic(), %error, "cannot remove the topic's notes file");
        }
        Ok(())
    }
}

#[async_trait]
impl ChangeLog for PulsarLog {
    async fn open_writer(&self, epoch: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        if self.shared.options.is_followed {
            let reason = "another program writes to its topic".to_owned();
            return Err(LogError::Closed { reason });
        }
        let writer = TopicWriter::open(Arc::clone(&self.shared), epoch).await?;
        Ok(Box::new(writer))
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        let reader = TopicReader::open(Arc::clone(&self.shared), start)?;
        Ok(Box::new(reader))
    }

    async fn open_throttled_reader(
        &self,
        start: Start,
        memory: &MemoryBudget,
    ) -> Result<Box<dyn LogReader>, LogError> {
        let reader = TopicReader::open(Arc::clone(&self.shared), start)?;
        let (fetcher, memory) = (Arc::clone(&self.fetcher), memory.clone());
        Ok(Box::new(ThrottledReader::new(reader, fetcher, memory)))
    }

    fn tail(&self) -> watch::Receiver<Tail> {
        self.shared.tail.subscribe()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.shared.health.subscribe()
    }

    fn extent(&self) -> LogExtent {
        self.shared.extent()
    }

    fn request_progress(&self, at: Lsn) {
        raise_requested_progress(&self.shared.requested_progress, at);
    }

    fn requested_progress(&self) -> Option<watch::Receiver<Lsn>> {
        Some(self.shared.requested_progress.subscribe())
    }
}

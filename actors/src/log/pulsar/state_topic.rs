//! The state topic, `TOPIC-pgcapture-state`: stores the writer's epoch and how far the source has
//! been read.
//!
//! The slot may advance only as far as the change log records, even while no captured table
//! changes. Progress records provide that record. Go readers fail on them, so they are stored
//! outside the data topic. The newest record also preserves the end of the change log after the
//! broker has removed every message.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    lsn::PgTime,
};
use pulsar::proto::ServerError;

use super::{
    cursor::EntryId,
    end::{End, read_end},
    error::PulsarError,
    producer::{Producer, producer_name},
    service::Service,
    subscription::{AckState, Subscriptions, own_name},
};
use crate::log::Tail;

const SUFFIX: &str = "-pgcapture-state";

/// How often the newest record is rewritten, so that neither a message TTL nor an age-based backlog
/// quota affects it.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the service for the state topic that belongs to `data`'s topic. The service does not
/// create the topic.
pub(super) fn service_of(data: &Service) -> Service {
    let mut service = data.clone();
    service.topic.name.push_str(SUFFIX);
    service.creates_topic = false;
    service.is_verified = Arc::default();
    service
}

/// Returns whether the state topic is missing or inaccessible to this client. Only an operator can
/// change that.
pub(super) const fn is_unavailable(error: &PulsarError) -> bool {
    matches!(
        error,
        PulsarError::Login { .. }
            | PulsarError::Partitioned { .. }
            | PulsarError::Rejected {
                error: ServerError::TopicNotFound | ServerError::NotAllowedError,
                ..
            }
    )
}

/// Reads the newest record. An unavailable state topic is treated as empty.
pub(super) async fn read(data: &Service, owner: &str) -> Result<End, PulsarError> {
    match read_end(&service_of(data), owner).await {
        Err(error) if is_unavailable(&error) => Ok(End::default()),
        end => end,
    }
}

/// Lets the broker delete the state topic of a source that was removed.
pub(super) async fn release(data: &Service) -> Result<(), PulsarError> {
    let service = service_of(data);
    let removed = async {
        let mut subscriptions = Subscriptions::connect(&service).await?;
        subscriptions.remove(&own_name(&service)).await
    };
    match removed.await {
        Err(error) if is_unavailable(&error) => Ok(()),
        removed => removed,
    }
}

/// The exclusive producer of a state topic, and the subscription that retains its newest record.
pub(super) struct StateWriter {
    producer: Producer,
    subscriptions: Subscriptions,
    subscription: String,
    newest: Option<EntryId>,
    previous: Option<EntryId>,
}

impl StateWriter {
    /// Creates the topic if the broker allows it, and fences an older producer of the same owner.
    pub(super) async fn open(
        data: &Service,
        owner: &str,
        epoch: Epoch,
    ) -> Result<Self, PulsarError> {
        let mut service = service_of(data);
        service.creates_topic = true;
        let mut subscriptions = Subscriptions::connect(&service).await?;
        let subscription = own_name(&service);
        let mut ack_state = AckState::default();
        subscriptions.advance(&subscription, &ack_state).await?;
        let open = async || Producer::open(&service, owner, producer_name(owner, epoch)).await;
        let producer = match open().await {
            // After a long downtime, the retained record exceeds an age-based backlog quota. The
            // caller has already read that record, so acknowledge it.
            Err(error) if error.is_quota() => {
                ack_state.acked_through = read_end(&service, owner).await?.entry_id;
                subscriptions.advance(&subscription, &ack_state).await?;
                open().await?
            }
            opened => opened?,
        };
        Ok(Self {
            producer,
            subscriptions,
            subscription,
            newest: None,
            previous: None,
        })
    }

    /// Stores a progress record durably.
    pub(super) async fn record(
        &mut self,
        tail: &Tail,
        low_watermark: Option<(Checkpoint, PgTime)>,
    ) -> Result<(), PulsarError> {
        let entry_id = self.producer.store_progress(tail, low_watermark).await?;
        self.previous = self.newest.replace(entry_id);
        Ok(())
    }

    /// Keeps both connections alive between records, and returns when one has failed.
    pub(super) async fn failure(&mut self) -> PulsarError {
        tokio::select! {
            error = self.producer.failure() => error,
            error = self.subscriptions.failure() => error,
        }
    }

    /// Lets the broker remove every record but the newest.
    pub(super) async fn trim(&mut self) -> Result<(), PulsarError> {
        let ack_state = AckState {
            acked_through: self.previous,
            ..AckState::default()
        };
        let advanced = self.subscriptions.advance(&self.subscription, &ack_state);
        advanced.await.map(drop)
    }
}

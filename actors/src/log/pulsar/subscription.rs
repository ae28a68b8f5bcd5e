//! Creates, advances, reserves and removes the durable subscriptions of a topic.
//!
//! A subscription is connected only for the duration of a call, unless it is reserved. A
//! subscription that another program is reading is never changed.

use std::collections::BTreeMap;

use pulsar::proto::{
    BaseCommand, CommandAck, CommandCloseConsumer, CommandSubscribe, CommandUnsubscribe,
    ServerError,
    base_command::Type,
    command_ack::AckType,
    command_subscribe::{InitialPosition, SubType},
};

use super::{
    cursor::{EntryId, get_last_id_of, message_id},
    error::PulsarError,
    link::Link,
    service::Service,
};

/// Returns the name of the writer's own subscription. No consumer can have this name.
pub(super) fn own_name(service: &Service) -> String {
    service.subscription_name("pgcapture:log")
}

/// The acknowledgement state of a subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct AckState {
    /// All entries up to this one are acknowledged. `None` if unknown.
    pub(super) acked_through: Option<EntryId>,
    /// Individually acknowledged entries after `acked_through`.
    pub(super) acked_individually: Vec<EntryId>,
}

/// A connection to a topic's broker for managing subscriptions.
pub(super) struct Subscriptions {
    link: Link,
    topic: String,
    creates_topic: bool,
    consumers: u64,
    /// The exclusive consumer id of each reserved subscription.
    reserved: BTreeMap<String, u64>,
}

impl std::fmt::Debug for Subscriptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Subscriptions of {}", self.topic)
    }
}

impl Subscriptions {
    pub(super) async fn connect(service: &Service) -> Result<Self, PulsarError> {
        Ok(Self {
            link: service.connect().await?,
            topic: service.topic.full_name(),
            creates_topic: service.creates_topic,
            consumers: 0,
            reserved: BTreeMap::new(),
        })
    }

    /// Advances a subscription, first creating it at the earliest entry if it is missing. Returns
    /// `false` while another program is reading it.
    pub(super) async fn advance(
        &mut self,
        name: &str,
        ack_state: &AckState,
    ) -> Result<bool, PulsarError> {
        // The Failover type allows cumulative acknowledgements, and lets another node make the same
        // call concurrently.
        let Some(consumer_id) = self.subscribe(name, SubType::Failover).await? else {
            return Ok(false);
        };
        if let Some(done) = ack_state.acked_through {
            self.acknowledge(consumer_id, AckType::Cumulative, &[done]);
        }
        if !ack_state.acked_individually.is_empty() {
            self.acknowledge(
                consumer_id,
                AckType::Individual,
                &ack_state.acked_individually,
            );
        }
        if self.reserved.contains_key(name) {
            // Fails if the broker has closed the consumer.
            self.link
                .request(|id| get_last_id_of(consumer_id, id))
                .await?;
        } else {
            self.close(consumer_id).await?;
        }
        Ok(true)
    }

    /// Stays connected to a subscription as its exclusive consumer. Returns `false` while another
    /// program is reading it.
    pub(super) async fn reserve(&mut self, name: &str) -> Result<bool, PulsarError> {
        let consumer_id = self.subscribe(name, SubType::Exclusive).await?;
        self.reserved
            .extend(consumer_id.map(|id| (name.to_owned(), id)));
        Ok(consumer_id.is_some())
    }

    /// Responds to the broker's pings and authentication challenges between calls. Returns when the
    /// connection has failed.
    pub(super) async fn failure(&mut self) -> PulsarError {
        loop {
            match self.link.next().await.map(|frame| frame.command.error) {
                Ok(None) => {}
                Ok(Some(error)) => return PulsarError::from_broker(error.error, error.message),
                Err(error) => return error,
            }
        }
    }

    pub(super) fn is_reserved(&self, name: &str) -> bool {
        self.reserved.contains_key(name)
    }

    pub(super) async fn release(&mut self, name: &str) -> Result<(), PulsarError> {
        match self.reserved.remove(name) {
            Some(consumer_id) => self.close(consumer_id).await,
            None => Ok(()),
        }
    }

    async fn close(&mut self, consumer_id: u64) -> Result<(), PulsarError> {
        let closed = self.link.request(|request_id| BaseCommand {
            r#type: Type::CloseConsumer.into(),
            close_consumer: Some(CommandCloseConsumer {
                consumer_id,
                request_id,
            }),
            ..BaseCommand::default()
        });
        closed.await.map(drop)
    }

    fn acknowledge(&mut self, consumer_id: u64, ack_type: AckType, entries: &[EntryId]) {
        let ids = entries.iter().copied().map(message_id);
        self.link.put(BaseCommand {
            r#type: Type::Ack.into(),
            ack: Some(CommandAck {
                consumer_id,
                ack_type: ack_type.into(),
                message_id: ids.collect(),
                ..CommandAck::default()
            }),
            ..BaseCommand::default()
        });
    }

    /// Removes a subscription, unless another program is reading it.
    pub(super) async fn remove(&mut self, name: &str) -> Result<(), PulsarError> {
        let Some(consumer_id) = self.subscribe(name, SubType::Failover).await? else {
            return Ok(());
        };
        self.reserved.remove(name);
        let removed = self.link.request(|request_id| BaseCommand {
            r#type: Type::Unsubscribe.into(),
            unsubscribe: Some(CommandUnsubscribe {
                consumer_id,
                request_id,
            }),
            ..BaseCommand::default()
        });
        removed.await.map(drop)
    }

    /// Connects to a subscription and returns the consumer id. Returns `None` if another program is
    /// reading it.
    async fn subscribe(&mut self, name: &str, kind: SubType) -> Result<Option<u64>, PulsarError> {
        if let Some(consumer_id) = self.reserved.get(name) {
            return Ok(Some(*consumer_id));
        }
        let consumer_id = self.consumers;
        self.consumers += 1;
        let subscribed = self.link.request(|request_id| BaseCommand {
            r#type: Type::Subscribe.into(),
            subscribe: Some(CommandSubscribe {
                topic: self.topic.clone(),
                subscription: name.to_owned(),
                sub_type: kind.into(),
                consumer_id,
                request_id,
                durable: Some(true),
                force_topic_creation: Some(self.creates_topic),
                initial_position: Some(InitialPosition::Earliest.into()),
                ..CommandSubscribe::default()
            }),
            ..BaseCommand::default()
        });
        match subscribed.await {
            Ok(_) => Ok(Some(consumer_id)),
            Err(PulsarError::Rejected {
                error: ServerError::ConsumerBusy,
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

//! Connects to the broker that owns a change log's topic, and rejects partitioned topics.
//! Connecting never creates a topic.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use futures_util::FutureExt as _;
use pgcapture_engine::log::backend::PulsarTopic;
use pulsar::proto::{
    BaseCommand, CommandCloseConsumer, CommandSubscribe, base_command::Type,
    command_subscribe::SubType,
};

use super::{
    credentials::Authenticator, error::PulsarError, link::Link, lookup::Lookup,
    options::PulsarLogOptions, pip344,
};

/// The consumer id used by [`Service::exists`]. It is far above the ids of later consumers on the
/// connection, which start at zero.
const PROBE_CONSUMER: u64 = 1 << 62;

/// A topic and the settings to reach its brokers.
#[derive(Clone, Debug)]
pub(super) struct Service {
    pub(super) topic: PulsarTopic,
    pub(super) authenticator: Authenticator,
    /// Whether a reader creates the topic if it does not exist.
    pub(super) creates_topic: bool,
    pub(super) listener_name: Option<String>,
    pub(super) subscription_prefix: Option<String>,
    /// Set once a broker without PIP-344 has confirmed that the topic exists and has no partitions.
    pub(super) is_verified: Arc<AtomicBool>,
}

impl Service {
    /// Returns a service that does not create the topic.
    pub(super) fn new(options: &PulsarLogOptions) -> Self {
        Self {
            topic: options.topic.clone(),
            authenticator: Authenticator {
                source: Arc::clone(&options.access),
                tokens: Arc::clone(&options.tokens),
            },
            creates_topic: false,
            listener_name: options.listener_name.clone(),
            subscription_prefix: options.subscription_prefix.clone(),
            is_verified: Arc::default(),
        }
    }

    /// Returns the full name of a subscription whose name pgcapture chooses.
    ///
    /// With `subscriptionAuthMode=Prefix`, a broker accepts only names that start with the client's
    /// role.
    pub(super) fn subscription_name(&self, name: &str) -> String {
        match &self.subscription_prefix {
            Some(prefix) => format!("{prefix}-{name}"),
            None => name.to_owned(),
        }
    }

    /// Connects to the broker that currently owns the topic.
    pub(super) async fn connect(&self) -> Result<Link, PulsarError> {
        // Boxed, because the future is large and every caller would contain it.
        let mut link = self.connect_to_owner(&self.topic).boxed().await?;
        if link.server.supports_pip344 {
            self.check_partitions(&mut link).await?;
        } else if !self.is_verified.load(Ordering::Relaxed) {
            self.check_partitions_without_pip344(&mut link)
                .boxed()
                .await?;
        }
        Ok(link)
    }

    /// Returns whether the topic exists. `link` must come from [`Self::connect`].
    pub(super) async fn exists(&self, link: &mut Link) -> Result<bool, PulsarError> {
        self.probe(link, &self.topic).await
    }

    async fn connect_to_owner(&self, topic: &PulsarTopic) -> Result<Link, PulsarError> {
        let mut failed = None;
        for address in &topic.brokers {
            let lookup = Lookup {
                topic,
                address,
                listener_name: self.listener_name.as_deref(),
                authenticator: &self.authenticator,
            };
            match lookup.connect().await {
                Err(error) if error.is_temporary() => failed = Some(error),
                connected => return connected,
            }
        }
        Err(failed.unwrap_or(PulsarError::Access {
            what: "the change log's address has no broker".to_owned(),
        }))
    }

    /// Fails if the topic is partitioned. Without this check, a broker would accept a
    /// non-partitioned topic alongside a partitioned one of the same name.
    async fn check_partitions(&self, link: &mut Link) -> Result<(), PulsarError> {
        let topic = self.topic.full_name();
        let build = |request_id| pip344::partitions_request(topic.clone(), request_id);
        let response = link.request_encoded(build).await?;
        let response = response.partition_metadata_response.unwrap_or_default();
        if let Some(error) = response.error {
            let error = PulsarError::from_broker(error, response.message.unwrap_or_default());
            return if error.is_missing() {
                Ok(())
            } else {
                Err(error)
            };
        }
        match response.partitions() {
            0 => Ok(()),
            partitions => Err(PulsarError::Partitioned { topic, partitions }),
        }
    }

    /// A broker without PIP-344 may create a partitioned topic when it is queried about a missing
    /// one. The query is therefore sent only if the topic or its first partition exists.
    async fn check_partitions_without_pip344(&self, link: &mut Link) -> Result<(), PulsarError> {
        if self.exists(link).await? {
            self.check_partitions(link).await?;
            self.is_verified.store(true, Ordering::Relaxed);
            return Ok(());
        }
        let partition = PulsarTopic {
            name: format!("{}-partition-0", self.topic.name),
            ..self.topic.clone()
        };
        let mut owner = self.connect_to_owner(&partition).await?;
        if self.probe(&mut owner, &partition).await? {
            self.check_partitions(link).await?;
        }
        Ok(())
    }

    /// Tests whether a topic exists by opening a non-durable subscription. That is the only request
    /// that does not create the topic on any broker version.
    async fn probe(&self, link: &mut Link, topic: &PulsarTopic) -> Result<bool, PulsarError> {
        let name = format!("pgcapture-probe-{:016x}", rand::random::<u64>());
        let subscribed = link.request(|request_id| BaseCommand {
            r#type: Type::Subscribe.into(),
            subscribe: Some(CommandSubscribe {
                topic: topic.full_name(),
                subscription: self.subscription_name(&name),
                sub_type: SubType::Exclusive.into(),
                consumer_id: PROBE_CONSUMER,
                request_id,
                durable: Some(false),
                force_topic_creation: Some(false),
                ..CommandSubscribe::default()
            }),
            ..BaseCommand::default()
        });
        match subscribed.await {
            Ok(_) => {}
            Err(error) if error.is_missing() => return Ok(false),
            Err(error) => return Err(error),
        }
        let closed = link.request(|request_id| BaseCommand {
            r#type: Type::CloseConsumer.into(),
            close_consumer: Some(CommandCloseConsumer {
                consumer_id: PROBE_CONSUMER,
                request_id,
            }),
            ..BaseCommand::default()
        });
        closed.await.map(|_| true)
    }
}

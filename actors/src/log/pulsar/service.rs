//! Finds the broker that serves a topic.

use std::sync::Arc;

use pgcapture_engine::log_place::PulsarTopic;
use pulsar::proto::{
    BaseCommand, CommandLookupTopic, CommandPartitionedTopicMetadata, base_command::Type,
    command_lookup_topic_response::LookupType,
};

use super::{
    access::AccessSource,
    error::PulsarError,
    link::{Broker, Link},
    options::PulsarLogOptions,
};

/// Brokers send one on to the next while a topic moves, but not for ever.
const REDIRECTS_MAX: usize = 20;

/// A topic and the way to its brokers.
#[derive(Clone, Debug)]
pub(super) struct Service {
    pub(super) topic: PulsarTopic,
    pub(super) access: Arc<dyn AccessSource>,
    /// Whether a topic that is not there is made.
    pub(super) makes_topic: bool,
}

impl Service {
    /// Returns the way to the topic of a log, which makes no topic.
    pub(super) fn new(options: &PulsarLogOptions) -> Self {
        Self {
            topic: options.topic.clone(),
            access: Arc::clone(&options.access),
            makes_topic: false,
        }
    }

    /// Connects to the broker that serves the topic now.
    pub(super) async fn connect(&self) -> Result<Link, PulsarError> {
        let mut failed = None;
        for address in &self.topic.brokers {
            match self.connect_from(address).await {
                Err(error) if error.is_temporary() => failed = Some(error),
                connected => return connected,
            }
        }
        Err(failed.unwrap_or(PulsarError::Access {
            what: "the address of the log names no broker".to_owned(),
        }))
    }

    async fn connect_from(&self, address: &str) -> Result<Link, PulsarError> {
        let first = Broker {
            is_tls: self.topic.is_tls,
            address: address.to_owned(),
            behind: None,
        };
        let mut link = Link::connect(&first, &self.access).await?;
        self.check_partitions(&mut link).await?;
        let (mut now, mut is_authoritative) = (first.clone(), false);
        for _ in 0..REDIRECTS_MAX {
            let found = self.look_up(&mut link, is_authoritative).await?;
            let broker = if found.is_through_proxy {
                Broker {
                    behind: Some(found.url),
                    ..first.clone()
                }
            } else {
                let address = found
                    .url
                    .split_once("://")
                    .map_or("", |(_, address)| address);
                Broker {
                    address: address.trim_end_matches('/').to_owned(),
                    ..first.clone()
                }
            };
            if broker != now {
                link = Link::connect(&broker, &self.access).await?;
                now = broker;
            }
            if !found.is_redirect {
                return Ok(link);
            }
            is_authoritative = found.is_authoritative;
        }
        Err(PulsarError::Protocol {
            what: "the brokers send one to the other without end",
        })
    }

    /// A partitioned topic exists beside a plain one of its name.
    async fn check_partitions(&self, link: &mut Link) -> Result<(), PulsarError> {
        let topic = self.topic.full_name();
        let build = |request_id| BaseCommand {
            r#type: Type::PartitionedMetadata.into(),
            partition_metadata: Some(CommandPartitionedTopicMetadata {
                topic: topic.clone(),
                request_id,
                ..CommandPartitionedTopicMetadata::default()
            }),
            ..BaseCommand::default()
        };
        let answer = link.request(build).await?.partition_metadata_response;
        let answer = answer.unwrap_or_default();
        if let Some(error) = answer.error {
            return Err(PulsarError::refused(
                error,
                answer.message.unwrap_or_default(),
            ));
        }
        match answer.partitions.unwrap_or_default() {
            0 => Ok(()),
            partitions => Err(PulsarError::Partitioned { topic, partitions }),
        }
    }

    async fn look_up(&self, link: &mut Link, authoritative: bool) -> Result<Found, PulsarError> {
        let build = |request_id| BaseCommand {
            r#type: Type::Lookup.into(),
            lookup_topic: Some(CommandLookupTopic {
                topic: self.topic.full_name(),
                request_id,
                authoritative: Some(authoritative),
                ..CommandLookupTopic::default()
            }),
            ..BaseCommand::default()
        };
        let answer = link.request(build).await?.lookup_topic_response;
        let answer = answer.unwrap_or_default();
        if answer.response() == LookupType::Failed {
            let message = answer.message.clone().unwrap_or_default();
            return Err(PulsarError::refused(
                answer.error.unwrap_or_default(),
                message,
            ));
        }
        let url = if self.topic.is_tls {
            answer.broker_service_url_tls.clone()
        } else {
            answer.broker_service_url.clone()
        };
        Ok(Found {
            is_redirect: answer.response() == LookupType::Redirect,
            is_authoritative: answer.authoritative(),
            is_through_proxy: answer.proxy_through_service_url(),
            url: url
                .filter(|url| !url.is_empty())
                .ok_or(PulsarError::Protocol {
                    what: "the broker of the topic has no address of the kind that is asked for",
                })?,
        })
    }
}

/// What a broker knows of a topic's place.
struct Found {
    url: String,
    is_redirect: bool,
    is_authoritative: bool,
    is_through_proxy: bool,
}

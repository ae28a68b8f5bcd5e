//! What a log in a topic is made with.

use std::{fmt::Debug, path::PathBuf, sync::Arc};

use pgcapture_engine::log_place::PulsarTopic;

use super::{
    access::{AccessSource, Anonymous},
    issuer::TokenCache,
};
use crate::log::embedded::{Consumers, EmbeddedLogOptions, UnknownConsumers};

/// Tells whether a writer may keep its progress in the state topic, which nodes of release 0.2 do not read.
pub trait StateTopicGate: Debug + Send + Sync {
    /// Returns `true` once every node that could take over the source reads the state topic. Must not block.
    fn is_allowed(&self) -> bool;
}

impl StateTopicGate for bool {
    fn is_allowed(&self) -> bool {
        *self
    }
}

/// What a log in a topic is made with.
#[derive(Clone, Debug)]
pub struct PulsarLogOptions {
    /// The topic.
    pub topic: PulsarTopic,
    /// How to log in.
    pub access: Arc<dyn AccessSource>,
    /// Shared by all logs of a node, so that they use one OAuth2 token.
    pub tokens: Arc<TokenCache>,
    /// Selects one of the brokers' `advertisedListeners`.
    pub listener_name: Option<String>,
    /// Starts the name of each subscription that pgcapture names itself.
    pub subscription_prefix: Option<String>,
    /// By this beginning of their names a cluster knows its own producers: it may throw out those only.
    pub owner: String,
    /// The source.
    pub source: String,
    /// Who reads the log: the broker keeps it for them.
    pub consumers: Arc<dyn Consumers>,
    /// Somebody else writes the topic: it is followed, and never written here.
    pub is_followed: bool,
    /// Bytes accepted and not durable; `append` waits beyond it.
    pub queue_bytes_max: usize,
    /// Bytes of the newest entries in memory, for readers at the end.
    pub tail_cache_bytes: usize,
    /// Whether progress is kept in the state topic.
    pub state_topic: Arc<dyn StateTopicGate>,
    /// The directory for notes about the topic. Without it, a restart forgets which entries were seen.
    pub notes_directory: Option<PathBuf>,
}

impl PulsarLogOptions {
    /// The usual bounds, those of the embedded log.
    #[must_use]
    pub fn new(topic: PulsarTopic, owner: &str) -> Self {
        let usual = EmbeddedLogOptions::default();
        Self {
            topic,
            access: Arc::new(Anonymous),
            tokens: Arc::default(),
            listener_name: None,
            subscription_prefix: None,
            owner: owner.to_owned(),
            source: String::new(),
            consumers: Arc::new(UnknownConsumers),
            is_followed: false,
            queue_bytes_max: usual.queue_bytes_max,
            tail_cache_bytes: usual.tail_cache_bytes,
            state_topic: Arc::new(true),
            notes_directory: None,
        }
    }
}

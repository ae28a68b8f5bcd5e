//! The log of a source in a topic of Apache Pulsar.
//!
//! The topic keeps what the embedded log keeps in files, in the form that the Go program writes and reads
//! (`entry`). The crate `pulsar` gives the types of the protocol; producer and consumers are ours, because its
//! own resend by themselves: a writer whose right has ended would go on, and a message whose outcome is unknown
//! would stand in the topic twice. Here a writer that fails is dead, and the next one reads the end of the topic.
//!
//! A topic has one writer at a time. It is an exclusive producer, fenced by the broker, and by the epoch that every
//! entry carries. Readers at the end are served from memory on the writer's node; one that is behind reads the
//! topic over a connection of its own.
//!
//! # Invariants
//!
//! - An entry says what came before it: a reader that lacks something is told, whoever has removed it.
//! - A writer reads the end of the topic after the broker has fenced everybody else, and believes it once its own
//!   first entry stands right behind it (`claim`).

mod access;
mod admin;
mod claim;
mod credentials;
mod cursor;
mod entry;
mod error;
mod follower;
mod frame;
mod holder;
mod http;
mod issuer;
mod link;
mod look;
mod lookup;
mod options;
mod pip344;
mod producer;
mod reader;
mod rest;
mod seek;
mod sender;
mod service;
mod shared;
mod subscription;
mod taken_over;
mod transport;
mod writer;

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_engine::{checkpoint::Epoch, log_place::PulsarTopic, lsn::Lsn};
use tokio::sync::watch;

pub use self::{
    access::{Access, AccessSource, Anonymous, Login, OAuth2Client},
    error::PulsarError,
    issuer::TokenCache,
    look::{TopicLook, look, may_write},
    options::PulsarLogOptions,
    taken_over::{remove_subscription, taken_over},
};
use self::{
    follower::follow, reader::TopicReader, service::Service, shared::Shared, writer::TopicWriter,
};
use crate::supervise::{Task, TaskKind, spawn};

use super::{ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail, ask};

/// See the module.
#[derive(Debug)]
pub struct PulsarLog {
    shared: Arc<Shared>,
    /// What keeps the subscriptions of the consumers. Not the writer's: a quota that holds it up is made room in by them.
    _holding: Task<()>,
    /// What reads the end of a topic that somebody else writes.
    _following: Option<Task<()>>,
}

impl PulsarLog {
    /// Connects and reads where the log begins and ends. Writes nothing; makes the topic if there is none and the
    /// broker allows it.
    ///
    /// # Errors
    ///
    /// [`LogError::Pulsar`], which says what to mend.
    pub async fn open(options: PulsarLogOptions) -> Result<Arc<Self>, LogError> {
        let service = Service {
            makes_topic: true,
            ..Service::new(&options)
        };
        let shared = Arc::new(Shared::new(service, options));
        shared.look().await?;
        let topic = shared.service.topic.full_name();
        let following = shared.options.is_followed.then(|| {
            let follow = follow(Arc::clone(&shared));
            spawn(TaskKind::LogRoute, &topic, follow)
        });
        let hold = holder::hold(Arc::clone(&shared));
        Ok(Arc::new(Self {
            _holding: spawn(TaskKind::LogRoute, &topic, hold),
            _following: following,
            shared,
        }))
    }

    /// Returns the topic, with its brokers.
    #[must_use]
    pub fn topic(&self) -> &PulsarTopic {
        &self.shared.service.topic
    }

    /// Lets go of the topic of a source that is gone: the broker need not keep it for us. The topic stays, and so does
    /// what its writer holds when that is somebody else.
    ///
    /// # Errors
    ///
    /// [`LogError::Pulsar`].
    pub async fn let_go(&self) -> Result<(), LogError> {
        if self.shared.options.is_followed {
            return Ok(());
        }
        Ok(holder::let_go(&self.shared).await?)
    }
}

#[async_trait]
impl ChangeLog for PulsarLog {
    async fn open_writer(&self, epoch: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        if self.shared.options.is_followed {
            let reason = "somebody else writes its topic".to_owned();
            return Err(LogError::Closed { reason });
        }
        let writer = TopicWriter::open(Arc::clone(&self.shared), epoch).await?;
        Ok(Box::new(writer))
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        let reader = TopicReader::open(Arc::clone(&self.shared), start)?;
        Ok(Box::new(reader))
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

    fn ask_progress(&self, at: Lsn) {
        ask(&self.shared.asked, at);
    }

    fn asked_progress(&self) -> Option<watch::Receiver<Lsn>> {
        Some(self.shared.asked.subscribe())
    }
}

//! Reads a source's change log from the node that runs the source's agent.
//!
//! A [`RemoteLog`] is the change log of one source, on one node, in one epoch. It has one shared
//! stream for tail and health updates, and opens another stream for each reader. It ends
//! permanently when that node stops serving the change log, and its creator (`routes`) then finds
//! the next owner. It is read-only.

pub mod credit;

mod fetching;

pub mod frames;

mod peer;

mod reader;

pub mod readers;

pub mod wire;

use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use pgcapture_actors::{
    log::{ChangeLog, LogError, LogExtent, LogHealth, LogReader, LogWriter, Start, Tail},
    memory::MemoryBudget,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::{checkpoint::Epoch, lsn::Lsn};
use pgcapture_proto::peer::v1::{
    AskProgressRequest, LogName, LogNews, WatchLogRequest, log_news, peer_log_client::PeerLogClient,
};
use tokio::sync::watch;
use tonic::Streaming;

pub(crate) use self::fetching::Fetches;
use self::{
    fetching::{Fetcher, FetchingReader},
    peer::Peer,
    reader::RemoteReader,
};
use crate::peers::PeerChannel;

/// Effectively unlimited. A batch can be as large as its largest row, which the source limits, and
/// a message adds only a header.
const MESSAGE_BYTES_MAX: usize = u32::MAX as usize;

/// A change log on another node.
#[derive(Debug)]
pub struct RemoteLog {
    fetcher: Arc<Fetcher>,
    peer: Peer,
    tail: watch::Receiver<Tail>,
    health: watch::Receiver<LogHealth>,
    extent: Arc<Mutex<LogExtent>>,
    requested_progress: watch::Sender<Lsn>,
    ended: watch::Receiver<Option<String>>,
    _task: Task<()>,
}

impl RemoteLog {
    /// Connects to the change log on `node`, and returns once its tail is known.
    ///
    /// # Errors
    ///
    /// Returns [`LogError::Unreachable`] if the node is unreachable or does not run the source in that
    /// epoch. Otherwise returns the error that the node reports for the change log.
    pub async fn connect(
        channel: PeerChannel,
        node: &str,
        name: LogName,
    ) -> Result<Arc<Self>, LogError> {
        Self::connect_with(channel, node, name, Arc::default()).await
    }

    /// Like [`Self::connect`], with fetches that other connections to the same change log share.
    pub(crate) async fn connect_with(
        channel: PeerChannel,
        node: &str,
        name: LogName,
        fetches: Arc<Fetches>,
    ) -> Result<Arc<Self>, LogError> {
        let client = PeerLogClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let peer = Peer {
            client,
            node: node.to_owned(),
            name,
        };
        let request = WatchLogRequest {
            log: Some(peer.name.clone()),
        };
        let opened = async {
            let response = peer.client.clone().watch_log(request).await;
            let mut news = response
                .map_err(|status| peer.rpc_error(&status))?
                .into_inner();
            let first = peer.next_update(&mut news).await?;
            Ok::<_, LogError>((news, first))
        };
        let (news, (extent, health)) = peer.with_timeout(opened).await?;
        let (tail_sender, tail) = watch::channel(extent.tail);
        let (health_sender, health) = watch::channel(health);
        let (ended_sender, ended) = watch::channel(None);
        let extent = Arc::new(Mutex::new(extent));
        let requested_progress = watch::Sender::default();
        let published = Published {
            tail: tail_sender,
            health: health_sender,
            extent: Arc::clone(&extent),
        };
        let (listening, asking) = (peer.clone(), peer.clone());
        let progress = requested_progress.subscribe();
        let task = spawn(TaskKind::PeerReader, node, async move {
            let error = tokio::select! {
                error = listening.listen(news, published) => error,
                error = asking.forward_progress_requests(progress) => error,
            };
            ended_sender.send_replace(Some(error.to_string()));
        });
        Ok(Arc::new(Self {
            fetcher: Fetcher::new(peer.clone(), tail.clone(), fetches),
            peer,
            tail,
            health,
            extent,
            requested_progress,
            ended,
            _task: task,
        }))
    }

    /// Waits until the node stops serving the change log, and returns the reason.
    pub async fn ended(&self) -> String {
        let mut ended = self.ended.clone();
        match ended.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(reason)) => reason.clone(),
            Ok(None) | Err(_) => "the change log status stream ended".to_owned(),
        }
    }
}

/// The state that the background task publishes.
struct Published {
    tail: watch::Sender<Tail>,
    health: watch::Sender<LogHealth>,
    extent: Arc<Mutex<LogExtent>>,
}

/// The RPCs of a [`RemoteLog`]'s background task.
impl Peer {
    async fn next_update(
        &self,
        news: &mut Streaming<LogNews>,
    ) -> Result<(LogExtent, LogHealth), LogError> {
        let message = news
            .message()
            .await
            .map_err(|status| self.rpc_error(&status))?;
        let message = message.ok_or_else(|| self.unavailable("the node closed the stream"))?;
        match message.kind {
            Some(log_news::Kind::Refusal(rejection)) => Err(wire::to_error(&self.node, rejection)),
            Some(log_news::Kind::State(state)) => {
                self.check(message.log.as_ref())?;
                Ok(wire::to_state(&state))
            }
            None => {
                Err(self
                    .unavailable("the node sent a response that this version does not recognize"))
            }
        }
    }

    /// Publishes the node's updates until the stream fails, and returns the error.
    async fn listen(self, mut news: Streaming<LogNews>, published: Published) -> LogError {
        loop {
            let (extent, health) = match self.next_update(&mut news).await {
                Ok(reported) => reported,
                Err(error) => return error,
            };
            *lock(&published.extent) = extent;
            published.health.send_if_modified(|known| {
                let is_new = *known != health;
                *known = health;
                is_new
            });
            published.tail.send_if_modified(|known| {
                let is_new = *known != extent.tail;
                *known = extent.tail;
                is_new
            });
        }
    }

    /// Forwards the readers' progress requests. Returns only when a request fails.
    async fn forward_progress_requests(
        mut self,
        mut requested_lsn: watch::Receiver<Lsn>,
    ) -> LogError {
        while requested_lsn.changed().await.is_ok() {
            let request = AskProgressRequest {
                log: Some(self.name.clone()),
                lsn: requested_lsn.borrow_and_update().0,
            };
            let response = self.client.ask_progress(request).await;
            match response.map(|response| response.into_inner().refusal) {
                Ok(None) => {}
                Ok(Some(rejection)) => return wire::to_error(&self.node, rejection),
                Err(status) => return self.rpc_error(&status),
            }
        }
        // The `RemoteLog` was dropped, which also aborts this task.
        std::future::pending().await
    }
}

/// Ignores lock poisoning, because a panic only leaves an older value.
fn lock(extent: &Mutex<LogExtent>) -> std::sync::MutexGuard<'_, LogExtent> {
    extent.lock().unwrap_or_else(PoisonError::into_inner)
}

#[async_trait]
impl ChangeLog for RemoteLog {
    /// Always fails, because only the node that stores a change log can write to it.
    async fn open_writer(&self, asked: Epoch) -> Result<Box<dyn LogWriter>, LogError> {
        Err(LogError::Fenced {
            asked,
            held: Epoch(self.peer.name.epoch),
        })
    }

    async fn open_reader(&self, start: Start) -> Result<Box<dyn LogReader>, LogError> {
        let opened = RemoteReader::open(self.peer.clone(), start, None);
        Ok(Box::new(self.peer.with_timeout(opened).await?))
    }

    async fn open_throttled_reader(
        &self,
        start: Start,
        memory: &MemoryBudget,
    ) -> Result<Box<dyn LogReader>, LogError> {
        let permit = memory.streaming_permit();
        if permit.is_none()
            && let Some(reader) = FetchingReader::open(&self.fetcher, start, memory).await?
        {
            return Ok(Box::new(reader));
        }
        let throttle = permit.map(|permit| (memory.clone(), permit));
        let opened = RemoteReader::open(self.peer.clone(), start, throttle);
        Ok(Box::new(self.peer.with_timeout(opened).await?))
    }

    fn tail(&self) -> watch::Receiver<Tail> {
        self.tail.clone()
    }

    fn health(&self) -> watch::Receiver<LogHealth> {
        self.health.clone()
    }

    fn extent(&self) -> LogExtent {
        *lock(&self.extent)
    }

    fn request_progress(&self, at: Lsn) {
        self.requested_progress.send_if_modified(|furthest| {
            let is_further = *furthest < at;
            *furthest = at.max(*furthest);
            is_further
        });
    }
}

//! The node's side of a measurement, in this process: a log on disk, an agent, a gateway.
//!
//! The same parts as in `pgcapture start`, without HTTP and the administration.

use std::{path::Path, sync::Arc};

use anyhow::Context as _;
use async_trait::async_trait;
use pgcapture_actors::{
    agent::{self, AgentHandle, AgentLimits, AgentSpec, AgentState, Durability, Lease},
    consensus::Consensus as _,
    dump::NoRanges,
    gateway::{GatewayHandle, GatewayLimits, ResolveError, Resolved, SourceResolver},
    log::{
        ChangeLog,
        embedded::{EmbeddedLog, EmbeddedLogOptions},
        pulsar::{PulsarLog, PulsarLogOptions},
    },
    postgres::Config,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_agreed::{raft::RaftConsensus, resolver::subscription_of};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Command, OnGap, Origin, Source},
    fence::ClusterId,
    log_place::PulsarTopic,
    lsn::PgTime,
};
use pgcapture_services::rpc::capture::{CaptureService, configure};
use pgcapture_world::Folder;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::{
    Server,
    server::{Router, TcpIncoming},
};

use super::{database::RUN_SLOT, workload::PUBLICATION};

/// The stream of every measurement.
pub(super) const STREAM: &str = "bench";

/// What makes the stream known to the agreed state, which keeps cursors of known streams alone.
pub(super) fn source() -> Command {
    Command::AddSource(Box::new(Source {
        name: STREAM.to_owned(),
        stream: STREAM.to_owned(),
        url: "postgres://bench@localhost/bench".to_owned(),
        password: None,
        slot: RUN_SLOT.to_owned(),
        publication: PUBLICATION.to_owned(),
        tables: Vec::new(),
        exclude: Vec::new(),
        paused: false,
        epoch: Epoch(0),
        created_at: PgTime(0),
        on_gap: OnGap::Halt,
        origin: Origin::Command,
        owns_publication: false,
    }))
}

/// A log on the disk that is measured, whose files are gone with this value, or in a topic.
#[derive(Debug)]
pub(super) struct NodeSide {
    pub(super) log: Arc<dyn ChangeLog>,
    /// The same, where it is on this disk.
    files: Option<Arc<EmbeddedLog>>,
    folder: Folder,
}

impl NodeSide {
    /// Opens an empty log.
    pub(super) fn open(data: &Path) -> anyhow::Result<Self> {
        Self::open_keeping(data, EmbeddedLogOptions::default().retention_bytes)
    }

    /// The same for one that keeps no more than this.
    pub(super) fn open_keeping(data: &Path, retention_bytes: Option<u64>) -> anyhow::Result<Self> {
        let folder = Folder::new(Some(data))?;
        let options = EmbeddedLogOptions {
            source: STREAM.to_owned(),
            retention_bytes,
            ..EmbeddedLogOptions::default()
        };
        let log = EmbeddedLog::open(folder.path().join("log"), options)?;
        Ok(Self {
            log: Arc::<EmbeddedLog>::clone(&log),
            files: Some(log),
            folder,
        })
    }

    /// Opens a log in a topic; the node's own files lie in `data`.
    pub(super) async fn open_topic(data: &Path, topic: PulsarTopic) -> anyhow::Result<Self> {
        let options = PulsarLogOptions::new(topic, "pgcapture/bench");
        Ok(Self {
            log: PulsarLog::open(options).await?,
            files: None,
            folder: Folder::new(Some(data))?,
        })
    }

    /// Ends the log; what was accepted is durable then.
    pub(super) async fn close(self) {
        if let Some(files) = &self.files {
            files.close().await;
        }
    }

    /// Reads the slot of a run into the log.
    pub(super) fn capture(&self, config: Config, limits: AgentLimits) -> AgentHandle {
        let spec = AgentSpec {
            source: STREAM.to_owned(),
            node: STREAM.to_owned(),
            epoch: Epoch(1),
            slot: RUN_SLOT.to_owned(),
            publication: PUBLICATION.to_owned(),
            is_binary: true,
            accepts_gap: false,
            cluster: ClusterId::default(),
            durability: Durability::Log,
            floor: tokio::sync::watch::channel(None).1,
            lease: Lease::permanent(),
            wal_guard: None,
            limits,
        };
        agent::start(spec, Arc::new(config), self.shared())
    }

    /// Serves the log to consumers.
    pub(super) async fn serve(&self) -> anyhow::Result<Served> {
        Served::start(self.shared(), &self.folder.path().join("node")).await
    }

    fn shared(&self) -> Arc<dyn ChangeLog> {
        Arc::clone(&self.log)
    }
}

/// Waits until an agent has failed: a measurement does not go on after that.
pub(super) async fn trouble(agent: &AgentHandle) -> anyhow::Error {
    let mut status = agent.status();
    let failed = status.wait_for(|status| status.trouble.is_some()).await;
    let trouble = failed.ok().and_then(|status| status.trouble.clone());
    match trouble {
        Some(trouble) => anyhow::anyhow!("{}: {}", trouble.code, trouble.text),
        None => anyhow::anyhow!("the agent ended ({})", AgentState::Stopped.as_str()),
    }
}

/// A gRPC listener on a free port.
#[derive(Debug)]
pub(super) struct Listener {
    /// Where it listens.
    pub(super) address: String,
    stop: CancellationToken,
    task: Task<()>,
}

impl Listener {
    /// Serves what is made of the address, and of what tells that it stops.
    pub(super) async fn start(
        make: impl FnOnce(&str, &CancellationToken) -> anyhow::Result<Router>,
    ) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let stop = CancellationToken::new();
        let router = make(&address, &stop)?;
        let stopped = stop.clone().cancelled_owned();
        let task = spawn(TaskKind::Server, "grpc", async move {
            if let Err(error) = router.serve_with_incoming_shutdown(incoming, stopped).await {
                tracing::error!(%error, "the gRPC listener failed");
            }
        });
        Ok(Self {
            address,
            stop,
            task,
        })
    }

    /// Ends it.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.task.join().await.context("the gRPC listener ended")
    }
}

/// A gateway over one log.
#[derive(Debug)]
pub(super) struct Served {
    /// Where it listens.
    pub(super) address: String,
    gateway: GatewayHandle,
    listener: Listener,
}

impl Served {
    /// Starts serving; cursors are kept in `directory`.
    pub(super) async fn start(log: Arc<dyn ChangeLog>, directory: &Path) -> anyhow::Result<Self> {
        let cursors = Arc::new(RaftConsensus::alone(directory, STREAM).await?);
        cursors.propose(source()).await?;
        let (resolver, ranges) = (Arc::new(OneStream(log)), Arc::new(NoRanges));
        let gateway = GatewayHandle::start(resolver, cursors, ranges, GatewayLimits::default());
        let service = CaptureService::new(gateway.clone());
        let make = |_: &str, _: &_| Ok(configure(Server::builder()).add_service(service));
        let listener = Listener::start(make).await?;
        Ok(Self {
            address: listener.address.clone(),
            gateway,
            listener,
        })
    }

    /// Ends the sessions and the listener.
    pub(super) async fn stop(self) -> anyhow::Result<()> {
        self.gateway.drain().await?;
        self.listener.stop().await
    }
}

/// One log under one name.
#[derive(Debug)]
struct OneStream(Arc<dyn ChangeLog>);

#[async_trait]
impl SourceResolver for OneStream {
    async fn resolve(&self, uri: &str) -> Result<Resolved, ResolveError> {
        Ok(Resolved {
            subscription: subscription_of(uri),
            log: Arc::clone(&self.0),
        })
    }
}

//! The in-process node components of a benchmark: a change log, an agent and a gateway.
//!
//! These are the components of `pgcapture start`, without HTTP and the admin API. The change log is
//! stored on disk or in Apache Pulsar, which is either started for the benchmark or already
//! running.

use std::{path::Path, str::FromStr, sync::Arc};

use anyhow::{Context as _, ensure};
use async_trait::async_trait;
use clap::Args;
use futures_util::future::try_join_all;
use pgcapture_actors::{
    agent::{self, AgentHandle, AgentLimits, AgentSpec, AgentState, Durability, Lease},
    consensus::Consensus as _,
    dump::NoRanges,
    gateway::{GatewayHandle, GatewayLimits, ResolveError, Resolved, UriResolver},
    log::{
        ChangeLog,
        embedded::{EmbeddedLog, EmbeddedLogOptions},
        pulsar::{PulsarLog, PulsarLogOptions},
    },
    postgres::Config,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_cluster::{raft::RaftConsensus, resolver::subscription_of};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Command, OnGap, Origin, Source},
    log::{
        backend::{InvalidLogBackend, LogBackend, PulsarTopic},
        batch::Batch,
    },
    lsn::{Lsn, PgTime},
    slot::{fence::ClusterId, reader_choice::ReaderMode},
};
use pgcapture_harness::{Folder, Pulsar};
use pgcapture_server::rpc::capture::{CaptureService, configure};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::{
    Server,
    server::{Router, TcpIncoming},
};

use super::{context::Bench, database::RUN_SLOT, workload::PUBLICATION};

/// The stream name used by every benchmark.
pub(super) const STREAM: &str = "bench";

/// Pulsar warm-up: the number of topics written concurrently, and the entries per topic.
///
/// The JVM fully optimizes a method after about 15,000 calls, and a round has only a few thousand
/// entries. Without a warm-up, the JIT compilers would occupy a CPU in every round.
const WARM_UP: (usize, u64) = (24, 1_500);

/// The value of `--log`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum LogChoice {
    /// On disk, or in topics whose names start with the given topic's name.
    At(LogBackend),
    /// In a Pulsar started for the benchmark.
    OwnPulsar,
}

impl FromStr for LogChoice {
    type Err = InvalidLogBackend;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "pulsar" => Ok(Self::OwnPulsar),
            backend => backend.parse().map(Self::At),
        }
    }
}

/// Options that select the change log backend.
#[derive(Args, Debug)]
pub(super) struct LogBackendArgs {
    /// Where the change log is stored: embedded, pulsar (starts a broker), or a topic such as
    /// pulsar://BROKER:6650/…, to whose name each run appends a suffix.
    #[arg(long = "log", value_name = "PLACE", default_value = "embedded")]
    place: LogChoice,
}

/// Creates change logs on the selected backend.
#[derive(Debug)]
pub(super) struct LogFactory {
    backend: LogBackend,
    /// The Pulsar started for the benchmark, which stops on drop.
    pub(super) pulsar: Option<Pulsar>,
}

impl LogFactory {
    pub(super) async fn start(args: &LogBackendArgs, bench: &Bench) -> anyhow::Result<Self> {
        if let LogChoice::At(place) = &args.place {
            return Ok(Self {
                backend: place.clone(),
                pulsar: None,
            });
        }
        bench.step("starting Apache Pulsar");
        let pulsar = Pulsar::setup().optimized().start().await?;
        let pulsar = pulsar.context(
            "Apache Pulsar is not installed: run `deploy/quickstart install --test`, or specify a running \
             broker with --log pulsar://BROKER:6650/public/default/bench",
        )?;
        // Retain all entries, because they are read later and no Pulsar subscription retains them until then.
        pulsar.keep_everything("public/default").await?;
        let keeper = Self {
            backend: pulsar.topic("bench").parse()?,
            pulsar: Some(pulsar),
        };
        bench.step("warming up Apache Pulsar");
        let topics = (0..WARM_UP.0).filter_map(|_| keeper.new_topic());
        try_join_all(topics.map(warm_up)).await?;
        Ok(keeper)
    }

    /// Returns a new, unique topic name, or `None` for an on-disk change log.
    pub(super) fn new_topic(&self) -> Option<PulsarTopic> {
        let topic = self.backend.topic()?;
        Some(PulsarTopic {
            name: format!("{}-{:016x}", topic.name, rand::random::<u64>()),
            ..topic.clone()
        })
    }

    /// Opens an empty change log.
    pub(super) async fn open(&self, bench: &Bench) -> anyhow::Result<NodeSide> {
        let Some(topic) = self.new_topic() else {
            return NodeSide::open(bench);
        };
        Ok(NodeSide {
            log: open_topic(topic).await?,
            files: None,
            folder: bench.folder()?,
        })
    }

    /// Returns the backend's name for reports.
    pub(super) const fn as_str(&self) -> &'static str {
        match self.backend.topic() {
            None => "embedded",
            Some(_) => "pulsar",
        }
    }
}

async fn open_topic(topic: PulsarTopic) -> anyhow::Result<Arc<PulsarLog>> {
    Ok(PulsarLog::open(PulsarLogOptions::new(topic, "pgcapture/bench")).await?)
}

async fn warm_up(topic: PulsarTopic) -> anyhow::Result<()> {
    let log = open_topic(topic).await?;
    let mut writer = log.open_writer(Epoch(1)).await?;
    for number in 1..=WARM_UP.1 {
        writer
            .append(Batch::progress(Lsn(number), PgTime(1)))
            .await?;
        writer.flush().await?;
    }
    Ok(())
}

/// Returns the command that adds the stream to the cluster state, which stores committed positions
/// only for known streams.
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

/// A change log in a topic or on the disk being measured. Its files are deleted on drop.
#[derive(Debug)]
pub(super) struct NodeSide {
    pub(super) log: Arc<dyn ChangeLog>,
    /// The same change log as `log`, if it is on disk.
    files: Option<Arc<EmbeddedLog>>,
    folder: Folder,
}

impl NodeSide {
    /// Opens an empty on-disk change log.
    pub(super) fn open(bench: &Bench) -> anyhow::Result<Self> {
        Self::open_with_retention(bench, EmbeddedLogOptions::default().retention_bytes)
    }

    /// Opens an empty on-disk change log with the given retention limit.
    pub(super) fn open_with_retention(
        bench: &Bench,
        retention_bytes: Option<u64>,
    ) -> anyhow::Result<Self> {
        let folder = bench.folder()?;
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

    /// Closes the change log, which makes all accepted entries durable.
    pub(super) async fn close(self) {
        if let Some(files) = &self.files {
            files.close().await;
        }
    }

    /// Starts an agent that reads the run's slot into the change log.
    pub(super) fn capture(&self, config: Config, limits: AgentLimits) -> AgentHandle {
        self.capture_slot(RUN_SLOT, config, limits)
    }

    pub(super) fn capture_slot(
        &self,
        slot: &str,
        config: Config,
        limits: AgentLimits,
    ) -> AgentHandle {
        let spec = AgentSpec {
            source: STREAM.to_owned(),
            node: STREAM.to_owned(),
            epoch: Epoch(1),
            slot: slot.to_owned(),
            publication: PUBLICATION.to_owned(),
            is_binary: true,
            accepts_gap: false,
            cluster: ClusterId::default(),
            durability: Durability::Log,
            low_watermark: tokio::sync::watch::channel(None).1,
            lease: Lease::permanent(),
            wal_guard: None,
            limits,
        };
        agent::start(spec, Arc::new(config), Arc::clone(&self.log))
    }

    /// Waits until a change at or after `end` is durable.
    pub(super) async fn wait_for_change(&self, end: Lsn) -> anyhow::Result<()> {
        let mut tail = self.log.tail();
        let reached = tail.wait_for(|tail| tail.last.is_some_and(|last| last.lsn >= end));
        reached.await.map(drop).context("the change log was closed")
    }

    /// Serves the change log to consumers.
    pub(super) async fn serve(&self) -> anyhow::Result<GatewayServer> {
        GatewayServer::start(Arc::clone(&self.log), &self.folder.path().join("node")).await
    }
}

/// Returns the default agent limits with the given reader.
pub(super) fn limits(reader: ReaderMode) -> AgentLimits {
    AgentLimits {
        reader,
        ..AgentLimits::default()
    }
}

/// Fails if the WAL reader fell back to the slot, which would invalidate its result.
pub(super) fn check_reader(agent: &AgentHandle, spec: ReaderMode) -> anyhow::Result<()> {
    let reader = agent.status().borrow().reader.clone();
    let is_alone = spec != ReaderMode::Log || reader.handover_count == 0;
    ensure!(
        is_alone,
        "the WAL reader fell back to the slot: {}",
        reader.reason
    );
    Ok(())
}

/// Waits until the agent fails and returns the error, which aborts the benchmark.
pub(super) async fn agent_failure(agent: &AgentHandle) -> anyhow::Error {
    let mut status = agent.status();
    let failed = status.wait_for(|status| status.diagnostic.is_some()).await;
    let diagnostic = failed.ok().and_then(|status| status.diagnostic.clone());
    match diagnostic {
        Some(diagnostic) => anyhow::anyhow!("{}: {}", diagnostic.code, diagnostic.text),
        None => anyhow::anyhow!("the agent ended ({})", AgentState::Stopped.as_str()),
    }
}

/// A gRPC listener on a free port.
#[derive(Debug)]
pub(super) struct Listener {
    address: String,
    stop: CancellationToken,
    task: Task<()>,
}

impl Listener {
    /// Serves the router that `make` builds from the bound address and the shutdown token.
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

    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.task.join().await.context("the gRPC listener ended")
    }
}

/// A gateway that serves one change log.
#[derive(Debug)]
pub(super) struct GatewayServer {
    gateway: GatewayHandle,
    listener: Listener,
}

impl GatewayServer {
    /// Starts serving. Committed positions are stored in `directory`.
    pub(super) async fn start(log: Arc<dyn ChangeLog>, directory: &Path) -> anyhow::Result<Self> {
        let cursors = Arc::new(RaftConsensus::standalone(directory, STREAM).await?);
        cursors.propose(source()).await?;
        let (resolver, ranges) = (Arc::new(OneStream(log)), Arc::new(NoRanges));
        let gateway = GatewayHandle::start(resolver, cursors, ranges, GatewayLimits::default());
        let service = CaptureService::new(gateway.clone());
        let make = |_: &str, _: &_| Ok(configure(Server::builder()).add_service(service));
        let listener = Listener::start(make).await?;
        Ok(Self { gateway, listener })
    }

    pub(super) fn address(&self) -> &str {
        &self.listener.address
    }

    /// Closes the sessions and stops the listener.
    pub(super) async fn stop(self) -> anyhow::Result<()> {
        self.gateway.drain().await?;
        self.listener.stop().await
    }
}

/// Resolves every URI to the same change log.
#[derive(Debug)]
struct OneStream(Arc<dyn ChangeLog>);

#[async_trait]
impl UriResolver for OneStream {
    async fn resolve(&self, uri: &str) -> Result<Resolved, ResolveError> {
        Ok(Resolved {
            subscription: subscription_of(uri),
            log: Arc::clone(&self.0),
        })
    }
}

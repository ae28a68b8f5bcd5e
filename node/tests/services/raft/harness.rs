//! Harness with several Raft nodes in one process. Each has its own runtime so that it can be
//! killed like a process: its tasks stop abruptly, its connections break and its port refuses new
//! ones.

use std::{future::Future, net::SocketAddr, path::Path};

use pgcapture_actors::{
    consensus::{Consensus as _, ProposeError},
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Command, CommandResponse, VersionRange},
};
use pgcapture_harness::{Port, TIMEOUT, until};
use pgcapture_node::{
    peers::Peers,
    raft::{
        GroupStatus, NodeSpec, PeerEndpoint, RaftConsensus, RaftError, RaftTiming,
        join_or_bootstrap,
    },
    rpc::raft::RaftService,
    store::Store,
};
use pgcapture_proto::peer::v1::raft_server::RaftServer;
use tempfile::TempDir;
use tokio::{runtime::Runtime, sync::watch};
use tonic::transport::{Server, server::TcpIncoming};

use crate::{
    support::source,
    wait::{watch_for, with_timeout},
};

/// A node's address, data directory and settings, which outlive a restart.
#[derive(Debug)]
pub(crate) struct TestHost {
    pub(crate) name: String,
    pub(crate) listen: SocketAddr,
    /// The address that the other nodes connect to.
    pub(crate) address: String,
    pub(crate) folder: TempDir,
    /// The protocol versions that the node supports.
    pub(crate) versions: VersionRange,
    /// The node's Raft timing.
    pub(crate) pace: RaftTiming,
    /// Keeps the port reserved while the node is down.
    _port: Port,
}

impl TestHost {
    /// Reserves a free port and a temporary directory.
    pub(crate) fn new(name: &str) -> Self {
        let port = Port::reserve().unwrap();
        Self {
            name: name.to_owned(),
            listen: port.address().parse().unwrap(),
            address: port.address(),
            folder: tempfile::tempdir().unwrap(),
            versions: VersionRange::OURS,
            pace: RaftTiming::default(),
            _port: port,
        }
    }

    /// Like `new`, for a node that supports other protocol versions.
    pub(crate) fn with_versions(name: &str, oldest: u32, newest: u32) -> Self {
        Self {
            versions: VersionRange { oldest, newest },
            ..Self::new(name)
        }
    }

    /// Like `new`, with an election timeout longer than any wait in a test. As leader the node
    /// keeps its lease. As follower it neither starts an election nor votes in one.
    pub(crate) fn without_elections(name: &str) -> Self {
        Self {
            pace: RaftTiming {
                election: 2 * TIMEOUT,
                ..RaftTiming::default()
            },
            ..Self::new(name)
        }
    }

    pub(crate) fn start(&self, peers: &[String]) -> Starting {
        self.start_held(peers, watch::channel(false).1)
    }

    /// Like `start`, but delays starting Raft on a cluster's store while `is_held` is true. Until
    /// then the node responds to peers but is not yet attached to its listener.
    pub(crate) fn start_held(&self, peers: &[String], is_held: watch::Receiver<bool>) -> Starting {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let spec = NodeSpec {
            name: self.name.clone(),
            address: self.address.clone(),
            peers: peers.to_vec(),
        };
        let started = runtime.spawn(run(
            self.folder.path().to_owned(),
            self.listen,
            spec,
            self.versions,
            self.pace,
            is_held,
        ));
        Starting { runtime, started }
    }
}

/// A Raft member and its server task, which stops on drop.
type Started = Result<(RaftConsensus, Task<Result<(), tonic::transport::Error>>), RaftError>;

/// A node that is starting.
#[derive(Debug)]
pub(crate) struct Starting {
    runtime: Runtime,
    started: tokio::task::JoinHandle<Started>,
}

impl Starting {
    /// Waits until the node is a member.
    pub(crate) async fn ready(self) -> Node {
        let (raft, server) = with_timeout("a node starts", self.started)
            .await
            .unwrap()
            .unwrap();
        Node {
            raft,
            _server: server,
            runtime: Some(self.runtime),
        }
    }

    /// Aborts the startup.
    pub(crate) async fn stop(self) {
        end(self.runtime).await;
    }

    /// Waits until the startup fails and returns the error.
    pub(crate) async fn rejected(self) -> RaftError {
        let ended = with_timeout("a node is refused", self.started)
            .await
            .unwrap();
        end(self.runtime).await;
        ended.map(drop).unwrap_err()
    }
}

/// A running node. Dropping it kills it.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) raft: RaftConsensus,
    _server: Task<Result<(), tonic::transport::Error>>,
    runtime: Option<Runtime>,
}

impl Node {
    /// Stops the node as `kill -9` would, and waits until its files are released.
    pub(crate) async fn kill(mut self) {
        if let Some(runtime) = self.runtime.take() {
            end(runtime).await;
        }
    }

    /// Pauses the node as `kill -STOP` would, until the returned value is dropped. Its only thread
    /// blocks while the kernel still accepts connections.
    pub(crate) async fn freeze(&self) -> std::sync::mpsc::Sender<()> {
        let (thaw, thawed) = std::sync::mpsc::channel();
        let (notify, is_frozen) = tokio::sync::oneshot::channel();
        self.runtime.as_ref().unwrap().spawn(async move {
            notify.send(()).unwrap();
            thawed.recv().unwrap_err();
        });
        is_frozen.await.unwrap();
        thaw
    }

    /// Runs `work` on the node's runtime.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(RaftConsensus) -> std::pin::Pin<Box<dyn Future<Output = T> + Send>>,
    ) -> T {
        let runtime = self.runtime.as_ref().unwrap();
        runtime.spawn(work(self.raft.clone())).await.unwrap()
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        self.run(|raft| Box::pin(async move { raft.propose(command).await }))
            .await
    }

    /// Proposes a command, retrying while there is no quorum. On a busy machine, quorum can be lost
    /// for longer than one proposal waits.
    pub(crate) async fn commit(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        let attempt = async || match self.propose(command.clone()).await {
            Err(ProposeError::Unavailable { reason }) => Err(reason),
            response => Ok(response),
        };
        until("a quorum", attempt).await.unwrap()
    }

    /// Transfers leadership to `name`, retrying for as many elections as it takes.
    pub(crate) async fn hand_over_to(&self, name: &str) {
        let attempt = async || {
            let name = name.to_owned();
            let handed = self.run(|raft| Box::pin(async move { raft.transfer(&name).await }));
            handed.await.map_err(|error| error.to_string())
        };
        until("the successor to become leader", attempt)
            .await
            .unwrap();
    }

    pub(crate) async fn wait(
        &self,
        what: &str,
        is_so: impl FnMut(&GroupStatus) -> bool + Send,
    ) -> GroupStatus {
        let waited = tokio::time::timeout(TIMEOUT, self.raft.wait_until(is_so)).await;
        let status = self.raft.status();
        assert!(waited.is_ok(), "{what}: {status:?}");
        status
    }

    /// Waits until the node's cluster state has this source.
    pub(crate) async fn until_source(&self, source: &str) {
        watch_for(self.raft.state(), |it| it.sources.contains_key(source)).await;
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raft.leadership().borrow().is_me
    }

    pub(crate) fn name(&self) -> &str {
        &self.raft.identity().name
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Aborts all tasks on a runtime and waits for it to shut down.
pub(crate) async fn end(runtime: Runtime) {
    let ended = tokio::task::spawn_blocking(move || runtime.shutdown_timeout(TIMEOUT));
    ended.await.unwrap();
}

async fn run(
    folder: std::path::PathBuf,
    listen: SocketAddr,
    spec: NodeSpec,
    versions: VersionRange,
    pace: RaftTiming,
    mut is_held: watch::Receiver<bool>,
) -> Started {
    let store = open(&folder).await?;
    let gate = PeerEndpoint::of(&spec, &store)?.with_versions(versions);
    let listener = tokio::net::TcpListener::bind(listen).await.unwrap();
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let service = RaftServer::new(RaftService {
        raft_gate: gate.clone(),
    });
    let serving = Server::builder()
        .add_service(service)
        .serve_with_incoming(incoming);
    let server = spawn(TaskKind::Server, "peers", serving);
    let peers = Peers::default();
    join_or_bootstrap(&store, &spec, &peers, &gate).await?;
    // Continue even if the sender has been dropped.
    drop(is_held.wait_for(|is_held| !is_held).await);
    let raft = RaftConsensus::start_with_versions(store, pace, peers, versions).await?;
    gate.open(raft.clone());
    raft.recover().await?;
    raft.introduce(&spec).await?;
    Ok((raft, server))
}

async fn open(folder: &Path) -> Result<Store, RaftError> {
    let folder = folder.to_owned();
    let opened = tokio::task::spawn_blocking(move || Store::open(&folder)).await;
    Ok(opened.unwrap()?)
}

/// Starts a cluster of three voters.
pub(crate) async fn three_nodes() -> (Vec<TestHost>, Vec<Node>) {
    let hosts: Vec<TestHost> = ["n1", "n2", "n3"].map(TestHost::new).into();
    let nodes = start_all(&hosts).await;
    (hosts, nodes)
}

/// Like `three_nodes`, for existing `hosts`.
pub(crate) async fn start_all(hosts: &[TestHost]) -> Vec<Node> {
    let peers = addresses(hosts);
    let starting: Vec<Starting> = hosts.iter().map(|host| host.start(&peers)).collect();
    let mut nodes = Vec::new();
    for starting in starting {
        nodes.push(starting.ready().await);
    }
    for node in &nodes {
        node.wait("three voters", |status| voters(status) == 3)
            .await;
    }
    nodes
}

pub(crate) fn addresses(hosts: &[TestHost]) -> Vec<String> {
    hosts.iter().map(|host| host.address.clone()).collect()
}

pub(crate) fn voters(status: &GroupStatus) -> usize {
    status
        .members
        .iter()
        .filter(|member| member.is_voter)
        .count()
}

/// Waits for a leader and returns its index.
pub(crate) async fn leader(nodes: &[Node]) -> usize {
    let leads = |node: &Node| {
        let mut leadership = node.raft.leadership();
        async move { leadership.wait_for(|now| now.is_me).await.map(drop) }
    };
    let (_, index, _) = with_timeout(
        "a leader",
        futures_util::future::select_all(nodes.iter().map(|node| Box::pin(leads(node)))),
    )
    .await;
    index
}

pub(crate) fn add_source(name: &str) -> Command {
    Command::AddSource(Box::new(source(name)))
}

pub(crate) fn assign(name: &str, after: u64) -> Command {
    Command::Assign {
        name: name.to_owned(),
        node: "n1".to_owned(),
        after: Epoch(after),
    }
}

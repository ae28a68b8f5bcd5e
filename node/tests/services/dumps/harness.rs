//! Harness for dump tests: a node's dump services on a free port, with a store in a temporary
//! directory and a scripted dump source.

use std::sync::Arc;

use pgcapture_actors::{
    consensus::Consensus,
    dump::{DumpControllerHandle, RowReader},
    supervise::Task,
};
use pgcapture_engine::{
    cluster::{Command, DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, Replica, ReplicaKind},
    lsn::PgTime,
};
use pgcapture_node::{
    raft::RaftConsensus,
    rpc::{agent::AgentService, dump_control::DumpControlService, dumps::DumpsService},
};
use pgcapture_proto::{
    admin::v1::{
        Dump, GetDumpRequest, ListDumpsRequest, dumps_client::DumpsClient,
        dumps_server::DumpsServer,
    },
    pgcapture::{
        agent_client::AgentClient, agent_server::AgentServer,
        db_log_controller_client::DbLogControllerClient,
        db_log_controller_server::DbLogControllerServer,
    },
};
use tempfile::TempDir;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::transport::{Channel, Server};

use super::reader::ScriptedReader;
use crate::support::{listen, serve_on, source};

/// A node with a source and a stream that are both named `shop`.
pub(crate) struct Node {
    pub(crate) store: Arc<RaftConsensus>,
    pub(crate) reader: Arc<ScriptedReader>,
    pub(crate) stop: CancellationToken,
    channel: Channel,
    _server: Task<()>,
    _folder: TempDir,
}

impl Node {
    /// Starts a node whose source has a dump source.
    pub(crate) async fn start() -> Self {
        let node = Self::without_replica().await;
        node.add_replica("r1", "shop").await;
        node
    }

    pub(crate) async fn add_replica(&self, name: &str, source: &str) {
        self.propose(Command::AddReplica(Box::new(Replica {
            name: name.to_owned(),
            source: source.to_owned(),
            url: "postgres://scripted/shop".to_owned(),
            password: None,
            kind: ReplicaKind::Standby,
            system_identifier: 7,
            ranges_max: DEFAULT_RANGES_MAX,
            lag_max: DEFAULT_LAG_MAX,
            created_at: PgTime(1),
        })))
        .await;
    }

    pub(crate) async fn without_replica() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let store = Arc::new(
            RaftConsensus::standalone(folder.path(), "n1")
                .await
                .unwrap(),
        );
        let reader = Arc::new(ScriptedReader::default());
        let consensus: Arc<dyn Consensus> = Arc::<RaftConsensus>::clone(&store);
        let rows: Arc<dyn RowReader> = Arc::<ScriptedReader>::clone(&reader);
        let dumps = DumpControllerHandle::start(Arc::clone(&consensus), Arc::clone(&rows));
        let (operations, stop) = (TaskTracker::new(), CancellationToken::new());
        let admin = DumpsService {
            consensus: Arc::clone(&consensus),
            dumps: dumps.clone(),
            operations: operations.clone(),
            stop: stop.clone(),
        };
        let control = DumpControlService {
            uris: Arc::default(),
            relay: None,
            consensus: Arc::clone(&consensus),
            dumps: dumps.clone(),
            ranges: Arc::new(dumps.clone()),
            operations,
            stop: stop.clone(),
        };
        let agent = AgentService::new(consensus, rows, dumps);
        let services = Server::builder()
            .add_service(DumpsServer::new(admin))
            .add_service(DbLogControllerServer::new(control))
            .add_service(AgentServer::new(agent));
        let (channel, server) = serve_on(listen().await, services).await;
        let node = Self {
            store,
            reader,
            stop,
            channel,
            _server: server,
            _folder: folder,
        };
        node.add_source("shop").await;
        node
    }

    pub(crate) async fn add_source(&self, name: &str) {
        let source = Box::new(source(name));
        self.propose(Command::AddSource(source)).await;
    }

    async fn propose(&self, command: Command) {
        self.store.propose(command).await.unwrap();
    }

    pub(crate) fn admin(&self) -> DumpsClient<Channel> {
        DumpsClient::new(self.channel.clone())
    }

    pub(crate) fn control(&self) -> DbLogControllerClient<Channel> {
        DbLogControllerClient::new(self.channel.clone())
    }

    pub(crate) fn agent(&self) -> AgentClient<Channel> {
        AgentClient::new(self.channel.clone())
    }

    pub(crate) async fn dump(&self, id: &str) -> Dump {
        let id = id.to_owned();
        let dump = self.admin().get_dump(GetDumpRequest { id }).await;
        dump.unwrap().into_inner()
    }

    pub(crate) async fn newest(&self) -> Dump {
        let all = self.admin().list_dumps(ListDumpsRequest::default()).await;
        all.unwrap().into_inner().dumps.swap_remove(0)
    }
}

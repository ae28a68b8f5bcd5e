//! Test harness: a server with table `t`, publication `p` and slot `s`, and a proxy that cuts
//! connections.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
};

use pgcapture_actors::{
    postgres::{
        Config, Connection, PgError, Replication, ReplicationOptions, ReplicationStream, catalog,
    },
    supervise::{self, Task, TaskKind},
};
use pgcapture_engine::lsn::Lsn;
use pgcapture_harness::Server;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy},
    net::{TcpListener, TcpStream},
};

use crate::support::server::{Address as _, Sql as _, connect};

pub(crate) struct Source {
    pub(crate) sql: Connection,
    pub(crate) server: Server,
}

impl Source {
    pub(crate) async fn start() -> Self {
        Self::start_with(&[]).await
    }

    pub(crate) async fn start_with(settings: &[(&str, &str)]) -> Self {
        let server = Server::setup().settings(settings).start().await.unwrap();
        let mut sql = server.connect("postgres").await;
        sql.run("CREATE TABLE t (id int, v text)").await;
        sql.run("CREATE PUBLICATION p FOR TABLE t WITH (publish = 'insert')")
            .await;
        catalog::create_slot(&server.config("postgres"), &mut sql, "s")
            .await
            .unwrap();
        Self { sql, server }
    }

    pub(crate) fn config(&self) -> Config {
        self.server.config("postgres")
    }

    pub(crate) fn options(&self) -> ReplicationOptions {
        ReplicationOptions::new("s", "p")
    }

    pub(crate) async fn stream(&self, config: &Config) -> Result<ReplicationStream, PgError> {
        let connection = Connection::connect(config, Replication::Database).await?;
        connection.start_replication(&self.options()).await
    }

    pub(crate) async fn reconnect(&mut self) {
        self.sql = connect(&self.config()).await;
    }

    pub(crate) async fn run(&mut self, sql: &str) {
        self.sql.run(sql).await;
    }

    pub(crate) async fn insert(&mut self, text: &str) {
        self.run(&format!("INSERT INTO t VALUES (0, '{text}')"))
            .await;
    }

    pub(crate) async fn plan(&mut self, request: &catalog::SourceRequest) -> catalog::SourcePlan {
        catalog::plan_source(&mut self.sql, request).await.unwrap()
    }

    pub(crate) async fn slot(&mut self) -> catalog::SlotState {
        catalog::slot(&mut self.sql, "s").await.unwrap().unwrap()
    }

    /// Waits until the slot is inactive.
    pub(crate) async fn wait_free(&mut self) {
        let active = "SELECT active FROM pg_replication_slots WHERE slot_name = 's'";
        self.sql.until(active, "f").await;
    }

    /// Waits until the temporary slot copies have been dropped with their sessions.
    pub(crate) async fn wait_for_no_copies(&mut self) {
        let slots = "SELECT count(*) FROM pg_replication_slots";
        self.sql.until(slots, "1").await;
    }

    pub(crate) async fn flush_lsn(&mut self) -> Lsn {
        catalog::server_info(&mut self.sql).await.unwrap().flush_lsn
    }
}

/// Starts a server that requires the superuser's password over TCP.
pub(crate) async fn with_password(setup: pgcapture_harness::ServerSetup, password: &str) -> Server {
    let server = setup
        .hba("host all all all scram-sha-256")
        .start()
        .await
        .unwrap();
    let set = format!("ALTER ROLE postgres PASSWORD $${password}$$");
    server.sql(&set).await.unwrap();
    server
}

/// Makes a file in the data directory private to the server's OS user, which may differ from ours.
pub(crate) fn chown_to_server(server: &Server, name: &str) {
    let (file, owner) = (
        server.data().join(name),
        fs::metadata(server.data()).unwrap(),
    );
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    chown(&file, Some(owner.uid()), Some(owner.gid())).unwrap();
}

/// Proxies one connection to `port` and cuts it after the server has sent `bytes` bytes.
pub(crate) async fn cutting_proxy(port: u16, bytes: u64) -> (u16, Task<()>) {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let task = supervise::spawn(TaskKind::Tool, "cutting proxy", async move {
        let (mut client, _) = listener.accept().await.unwrap();
        let server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        let (mut from_server, mut to_server) = server.into_split();
        let (mut from_client, mut to_client) = client.split();
        let mut limited = (&mut from_server).take(bytes);
        tokio::select! {
            result = copy(&mut limited, &mut to_client) => drop(result),
            result = copy(&mut from_client, &mut to_server) => drop(result),
        }
        drop(client.shutdown().await);
    });
    (address.port(), task)
}

//! The PostgreSQL that is measured: an own throw-away server, or one that the user named.
//!
//! Owns what a measurement makes in it: a schema, a publication, slots. The base slot is created
//! before the load and never read; every run reads a fresh copy, so that all runs read the same.

use std::{
    fmt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use pgcapture_actors::postgres::{Config, Connection, PgError, Replication, Secret};
use pgcapture_commands::address;
use pgcapture_engine::{
    codes::{Explanation, source},
    lsn::Lsn,
};
use pgcapture_proto::admin::v1::SourceDefinition;
use pgcapture_world::{NoPrograms, Server};

use super::{
    measure::{Meter, Whose},
    report::Report,
    workload::{PUBLICATION, SCHEMA, Table},
};

/// The slot that is created before the load.
const BASE_SLOT: &str = "pgcapture_bench_base";

/// The copy that one run reads.
pub(super) const RUN_SLOT: &str = "pgcapture_bench_run";

/// SQLSTATE of a slot that somebody still reads.
const OBJECT_IN_USE: &str = "55006";

/// SQLSTATE of a slot that is not there.
const UNDEFINED_OBJECT: &str = "42704";

/// Pause before a slot is tried again whose reader was just cut: there is nothing to await.
const RELEASE_PAUSE: Duration = Duration::from_millis(20);

/// A measurement must not wait for a checkpoint or for a vacuum in the middle of a run.
const SETTINGS: [(&str, &str); 4] = [
    ("max_wal_size", "16GB"),
    ("checkpoint_timeout", "1h"),
    ("autovacuum", "off"),
    ("shared_buffers", "256MB"),
];

/// How a client reaches the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Socket {
    /// Loopback TCP.
    Tcp,
    /// A unix socket.
    Unix,
}

/// Which PostgreSQL.
#[derive(Args, Clone, Debug)]
pub(super) struct DatabaseArgs {
    /// Measure this server instead of an own one; a schema, a publication and slots named
    /// pgcapture_bench are made and dropped in it.
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Directory of initdb, postgres and pg_recvlogical.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
    /// How the own server is reached.
    #[arg(long, value_enum, default_value_t = Socket::Tcp, conflicts_with = "url")]
    socket: Socket,
}

/// There is no throw-away server.
#[derive(Debug)]
pub(super) struct NoServer(pub(super) &'static Explanation);

impl fmt::Display for NoServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no PostgreSQL to measure")
    }
}

/// Starts a throw-away server with more settings.
pub(super) async fn start_server(
    programs: Option<&Path>,
    more: &[(&str, &str)],
) -> anyhow::Result<Server> {
    let mut setup = Server::setup().settings(&SETTINGS).settings(more);
    if let Some(programs) = programs {
        setup = setup.programs(programs);
    }
    setup.start().await.map_err(|error| {
        let is_missing = error.is::<NoPrograms>();
        error.context(NoServer(if is_missing {
            &source::NO_BINARIES
        } else {
            &source::LOCAL_SERVER
        }))
    })
}

/// A server to measure.
#[derive(Debug)]
pub(super) struct Database {
    /// How to connect.
    pub(super) config: Config,
    /// `server_version` as it says it.
    pub(super) version: String,
    /// `tcp` or `unix`, or `url` for a server that the user named.
    socket: &'static str,
    /// The same without a password.
    pub(super) url: String,
    /// The password, for programs beside this one.
    pub(super) password: Option<Secret>,
    /// Where PostgreSQL's own programs are, as far as that is known.
    programs: Option<PathBuf>,
    /// An own one; ends with this value.
    pub(super) server: Option<Server>,
}

impl Database {
    /// Starts an own server with more settings, for a measurement that takes no other.
    pub(super) async fn start(
        programs: Option<&Path>,
        more: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let args = DatabaseArgs {
            url: None,
            pg_bin: programs.map(Path::to_owned),
            socket: Socket::Tcp,
        };
        Self::open(&args, more).await
    }

    /// Starts the own server, with more settings, or connects to the user's.
    pub(super) async fn open(args: &DatabaseArgs, more: &[(&str, &str)]) -> anyhow::Result<Self> {
        let (server, socket, url) = if let Some(url) = &args.url {
            let url = address::complete(url)?;
            (None, "url", url)
        } else {
            let server = start_server(args.pg_bin.as_deref(), more).await?;
            let (socket, url) = match args.socket {
                Socket::Tcp => ("tcp", server.url("postgres")),
                Socket::Unix => ("unix", server.unix_url("postgres")),
            };
            (Some(server), socket, url)
        };
        let unreadable = "the url of --url cannot be read";
        let config = Config::parse(&url).context(unreadable)?;
        let (url, password) = Config::split_password(&url).context(unreadable)?;
        let own = server.as_ref().map(|server| server.programs().to_owned());
        let mut database = Self {
            config,
            version: String::new(),
            socket,
            url,
            password,
            programs: own.or_else(|| args.pg_bin.clone()),
            server,
        };
        database.version = database.value("SHOW server_version").await?;
        Ok(database)
    }

    /// The server, where it is an own one.
    pub(super) fn own(&self) -> anyhow::Result<&Server> {
        self.server.as_ref().context("the server is not ours")
    }

    /// Ends what a report tells of what was run: on which server, and how often.
    pub(super) fn tell(&self, report: Report, runs: u32) -> Report {
        let report = report.what("socket", self.socket);
        let report = report.what("server_version", self.version.as_str());
        report.runs(runs)
    }

    /// Begins to count the processor time of an own server.
    pub(super) fn meter(&self) -> Option<Meter> {
        let process = self.server.as_ref()?.process()?;
        Some(Whose::Servers(vec![process]).meter())
    }

    /// Defines a source of some tables of the schema.
    pub(super) fn source(&self, name: &str, tables: &[&str]) -> SourceDefinition {
        SourceDefinition {
            name: name.to_owned(),
            url: self.url.clone(),
            tables: tables.iter().map(|it| format!("{SCHEMA}.{it}")).collect(),
            ..SourceDefinition::default()
        }
    }

    /// One of PostgreSQL's programs: beside `postgres`, behind a link to it as well, else on the path.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        let given = self.programs.as_deref();
        let linked = given.and_then(|folder| folder.join("postgres").canonicalize().ok());
        let linked = linked.as_deref().and_then(Path::parent);
        let mut places = [given, linked].into_iter().flatten();
        let found = places.find_map(|place| Some(place.join(name)).filter(|file| file.is_file()));
        found.unwrap_or_else(|| name.into())
    }

    /// Opens a session for SQL.
    pub(super) async fn connect(&self) -> Result<Connection, PgError> {
        let config = self.config.clone().with_default_search_path();
        Connection::connect(&config, Replication::Off).await
    }

    /// Runs statements in a session, one after the other.
    pub(super) async fn run(&self, statements: &[String]) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        for statement in statements {
            connection.query(statement).await?;
        }
        Ok(())
    }

    /// The only value of an answer.
    pub(super) async fn value(&self, query: &str) -> anyhow::Result<String> {
        let rows = self.connect().await?.query(query).await?;
        let value = rows.into_iter().flatten().next().flatten();
        value.context("PostgreSQL returned no value")
    }

    /// Makes the table, the publication and the base slot.
    pub(super) async fn prepare(&self, table: Table) -> anyhow::Result<()> {
        self.drop_slot(RUN_SLOT).await?;
        self.drop_slot(BASE_SLOT).await?;
        self.run(&table.setup()).await?;
        self.make_slot(BASE_SLOT).await
    }

    /// Makes a slot at the end of WAL.
    pub(super) async fn make_slot(&self, name: &str) -> anyhow::Result<()> {
        let sql = format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
        self.run(&[sql]).await
    }

    /// Position of the end of WAL.
    pub(super) async fn wal_end(&self) -> anyhow::Result<Lsn> {
        let end = self.value("SELECT pg_current_wal_insert_lsn()").await?;
        Ok(end.parse()?)
    }

    /// Makes the slot that one run reads.
    pub(super) async fn copy_slot(&self) -> anyhow::Result<()> {
        let sql = format!("SELECT pg_copy_logical_replication_slot('{BASE_SLOT}', '{RUN_SLOT}')");
        self.run(&[sql]).await
    }

    /// Drops a slot once nobody reads it, or does nothing when there is none.
    pub(super) async fn drop_slot(&self, name: &str) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        let sql = format!("SELECT pg_drop_replication_slot('{name}')");
        // The walsender of a stream that was just cut needs a moment to notice.
        while let Err(error) = connection.query(&sql).await {
            if error.has_sqlstate(UNDEFINED_OBJECT) {
                return Ok(());
            }
            if !error.has_sqlstate(OBJECT_IN_USE) {
                return Err(error.into());
            }
            tokio::time::sleep(RELEASE_PAUSE).await;
        }
        Ok(())
    }

    /// Drops what was made in a server of the user; an own server is just ended.
    pub(super) async fn clean(self) -> anyhow::Result<()> {
        if self.server.is_some() {
            return Ok(());
        }
        self.drop_slot(RUN_SLOT).await?;
        self.drop_slot(BASE_SLOT).await?;
        let publication = format!("DROP PUBLICATION IF EXISTS {PUBLICATION}");
        let schema = format!("DROP SCHEMA IF EXISTS {SCHEMA} CASCADE");
        self.run(&[publication, schema]).await
    }
}

//! The PostgreSQL server under benchmark: a temporary server or one supplied by the user.
//!
//! Owns the objects that a benchmark creates: a schema, a publication and slots. The base slot is
//! created before the workload and never read. Every run reads a fresh copy of it, so all runs see
//! the same changes.

use std::{
    fmt,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use pgcapture_actors::postgres::{Config, Connection, PgError, Replication, Row, Secret};
use pgcapture_cli::address;
use pgcapture_engine::{
    codes::{ErrorCode, source},
    lsn::Lsn,
};
use pgcapture_harness::{NoPrograms, Server};
use pgcapture_proto::admin::v1::SourceDefinition;

use super::{
    child::Child,
    context::Bench,
    delay::DelaySpec,
    measure::{CpuScope, Meter},
    report::Report,
    workload::{PUBLICATION, SCHEMA, Table},
};

/// The slot created before the workload is written.
const BASE_SLOT: &str = "pgcapture_bench_base";

/// The copy of the base slot that a run reads.
pub(super) const RUN_SLOT: &str = "pgcapture_bench_run";

/// SQLSTATE for a slot that is still active.
const OBJECT_IN_USE: &str = "55006";

/// SQLSTATE for a slot that does not exist.
const UNDEFINED_OBJECT: &str = "42704";

/// Retry delay for a slot whose reader has just disconnected. There is no event to wait for.
const RELEASE_PAUSE: Duration = Duration::from_millis(20);

/// Keeps checkpoints and vacuum from interrupting a run.
const SETTINGS: [(&str, &str); 4] = [
    ("max_wal_size", "16GB"),
    ("checkpoint_timeout", "1h"),
    ("autovacuum", "off"),
    ("shared_buffers", "256MB"),
];

/// The socket type used to connect to the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Socket {
    /// Loopback TCP.
    Tcp,
    /// A Unix domain socket.
    Unix,
}

/// Options that select the PostgreSQL server.
#[derive(Args, Clone, Debug)]
pub(super) struct DatabaseArgs {
    /// Use this server instead of a temporary one; a schema, a publication and slots named
    /// pgcapture_bench are created in it and dropped afterwards.
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// Directory that contains initdb, postgres and pg_recvlogical.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
    /// Socket type for connecting to the temporary server.
    #[arg(long, value_enum, default_value_t = Socket::Tcp, conflicts_with = "url")]
    socket: Socket,
    /// Add this round-trip time to the connections to the temporary server, through a proxy.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=1_000), conflicts_with_all = ["url", "socket"])]
    round_trip_ms: Option<u64>,
}

/// The temporary server could not be started.
#[derive(Debug)]
pub(super) struct NoServer(pub(super) &'static ErrorCode);

impl fmt::Display for NoServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no PostgreSQL server to benchmark")
    }
}

/// Starts a temporary server with the extra settings in `more`.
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

#[derive(Debug)]
pub(super) struct Database {
    pub(super) config: Config,
    /// The server's `server_version` setting.
    pub(super) version: String,
    /// `tcp` or `unix`, or `url` for a user-supplied server.
    socket: &'static str,
    /// The connection URL without the password.
    pub(super) url: String,
    /// The password, for external programs.
    pub(super) password: Option<Secret>,
    /// Directory of the PostgreSQL binaries, if known.
    programs: Option<PathBuf>,
    /// The temporary server, which stops on drop. `None` for a user-supplied server.
    pub(super) server: Option<Server>,
    round_trip_ms: Option<u64>,
    _proxy: Option<Child>,
}

impl Database {
    /// Starts a temporary server with extra settings, for benchmarks that do not accept `--url`.
    pub(super) async fn start(
        programs: Option<&Path>,
        more: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let args = DatabaseArgs {
            url: None,
            pg_bin: programs.map(Path::to_owned),
            socket: Socket::Tcp,
            round_trip_ms: None,
        };
        Self::open(&args, more).await
    }

    /// Starts a temporary server with extra settings, or connects to the user-supplied one.
    pub(super) async fn open(args: &DatabaseArgs, more: &[(&str, &str)]) -> anyhow::Result<Self> {
        let (server, socket, mut url) = if let Some(url) = &args.url {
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
        let mut proxy = None;
        if let Some((server, ms)) = server.as_ref().zip(args.round_trip_ms) {
            let (port, round_trip) = (server.port(), Duration::from_millis(ms));
            let (child, delayed) = DelaySpec { port, round_trip }.start().await?;
            url = url.replace(&format!(":{port}/"), &format!(":{delayed}/"));
            proxy = Some(child);
        }
        let unreadable = "cannot parse --url";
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
            round_trip_ms: args.round_trip_ms,
            _proxy: proxy,
        };
        database.version = database.value("SHOW server_version").await?;
        Ok(database)
    }

    /// Returns the temporary server. Fails for a user-supplied server.
    pub(super) fn temporary_server(&self) -> anyhow::Result<&Server> {
        self.server
            .as_ref()
            .context("the server was not started by this benchmark")
    }

    /// Adds the last parameters to a report: the server and the number of runs.
    pub(super) fn add_to_report(&self, report: Report, runs: u32) -> Report {
        let report = report.param("socket", self.socket);
        let report = report.param("round_trip_ms", self.round_trip_ms);
        let report = report.param("server_version", self.version.as_str());
        report.runs(runs)
    }

    /// Starts measuring the CPU time of a temporary server.
    pub(super) fn meter(&self) -> Option<Meter> {
        let process = self.server.as_ref()?.process()?;
        Some(CpuScope::Servers(vec![process]).meter())
    }

    /// Defines a source for the given tables of the benchmark schema.
    pub(super) fn source(&self, name: &str, tables: &[&str]) -> SourceDefinition {
        SourceDefinition {
            name: name.to_owned(),
            url: self.url.clone(),
            tables: tables.iter().map(|it| format!("{SCHEMA}.{it}")).collect(),
            ..SourceDefinition::default()
        }
    }

    /// Locates a PostgreSQL binary: next to `postgres`, next to its symlink target, or else on
    /// `PATH`.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        let given = self.programs.as_deref();
        let linked = given.and_then(|folder| folder.join("postgres").canonicalize().ok());
        let linked = linked.as_deref().and_then(Path::parent);
        let mut directories = [given, linked].into_iter().flatten();
        let found = directories
            .find_map(|directory| Some(directory.join(name)).filter(|file| file.is_file()));
        found.unwrap_or_else(|| name.into())
    }

    pub(super) async fn connect(&self) -> Result<Connection, PgError> {
        let config = self.config.clone().with_default_search_path();
        Connection::connect(&config, Replication::Off).await
    }

    /// Runs the statements in order in one session.
    pub(super) async fn run(&self, statements: &[String]) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        for statement in statements {
            connection.batch_execute(statement).await?;
        }
        Ok(())
    }

    /// Runs a query that returns a single value of any type, and returns that value as text.
    pub(super) async fn value(&self, query: &str) -> anyhow::Result<String> {
        let rows = self.connect().await?.simple_query(query).await?;
        let value: Option<String> = rows.first().map_or(Ok(None), Row::value)?;
        value.context("PostgreSQL returned no value")
    }

    /// Creates the table, the publication and the base slot.
    pub(super) async fn prepare(&self, table: Table) -> anyhow::Result<()> {
        self.drop_slot(RUN_SLOT).await?;
        self.drop_slot(BASE_SLOT).await?;
        self.run(&table.setup()).await?;
        self.create_slot(BASE_SLOT).await
    }

    /// Prepares the table, and writes `rows` changes and an end marker. Returns the LSN range of the changes.
    pub(super) async fn write_backlog(
        &self,
        table: Table,
        rows: u64,
        transaction_rows: u64,
        bench: &Bench,
    ) -> anyhow::Result<Range<Lsn>> {
        self.prepare(table).await?;
        let begin = self.wal_end().await?;
        let mut connection = self.connect().await?;
        connection
            .batch_execute("SET synchronous_commit = off")
            .await?;
        let statements = table.fill(rows, transaction_rows);
        for (done, statement) in statements.iter().enumerate() {
            if done % 8 == 0 {
                let percent = done * 100 / statements.len();
                bench.step(format!("writing {rows} changes: {percent} %"));
            }
            connection.batch_execute(statement).await?;
        }
        let end = self.wal_end().await?;
        connection.batch_execute(&table.mark(rows)).await?;
        connection.batch_execute("CHECKPOINT").await?;
        Ok(begin..end)
    }

    /// Creates a slot at the current end of WAL.
    pub(super) async fn create_slot(&self, name: &str) -> anyhow::Result<()> {
        let sql = "SELECT pg_create_logical_replication_slot($1::name, 'pgoutput')";
        Ok(self.connect().await?.execute(sql, &[&name]).await?)
    }

    pub(super) async fn wal_end(&self) -> anyhow::Result<Lsn> {
        let sql = "SELECT pg_current_wal_insert_lsn()";
        Ok(self.connect().await?.query_value(sql, &[]).await?)
    }

    /// Copies the base slot for one run.
    pub(super) async fn copy_slot(&self, name: &str) -> anyhow::Result<()> {
        let sql = "SELECT pg_copy_logical_replication_slot($1::name, $2::name)";
        let mut connection = self.connect().await?;
        Ok(connection.execute(sql, &[&BASE_SLOT, &name]).await?)
    }

    /// Drops a slot once it is inactive. Does nothing if it does not exist.
    pub(super) async fn drop_slot(&self, name: &str) -> anyhow::Result<()> {
        let mut connection = self.connect().await?;
        let sql = "SELECT pg_drop_replication_slot($1::name)";
        // A walsender takes a moment to notice that its client has disconnected.
        while let Err(error) = connection.execute(sql, &[&name]).await {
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

    /// Drops the objects created on a user-supplied server. A temporary server is simply stopped.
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

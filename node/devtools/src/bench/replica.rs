//! `bench apply` and `bench copy`: a logical replica on a second temporary server, compared with a
//! native PostgreSQL subscription.
//!
//! `apply` measures changes from the slot through the durable change log into a replica. Each
//! workload is written while no reader runs, and then the readers catch up one after the other. Our
//! timing starts before the agent and the applier connect. The subscription's timing starts when
//! its first row arrives, because the wait for its worker says nothing about its speed.
//!
//! `copy` measures the initial copy, from an empty database to tables with rows and indexes. Two
//! baselines use the same number of concurrent sessions:
//!
//! - `pg_dump -j` to an uncompressed directory, followed by `pg_restore -j`, which cannot read from
//!   a pipe.
//! - A subscription's table synchronization, until its last row has arrived.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use pgcapture_actors::{
    agent::AgentLimits,
    apply::{Applier, ApplyOptions},
    copy::{CopyOptions, STREAMS_MAX, Scope},
    postgres::{Config, apply::position::Position},
};
use pgcapture_engine::apply::initial_copy::{CopyProgress, PIECE_BYTES};
use pgcapture_harness::Session;
use tokio::{
    process::Command,
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    context::{Bench, rounds},
    database::{Database, RUN_SLOT},
    node_side::{NodeSide, STREAM, agent_failure},
    peer,
    report::{Figures, Report},
    workload::PUBLICATION,
};

/// Name of the baseline in the results.
pub(super) const SUBSCRIPTION: &str = "subscription";

const SETTINGS: [(&str, &str); 4] = [
    // Otherwise the start of a subscription worker is delayed.
    ("wal_retrieve_retry_interval", "10ms"),
    // Synchronize as many tables at once as our initial copy has streams.
    ("max_sync_workers_per_subscription", "4"),
    ("max_logical_replication_workers", "8"),
    ("max_worker_processes", "16"),
];

/// Interval for polling whether a replica has caught up. Short enough for accurate timing, yet
/// cheap for the server.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of one round.
const ROUND_MAX: Duration = Duration::from_secs(1_800);

/// The tables of `apply`; `$N` is the number of rows.
const TABLES: &str = "CREATE TABLE account (id int PRIMARY KEY, balance int, filler text); \
     CREATE TABLE history (id bigint PRIMARY KEY, account int, delta int, at timestamptz, note text); \
     CREATE TABLE marker (id serial PRIMARY KEY); \
     INSERT INTO account SELECT i, 0, repeat('f', 80) FROM generate_series(0, $N - 1) i; ANALYZE account";

const ALL: &str =
    "SELECT sum(hashtext(t::text)) FROM account t; SELECT sum(hashtext(t::text)) FROM history t";

/// The workloads: name, changes per transaction, and the SQL of transaction `i`. Running all of
/// them leaves `history` empty.
const LOADS: [(&str, u32, &str); 7] = [
    (
        "insert_1000",
        1_000,
        "INSERT INTO history SELECT i * 1000 + g, g, i, now(), 'a note of some length' FROM generate_series(0, 999) g",
    ),
    (
        "update_1000",
        1_000,
        "UPDATE account SET balance = balance + 1 WHERE id BETWEEN i * 1000 AND i * 1000 + 999",
    ),
    (
        "delete_1000",
        1_000,
        "DELETE FROM history WHERE id BETWEEN i * 1000 AND i * 1000 + 999",
    ),
    (
        "insert_1",
        1,
        "INSERT INTO history VALUES (i, i, i, now(), 'a note of some length')",
    ),
    (
        "update_1",
        1,
        "UPDATE account SET balance = balance + 1 WHERE id = i::bigint * 7919 % $N",
    ),
    (
        "mixed_3",
        3,
        "UPDATE account SET balance = i WHERE id = i::bigint * 7919 % $N; DELETE FROM history WHERE id = i; \
         INSERT INTO history VALUES (i, i, -i, now(), 'another note')",
    ),
    ("delete_1", 1, "DELETE FROM history WHERE id = i"),
];

/// The database that `copy` fills.
const REPLICA: &str = "replica";

/// A table of `copy`; `$T` is its name.
const TABLE: &str = "CREATE TABLE $T (id bigint PRIMARY KEY, account int, total numeric(12, 2), at timestamptz, note text); \
     CREATE INDEX ON $T (account);";

/// Arguments of `bench apply`.
#[derive(Args, Debug)]
pub(super) struct ApplyArgs {
    /// Changes per workload.
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(1_000..=100_000_000))]
    rows: u32,
    #[command(flatten)]
    servers: ServersArgs,
}

/// Arguments of `bench copy`.
#[derive(Args, Debug)]
pub(super) struct CopyArgs {
    /// Total number of rows across all tables.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    rows: u32,
    /// Number of tables that the rows are spread over.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    tables: u32,
    #[command(flatten)]
    servers: ServersArgs,
}

impl CopyArgs {
    /// Repeats a statement for every table.
    fn each(&self, sql: &str) -> String {
        (0..self.tables)
            .map(|number| sql.replace("$T", &format!("t{number}")))
            .collect()
    }
}

/// Options shared by both benchmarks.
#[derive(Args, Debug)]
struct ServersArgs {
    /// Number of rounds, alternating between pgcapture and the baselines.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Directory that contains the PostgreSQL binaries.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
}

/// `bench apply`.
pub(super) async fn apply(args: &ApplyArgs, bench: &Bench) -> anyhow::Result<Report> {
    bench.step("starting PostgreSQL");
    let sized = |sql: &str| sql.replace("$N", &args.rows.to_string());
    let servers = Servers::start(&args.servers, &sized(TABLES)).await?;
    let ours = servers.database("ours").await?;
    let theirs = servers.database("theirs").await?;
    for replica in [&ours, &theirs] {
        replica.sql(&sized(TABLES)).await?;
    }
    let source = servers
        .source
        .temporary_server()?
        .session("postgres")
        .await?;
    servers.source.create_slot(RUN_SLOT).await?;
    let waiting = "enabled = false, copy_data = false";
    servers.subscribe(&theirs, waiting).await?;
    let side = NodeSide::open(bench)?;
    let mut figures = LOADS.map(|_| Figures::with_baseline(SUBSCRIPTION));
    for (_, round) in rounds(args.servers.runs) {
        for ((name, size, sql), figures) in LOADS.iter().zip(&mut figures) {
            bench.step(format!("{round}: {name}"));
            let count = args.rows / size;
            let load =
                format!("DO $$ BEGIN FOR i IN 0..{count} - 1 LOOP {sql}; COMMIT; END LOOP; END $$");
            let has_started = mark(&source).await?;
            source.sql(&sized(&load)).await?;
            let has_all = mark(&source).await?;
            let changes = f64::from(count * size);
            let seconds = servers.apply(&side, &ours, &has_all).await?;
            figures.ours.push(changes / seconds);
            let seconds = let_subscription_apply(&theirs, &has_started, &has_all).await?;
            figures.theirs.push(changes / seconds);
            servers.compare(&ours, ALL).await?;
        }
    }
    side.close().await;
    let report = servers.report("apply", args.rows);
    let mut report = report.runs(args.servers.runs);
    for ((name, ..), figures) in LOADS.iter().zip(&figures) {
        report = report.comparison(name, figures);
    }
    Ok(report)
}

/// Inserts a marker row and returns a query that tests whether a replica has it.
async fn mark(source: &Session) -> anyhow::Result<String> {
    let id = source
        .value("INSERT INTO marker DEFAULT VALUES RETURNING id")
        .await?;
    Ok(format!("SELECT true FROM marker WHERE id = {id}"))
}

/// Lets the subscription catch up and returns the elapsed seconds.
async fn let_subscription_apply(
    replica: &Session,
    has_started: &str,
    has_all: &str,
) -> anyhow::Result<f64> {
    replica.sql("ALTER SUBSCRIPTION native ENABLE").await?;
    until_true(replica, has_started).await?;
    let started = Instant::now();
    until_true(replica, has_all).await?;
    let seconds = started.elapsed().as_secs_f64();
    replica.sql("ALTER SUBSCRIPTION native DISABLE").await?;
    until_true(replica, "SELECT count(pid) = 0 FROM pg_stat_subscription").await?;
    Ok(seconds)
}

/// `bench copy`.
pub(super) async fn copy(args: &CopyArgs, bench: &Bench) -> anyhow::Result<Report> {
    let each = args.rows / args.tables;
    let rows = each * args.tables;
    bench.step(format!("writing {rows} rows"));
    let fill = format!(
        "{TABLE} INSERT INTO $T SELECT i, i % 9973, i / 100.0, now(), md5(i::text) FROM generate_series(1, {each}) i;"
    );
    let servers = Servers::start(&args.servers, &args.each(&fill)).await?;
    let all = args.each("SELECT count(*), sum(id) FROM $T;");
    let rate = |started: Instant| f64::from(rows) / started.elapsed().as_secs_f64();
    let mut restore = Figures::with_baseline("pg_dump, pg_restore");
    let mut table_sync = Figures::with_baseline(SUBSCRIPTION);
    for (_, round) in rounds(args.servers.runs) {
        bench.step(round);
        let (replica, started) = (servers.database(REPLICA).await?, Instant::now());
        Box::pin(servers.copy()).await?;
        restore.ours.push(rate(started));
        servers.compare(&replica, &all).await?;

        let folder = bench.folder()?;
        let (replica, started) = (servers.database(REPLICA).await?, Instant::now());
        servers.restore(&folder.path().join("dump")).await?;
        restore.theirs.push(rate(started));
        servers.compare(&replica, &all).await?;

        let (replica, started) = (servers.database(REPLICA).await?, Instant::now());
        replica.sql(&args.each(TABLE)).await?;
        servers.subscribe(&replica, "copy_data").await?;
        let has_all = "SELECT bool_and(srsubstate NOT IN ('i', 'd')) FROM pg_subscription_rel";
        until_true(&replica, has_all).await?;
        table_sync.theirs.push(rate(started));
        servers.compare(&replica, &all).await?;
        replica.sql("DROP SUBSCRIPTION native").await?;
    }
    table_sync.ours.clone_from(&restore.ours);
    let report = servers.report("copy", rows);
    Ok(report
        .param("tables", args.tables)
        .runs(args.servers.runs)
        .comparison("restore", &restore)
        .comparison("table_sync", &table_sync))
}

/// A source, and a server for its replicas.
#[derive(Debug)]
struct Servers {
    target: Database,
    source: Database,
}

impl Servers {
    /// Starts both servers, then creates `tables` on the source and publishes them.
    async fn start(args: &ServersArgs, tables: &str) -> anyhow::Result<Self> {
        let start = || Database::start(args.pg_bin.as_deref(), &SETTINGS);
        let (source, target) = tokio::try_join!(start(), start())?;
        let publish = format!("{tables}; CREATE PUBLICATION {PUBLICATION} FOR ALL TABLES");
        let vacuum = "VACUUM (FREEZE, ANALYZE)".to_owned();
        source.run(&[publish, vacuum]).await?;
        Ok(Self { target, source })
    }

    fn report(&self, benchmark: &str, rows: u32) -> Report {
        let report = Report::new(benchmark).param("rows", rows);
        report.param("server_version", self.source.version.as_str())
    }

    /// Drops and recreates a database for a replica.
    async fn database(&self, name: &str) -> anyhow::Result<Session> {
        let drop = format!("DROP DATABASE IF EXISTS {name} (FORCE)");
        let create = format!("CREATE DATABASE {name}");
        self.target.run(&[drop, create]).await?;
        self.target.temporary_server()?.session(name).await
    }

    /// Creates the subscription `native`.
    async fn subscribe(&self, replica: &Session, options: &str) -> anyhow::Result<()> {
        let url = &self.source.url;
        let sql = format!(
            "CREATE SUBSCRIPTION native CONNECTION '{url}' PUBLICATION {PUBLICATION} WITH (binary, {options})"
        );
        replica.sql(&sql).await.map(drop)
    }

    /// Applies the slot's backlog with pgcapture and returns the elapsed seconds.
    async fn apply(
        &self,
        side: &NodeSide,
        replica: &Session,
        has_all: &str,
    ) -> anyhow::Result<f64> {
        let is_free = "SELECT NOT bool_or(active) FROM pg_replication_slots";
        until_true(
            &self.source.temporary_server()?.session("postgres").await?,
            is_free,
        )
        .await?;
        let target = Config::parse(&self.target.temporary_server()?.url("ours"))?;
        let mut options = ApplyOptions::new(Arc::clone(&side.log), target, STREAM);
        options.start = Some(Position::default());
        let started = Instant::now();
        let agent = side.capture(self.source.config.clone(), AgentLimits::default());
        let mut applier = Applier::start(options);
        tokio::select! {
            done = until_true(replica, has_all) => done?,
            error = agent_failure(&agent) => return Err(error),
            ended = applier.join() => {
                ended??;
                bail!("the applier has ended");
            }
        }
        let seconds = started.elapsed().as_secs_f64();
        agent.drain().await;
        Ok(seconds)
    }

    /// Runs pgcapture's initial copy.
    async fn copy(&self) -> anyhow::Result<()> {
        let options = CopyOptions {
            source: self.source.config.clone(),
            target: Config::parse(&self.target.temporary_server()?.url(REPLICA))?,
            scope: Scope {
                publication: PUBLICATION.to_owned(),
                ..Scope::default()
            },
            id: STREAM.to_owned(),
            streams_max: STREAMS_MAX,
            log: None,
            piece_bytes: PIECE_BYTES,
        };
        let (progress, _) = watch::channel(CopyProgress::default());
        pgcapture_actors::copy::copy(&options, &progress, async |at| Ok(at)).await?;
        Ok(())
    }

    /// Copies the database with `pg_dump` and `pg_restore`, through `directory`.
    async fn restore(&self, directory: &Path) -> anyhow::Result<()> {
        let command = |program: &str, url: String, options: &[&str]| {
            let mut command = Command::new(self.source.program(program));
            command.args(["-j", &STREAMS_MAX.to_string(), "-d", &url]);
            command.args(options).arg(directory);
            command
        };
        let (source, target) = (
            self.source.url.clone(),
            self.target.temporary_server()?.url(REPLICA),
        );
        let plain = ["-Fd", "-Z0", "--no-sync", "-f"];
        peer::run(command("pg_dump", source, &plain)).await?;
        peer::run(command("pg_restore", target, &["--no-publications"])).await
    }

    /// Fails unless `query` returns the same result on the replica and the source. Otherwise the
    /// measurement is invalid.
    async fn compare(&self, replica: &Session, query: &str) -> anyhow::Result<()> {
        ensure!(
            replica.sql(query).await? == self.source.temporary_server()?.sql(query).await?,
            "a replica differs from its source"
        );
        Ok(())
    }
}

/// Polls until `query` returns true.
async fn until_true(session: &Session, query: &str) -> anyhow::Result<()> {
    let polling = async {
        while session.value(query).await? != "t" {
            sleep(POLL_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    timeout(ROUND_MAX, polling)
        .await
        .context("timed out waiting for a replica to catch up")?
}

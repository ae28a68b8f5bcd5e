//! What replicas are measured on: two throw-away servers, and PostgreSQL's own subscription between them.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use clap::Args;
use pgcapture_world::{Server, Session};
use tokio::time::{sleep, timeout};

use super::{database::start_server, report::Report, workload::PUBLICATION};

/// Name of the peer in the results.
pub(super) const SUBSCRIPTION: &str = "subscription";

const SETTINGS: [(&str, &str); 4] = [
    // Else a worker of a subscription waits for its start.
    ("wal_retrieve_retry_interval", "10ms"),
    // As many tables at once as a copy of ours has streams.
    ("max_sync_workers_per_subscription", "4"),
    ("max_logical_replication_workers", "8"),
    ("max_worker_processes", "16"),
];

/// Between two questions whether a replica has everything: often enough for the clock, and little work for the server.
const ASK_EVERY: Duration = Duration::from_millis(5);
/// One round takes no longer.
const ROUND_MAX: Duration = Duration::from_secs(1_800);

/// What both measurements are told.
#[derive(Args, Debug)]
pub(super) struct ServersArgs {
    /// Rounds of each, in alternation.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(super) runs: u32,
    /// Directory of PostgreSQL's programs.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
}

/// A source, and a server for its replicas.
#[derive(Debug)]
pub(super) struct Servers {
    pub(super) target: Server,
    pub(super) source: Server,
}

impl Servers {
    /// Starts both; the source has these tables and publishes them.
    pub(super) async fn start(args: &ServersArgs, tables: &str) -> anyhow::Result<Self> {
        let start = || start_server(args.pg_bin.as_deref(), &SETTINGS);
        let (source, target) = tokio::try_join!(start(), start())?;
        source
            .sql(&format!(
                "{tables}; CREATE PUBLICATION {PUBLICATION} FOR ALL TABLES"
            ))
            .await?;
        source.sql("VACUUM (FREEZE, ANALYZE)").await?;
        Ok(Self { target, source })
    }

    /// Begins a report.
    pub(super) async fn report(&self, benchmark: &str, rows: u32) -> anyhow::Result<Report> {
        let version = self.source.value("SHOW server_version").await?;
        Ok(Report::new(benchmark)
            .what("rows", rows)
            .what("server_version", version))
    }

    /// Makes an empty database for a replica, anew.
    pub(super) async fn database(&self, name: &str) -> anyhow::Result<Session> {
        self.target
            .sql(&format!("DROP DATABASE IF EXISTS {name} (FORCE)"))
            .await?;
        self.target.sql(&format!("CREATE DATABASE {name}")).await?;
        self.target.session(name).await
    }

    /// Makes the subscription `native`.
    pub(super) async fn subscribe(&self, replica: &Session, options: &str) -> anyhow::Result<()> {
        let url = self.source.url("postgres");
        let sql = format!(
            "CREATE SUBSCRIPTION native CONNECTION '{url}' PUBLICATION {PUBLICATION} WITH (binary, {options})"
        );
        replica.sql(&sql).await.map(drop)
    }

    /// A figure counts only when the replica answers this as the source does.
    pub(super) async fn compare(&self, replica: &Session, query: &str) -> anyhow::Result<()> {
        ensure!(
            replica.sql(query).await? == self.source.sql(query).await?,
            "a replica differs from its source"
        );
        Ok(())
    }
}

/// Waits until a query answers true.
pub(super) async fn until_true(session: &Session, query: &str) -> anyhow::Result<()> {
    let asked = async {
        while session.value(query).await? != "t" {
            sleep(ASK_EVERY).await;
        }
        anyhow::Ok(())
    };
    timeout(ROUND_MAX, asked)
        .await
        .context("a replica does not catch up")?
}

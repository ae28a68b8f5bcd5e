//! `bench copy`: the first copy of a replica, from an empty database to tables with rows and indexes.
//!
//! Beside it, with as many sessions at once: `pg_dump -j` into a directory without compression, then `pg_restore -j`,
//! which reads no pipe; and the table synchronization of a subscription, until its last row is there.

use std::{path::Path, time::Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use pgcapture_actors::{
    copy::{CopyOptions, STREAMS_MAX, Scope, copy},
    postgres::Config,
};
use pgcapture_engine::copy::{CopyProgress, PIECE_BYTES};
use pgcapture_world::Folder;
use tokio::{process::Command, sync::watch};

use super::{
    node_side::STREAM,
    progress::Progress,
    replica::{SUBSCRIPTION, Servers, ServersArgs, until_true},
    report::Report,
    workload::PUBLICATION,
};

/// The database that is filled.
const REPLICA: &str = "replica";

/// `$T` is the name of a table.
const TABLE: &str = "CREATE TABLE $T (id bigint PRIMARY KEY, account int, total numeric(12, 2), at timestamptz, note text); \
     CREATE INDEX ON $T (account);";

/// Arguments of `bench copy`.
#[derive(Args, Debug)]
pub(super) struct CopyArgs {
    /// Rows of all tables together.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u32).range(1_000..))]
    rows: u32,
    /// Tables that share them.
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

pub(super) async fn run(
    args: &CopyArgs,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    let each = args.rows / args.tables;
    let rows = each * args.tables;
    progress.step(format!("writing {rows} rows"));
    let fill = format!(
        "{TABLE} INSERT INTO $T SELECT i, i % 9973, i / 100.0, now(), md5(i::text) FROM generate_series(1, {each}) i;"
    );
    let servers = Servers::start(&args.servers, &args.each(&fill)).await?;
    let all = args.each("SELECT count(*), sum(id) FROM $T;");
    let rate = |began: Instant| f64::from(rows) / began.elapsed().as_secs_f64();
    let (mut ours, mut restored, mut subscribed) = (Vec::new(), Vec::new(), Vec::new());
    for round in 1..=args.servers.runs {
        progress.step(format!("round {round} of {}", args.servers.runs));
        let (replica, began) = (servers.database(REPLICA).await?, Instant::now());
        Box::pin(copy_ours(&servers)).await?;
        ours.push(rate(began));
        servers.compare(&replica, &all).await?;

        let folder = Folder::new(Some(data))?;
        let (replica, began) = (servers.database(REPLICA).await?, Instant::now());
        dump_and_restore(&servers, &folder.path().join("dump")).await?;
        restored.push(rate(began));
        servers.compare(&replica, &all).await?;

        let (replica, began) = (servers.database(REPLICA).await?, Instant::now());
        replica.sql(&args.each(TABLE)).await?;
        servers.subscribe(&replica, "copy_data").await?;
        until_true(
            &replica,
            "SELECT bool_and(srsubstate NOT IN ('i', 'd')) FROM pg_subscription_rel",
        )
        .await?;
        subscribed.push(rate(began));
        servers.compare(&replica, &all).await?;
        replica.sql("DROP SUBSCRIPTION native").await?;
    }
    let report = servers
        .report("copy", rows)
        .await?
        .what("tables", args.tables);
    Ok(report
        .runs(args.servers.runs)
        .comparison("restore", &ours, "pg_dump, pg_restore", &restored)
        .comparison("table_sync", &ours, SUBSCRIPTION, &subscribed))
}

async fn copy_ours(servers: &Servers) -> anyhow::Result<()> {
    let options = CopyOptions {
        source: Config::parse(&servers.source.url("postgres"))?,
        target: Config::parse(&servers.target.url(REPLICA))?,
        scope: Scope {
            publication: PUBLICATION.to_owned(),
            ..Scope::default()
        },
        id: STREAM.to_owned(),
        streams_max: STREAMS_MAX,
        piece_bytes: PIECE_BYTES,
    };
    let (progress, _) = watch::channel(CopyProgress::default());
    copy(&options, &progress, async |at| Ok(at)).await?;
    Ok(())
}

async fn dump_and_restore(servers: &Servers, directory: &Path) -> anyhow::Result<()> {
    for (program, url, options) in [
        (
            "pg_dump",
            servers.source.url("postgres"),
            &["-Fd", "-Z0", "--no-sync", "-f"][..],
        ),
        (
            "pg_restore",
            servers.target.url(REPLICA),
            &["--no-publications"],
        ),
    ] {
        let mut command = Command::new(servers.source.programs().join(program));
        command
            .args(["-j", &STREAMS_MAX.to_string(), "-d", &url])
            .args(options)
            .arg(directory);
        let output = command
            .kill_on_drop(true)
            .output()
            .await
            .with_context(|| format!("run {program}"))?;
        ensure!(
            output.status.success(),
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(())
}

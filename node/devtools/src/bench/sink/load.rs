//! The modes `clickhouse` and `parquet`: loading a backlog or a dump into a table or into files.
//!
//! Our timing starts before the paused source is resumed or the dump is requested. It ends when the
//! sink reports that the last row is durable. The baselines move rows that need no conversion:
//!
//! - ClickHouse inserts as many rows from RowBinary in memory, into a table with the same
//!   definition, in one request to the same endpoint.
//! - `COPY … (FORMAT binary)` sends the table to `/dev/null`.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use pgcapture_harness::{
    Folder,
    targets::{clickhouse::ClickHouse, lake::DuckDb},
};
use tokio::process::Command;

use super::{
    args::{Input, Mode},
    pipeline::{Destination, Pipeline, Setup, TRANSACTION_ROWS, Usage},
};
use crate::bench::{
    context::rounds,
    peer,
    report::{Figures, Report, value_name},
    workload::{PUBLICATION, SCHEMA, Table},
};

/// The ClickHouse database, which each round creates and drops.
const DATABASE: &str = "bench";

/// Compared between the source and the target.
const TOTALS: &str = "count(*), sum(id), sum(balance)";

#[derive(Debug)]
enum Target<'a> {
    ClickHouse(&'a ClickHouse),
    Parquet(Folder),
}

pub(super) async fn run(setup: Setup<'_>) -> anyhow::Result<Report> {
    let Setup { args, bench, .. } = setup;
    let (clickhouse, baseline) = if args.mode == Mode::Clickhouse {
        bench.step("starting ClickHouse");
        (Some(ClickHouse::start().await?), "prepared RowBinary")
    } else {
        (None, "COPY")
    };
    let report = setup.report().param("rows", args.rows());
    let mut report = setup.database.add_to_report(report, args.runs);
    for input in [Input::Backlog, Input::Dump] {
        if args.input.is_some_and(|chosen| chosen != input) {
            continue;
        }
        let (name, mut figures) = (value_name(input), Figures::with_baseline(baseline));
        for (_, title) in rounds(args.runs) {
            bench.result(&format!("{name}, {title}"));
            let target = match &clickhouse {
                Some(server) => Target::ClickHouse(server),
                None => Target::Parquet(bench.folder()?),
            };
            let round = Round {
                setup,
                input,
                target,
            };
            Box::pin(round.run(&mut figures)).await?;
            let peer_rate = round.baseline().await?;
            bench.result(&format!("{baseline:10} {peer_rate:8.0} rows/s"));
            figures.theirs.push(peer_rate);
        }
        report = report.comparison(&name, &figures);
    }
    Ok(report)
}

#[derive(Debug)]
struct Round<'a> {
    setup: Setup<'a>,
    input: Input,
    target: Target<'a>,
}

impl Round<'_> {
    /// Returns the number of rows that the sink writes, and the number of distinct keys among them.
    fn counts(&self) -> (u64, u64) {
        match self.input {
            Input::Backlog => (self.setup.backlog_changes(), self.setup.backlog_keys()),
            Input::Dump => (self.setup.args.rows(), self.setup.args.rows()),
        }
    }

    fn destination(&self) -> anyhow::Result<Destination> {
        Ok(match &self.target {
            Target::ClickHouse(server) => Destination {
                url: server.url(DATABASE),
                allowed: format!("clickhouse://{}", server.address()),
                password_file: Some(server.password_file()),
                ..Destination::default()
            },
            Target::Parquet(folder) => {
                let url = format!("file://{}/lake", folder.path().canonicalize()?.display());
                Destination {
                    allowed: url.clone(),
                    url,
                    ..Destination::default()
                }
            }
        })
    }

    /// Starts a node with a sink, and prepares the backlog or table that the sink has yet to write.
    async fn prepare(&self) -> anyhow::Result<Pipeline<'_>> {
        let (setup, to) = (self.setup, self.destination()?);
        let (database, rows) = (setup.database, setup.args.rows());
        setup.bench.step(format!("writing {rows} rows"));
        database.prepare(Table::Narrow).await?;
        if self.input == Input::Dump {
            let statements = [
                "SET synchronous_commit = off".to_owned(),
                format!("CALL {SCHEMA}.load(0, {rows}, {TRANSACTION_ROWS}, false)"),
                "CHECKPOINT".to_owned(),
            ];
            database.run(&statements).await?;
            self.vacuum().await?;
            let pipeline = Pipeline::start(setup, Some(&to)).await?;
            pipeline.add_dump_source().await?;
            return Ok(pipeline);
        }
        let marker = [
            format!("CREATE TABLE {SCHEMA}.marker (id int PRIMARY KEY)"),
            format!("ALTER PUBLICATION {PUBLICATION} ADD TABLE {SCHEMA}.marker"),
        ];
        database.run(&marker).await?;
        let pipeline = Pipeline::start(setup, Some(&to)).await?;
        pipeline.pause_source().await?;
        setup.write_backlog().await?;
        // A TRUNCATE ends the last batch, which would otherwise wait for `flush_interval`.
        database.run(&[format!("TRUNCATE {SCHEMA}.marker")]).await?;
        Ok(pipeline)
    }

    /// Vacuums the table, so that the first timed reader does not pay for setting hint bits.
    async fn vacuum(&self) -> anyhow::Result<()> {
        let vacuum = format!("VACUUM (ANALYZE) {SCHEMA}.t");
        let statements = [vacuum, "CHECKPOINT".to_owned()];
        self.setup.database.run(&statements).await
    }

    async fn run(&self, figures: &mut Figures) -> anyhow::Result<()> {
        let (pipeline, (rows, _)) = (self.prepare().await?, self.counts());
        self.setup.bench.step("pgcapture");
        let server = self.setup.database.meter();
        let work = async {
            match self.input {
                Input::Backlog => pipeline.resume_source().await?,
                Input::Dump => pipeline.start_dump().await?,
            }
            pipeline.until(|sink| sink.rows >= rows).await
        };
        let usage = Usage::of(pipeline.process()?, work).await?;
        if let Some(server) = server {
            let server = server.read().per_million(rows);
            figures.record("server_cpu_seconds_per_million", server);
        }
        pipeline.until(|sink| sink.stale.is_empty()).await?;
        pipeline.stop().await?;
        self.verify().await?;
        figures.ours.push(usage.cost.rate(rows));
        figures.record("cpu_seconds_per_million", usage.cost.per_million(rows));
        figures.record("rss_peak_mib", usage.rss_peak_mib);
        self.setup.bench.result(&usage.describe("pgcapture", rows));
        Ok(())
    }

    /// Fails unless the target's current rows have the same totals as the source's.
    async fn verify(&self) -> anyhow::Result<()> {
        self.setup.bench.step("checking the target");
        let source = self.setup.database.temporary_server()?;
        let expected = source
            .sql(&format!("SELECT {TOTALS} FROM {SCHEMA}.t"))
            .await?;
        let found = match &self.target {
            Target::ClickHouse(server) => {
                let query = format!("SELECT {TOTALS} FROM {DATABASE}.{SCHEMA}__t");
                server.query(&query).await?
            }
            Target::Parquet(folder) => {
                let files = folder.path().join(format!("lake/{SCHEMA}/t/*.parquet"));
                let files = files.display().to_string().replace('\'', "''");
                let query = format!(
                    "SELECT {TOTALS} FROM (SELECT id, arg_max(balance, _pgc_version) AS balance \
                     FROM read_parquet('{files}') WHERE _pgc_op <> 'resync' GROUP BY id)"
                );
                DuckDb::start()?.query(&query).await?
            }
        };
        ensure!(
            found == expected,
            "the target has {found:?} instead of {expected:?} as {TOTALS}"
        );
        Ok(())
    }

    /// Runs the baseline, and returns its rows per second.
    async fn baseline(&self) -> anyhow::Result<f64> {
        self.setup.bench.step("running the baseline");
        match &self.target {
            Target::ClickHouse(server) => self.insert_prepared(server).await,
            Target::Parquet(_) => self.copy().await,
        }
    }

    async fn copy(&self) -> anyhow::Result<f64> {
        let (database, (_, keys)) = (self.setup.database, self.counts());
        self.vacuum().await?;
        let copy = format!("COPY (SELECT * FROM {SCHEMA}.t) TO STDOUT (FORMAT binary)");
        let mut command = Command::new(database.program("psql"));
        command.args(["-X", "-q", "-d", &database.url, "-c", &copy]);
        let started = Instant::now();
        peer::run(command).await?;
        Ok(keys as f64 / started.elapsed().as_secs_f64())
    }

    async fn insert_prepared(&self, server: &ClickHouse) -> anyhow::Result<f64> {
        let (rows, keys) = self.counts();
        let largest = format!(
            "SELECT name FROM system.tables WHERE database = '{DATABASE}' \
             AND startsWith(name, '_pgcapture_t') ORDER BY total_rows DESC LIMIT 1"
        );
        let storage = server.query(&largest).await?.into_iter().flatten().next();
        let storage = storage.flatten().context("the sink has created no table")?;
        // ClickHouse keeps one version per key, so export the updated rows twice to get `rows` rows in total.
        let mut prepared = Vec::new();
        for count in [keys, rows - keys] {
            let export =
                format!("SELECT * FROM {DATABASE}.{storage} FINAL LIMIT {count} FORMAT RowBinary");
            let path = "/?default_format=RowBinary";
            prepared.append(&mut server.post(path, export.as_bytes()).await?);
        }
        let table = format!("{DATABASE}.prepared");
        server
            .query(&format!("CREATE TABLE {table} AS {DATABASE}.{storage}"))
            .await?;
        // Drop the sink's table, because its background merges would slow the baseline.
        server
            .query(&format!("DROP TABLE {DATABASE}.{storage} SYNC"))
            .await?;
        let started = Instant::now();
        let insert = format!("INSERT INTO {table} FORMAT RowBinary");
        server.insert(&insert, &prepared).await?;
        let rate = rows as f64 / started.elapsed().as_secs_f64();
        let found = server
            .query(&format!("SELECT count() FROM {table} FINAL"))
            .await?;
        ensure!(
            found == [[Some(keys.to_string())]],
            "the baseline has inserted {found:?} keys instead of {keys}"
        );
        server
            .query(&format!("DROP DATABASE {DATABASE} SYNC"))
            .await?;
        Ok(rate)
    }
}

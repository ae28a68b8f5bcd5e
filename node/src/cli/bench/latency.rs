//! `bench latency`: from the insertion of a row to its arrival at a consumer.
//!
//! Writers and consumer are processes of their own. A row carries the server's clock as it is read
//! while the row is inserted, just before its commit; the consumer reads the same machine's clock.
//! So the commit itself is part of every figure.

use std::path::Path;

use anyhow::Context as _;
use clap::Args;
use pgcapture_actors::{
    agent::{AgentLimits, AgentState},
    postgres::Secret,
};
use pgcapture_engine::reader_choice::ReaderWish;

use super::{
    child::Child,
    consumer::{self, ClientKind, Done, Wants},
    database::{Database, DatabaseArgs, RUN_SLOT, measured},
    keeper::{Keeper, LogPlaceArgs},
    measure::{Spread, own_cpu, resident_mib},
    node_side::{NodeSide, STREAM, trouble},
    progress::Progress,
    report::Report,
    workload::Table,
    writer::{self, Written},
};

/// Seconds at the begin that are not measured: connections, caches, first segments.
const WARM_UP_SECONDS: u64 = 2;

/// Arguments of `bench latency`.
#[derive(Args, Debug)]
pub(super) struct LatencyArgs {
    /// One-row transactions a second.
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Seconds that are measured, after 2 seconds that are not.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Rounds; the result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Who decodes: slot, log (the write-ahead log itself) or auto.
    #[arg(long, default_value_t = ReaderWish::Slot)]
    reader: ReaderWish,
    #[command(flatten)]
    log: LogPlaceArgs,
    #[command(flatten)]
    database: DatabaseArgs,
}

/// A writer at a pace, and a consumer of what it writes.
#[derive(Debug)]
pub(super) struct Paced<'a> {
    /// Of the server, without a password.
    pub(super) url: &'a str,
    /// The password.
    pub(super) password: Option<&'a Secret>,
    /// Of the node.
    pub(super) address: &'a str,
    /// What the consumer subscribes to.
    pub(super) uri: &'a str,
    /// Which changes it wants.
    pub(super) wants: Wants,
    /// One-row transactions a second.
    pub(super) rate: u32,
    /// Seconds that are measured.
    pub(super) seconds: u64,
}

/// What the consumer saw.
#[derive(Clone, Copy, Debug)]
pub(super) struct Latency {
    /// p50, p99 and the largest, in milliseconds.
    pub(super) ms: [f64; 3],
    /// Transactions.
    count: u64,
    /// Transactions a second as they were written.
    written_rate: f64,
}

impl Paced<'_> {
    /// Lets both work.
    pub(super) async fn run(self) -> anyhow::Result<Latency> {
        let count = u64::from(self.rate) * (self.seconds + WARM_UP_SECONDS);
        let mut consumer = consumer::start(&consumer::Order {
            address: self.address.to_owned(),
            uri: self.uri.to_owned(),
            changes: count,
            batch: 0,
            client: ClientKind::Generated,
            latency_from: Some(u64::from(self.rate) * WARM_UP_SECONDS),
            wants: self.wants,
        })
        .await?;
        let order = writer::Order {
            url: self.url.to_owned(),
            password: self.password.map(|secret| secret.expose().to_owned()),
            rate: self.rate,
            count,
        };
        let mut writer = Child::start(writer::KIND, &order).await?;
        let written: Written = writer.answer().await?;
        let done: Done = consumer.answer().await?;
        writer.end().await?;
        consumer.end().await?;
        Ok(Latency {
            ms: done.latency.context("the consumer measured nothing")?,
            count,
            written_rate: count as f64 / written.seconds,
        })
    }
}

pub(super) async fn run(
    args: &LatencyArgs,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    let measure = async |database: &_| measure(args, database, data, progress).await;
    measured(&args.database, progress, measure).await
}

async fn measure(
    args: &LatencyArgs,
    database: &Database,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    let keeper = Keeper::start(&args.log, progress).await?;
    let mut rounds = Vec::new();
    for number in 1..=args.runs {
        progress.step(format!("round {number} of {}", args.runs));
        let round = round(args, database, keeper.open(data).await?).await?;
        let ([p50, p99, max], rate) = (round.0.ms, round.0.written_rate);
        progress.result(&format!(
            "{rate:.0} transactions/s: p50 {p50:.2} ms, p99 {p99:.2} ms, max {max:.2} ms"
        ));
        rounds.push(round);
    }
    let median = |of: fn(&(Latency, f64)) -> f64| Spread::median(rounds.iter().map(of));
    Ok(Report::new("latency")
        .what("log", keeper.as_str())
        .what("reader", args.reader.as_str())
        .what("table", Table::Narrow.as_str())
        .what("transaction_rows", 1)
        .what("written_rate", median(|round| round.0.written_rate))
        .what("seconds", args.seconds)
        .what("socket", database.socket)
        .what("server_version", database.version.as_str())
        .runs(args.runs)
        .figure("cpu_seconds_per_million", median(|round| round.1))
        .figure("p50_ms", median(|round| round.0.ms[0]))
        .figure("p99_ms", median(|round| round.0.ms[1]))
        .figure("max_ms", median(|round| round.0.ms[2]))
        .figure("rss_mib", resident_mib()))
}

/// Returns as well what a million changes cost this process.
async fn round(
    args: &LatencyArgs,
    database: &Database,
    node: NodeSide,
) -> anyhow::Result<(Latency, f64)> {
    database.prepare(Table::Narrow).await?;
    database.copy_slot().await?;
    let served = node.serve().await?;
    let agent = node.capture(
        database.config.clone(),
        AgentLimits {
            reader: args.reader,
            ..AgentLimits::default()
        },
    );
    let followed = async {
        let mut status = agent.status();
        let following = status.wait_for(|status| status.state == AgentState::Following);
        following.await.map(drop).context("the agent ended")?;
        let paced = Paced {
            url: &database.url,
            password: database.password.as_ref(),
            address: &served.address,
            uri: STREAM,
            wants: Wants::Log,
            rate: args.rate,
            seconds: args.seconds,
        };
        let cpu = own_cpu();
        let latency = paced.run().await?;
        let cpu = own_cpu().saturating_sub(cpu).as_secs_f64();
        anyhow::Ok((latency, cpu / (latency.count as f64 / 1e6)))
    };
    let found = tokio::select! {
        found = followed => found?,
        trouble = trouble(&agent) => return Err(trouble),
    };
    agent.drain().await;
    served.stop().await?;
    node.close().await;
    database.drop_slot(RUN_SLOT).await?;
    Ok(found)
}

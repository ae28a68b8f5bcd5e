//! `bench latency`: time from inserting a row until a consumer receives it.
//!
//! The writer and the consumer are separate processes. Each row carries the server's clock at
//! insert time, just before the commit, and the consumer reads the same machine's clock. Every
//! result therefore includes the commit.

use anyhow::Context as _;
use clap::Args;
use pgcapture_actors::agent::AgentState;
use pgcapture_engine::slot::reader_choice::ReaderWish;

use super::{
    consumer::{Done, Order},
    context::{Bench, rounds},
    database::{Database, DatabaseArgs, RUN_SLOT},
    measure::{Spread, Whose, resident_mib},
    node_side::{Keeper, LogPlaceArgs, STREAM, limits, trouble},
    report::{Figures, Report, word},
    workload::Table,
    writer,
};

/// Unmeasured seconds at the start, to warm up connections, caches and the first segments.
const WARM_UP_SECONDS: u64 = 2;

/// Arguments of `bench latency`.
#[derive(Args, Debug)]
pub(super) struct LatencyArgs {
    /// Single-row transactions per second.
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    rate: u32,
    /// Seconds to measure after a 2-second warm-up.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of rounds, of which the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Where changes are decoded: slot, log (the WAL reader) or auto.
    #[arg(long, default_value_t = ReaderWish::Slot)]
    reader: ReaderWish,
    #[command(flatten)]
    log: LogPlaceArgs,
    #[command(flatten)]
    database: DatabaseArgs,
}

/// The latency observed by the consumer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Latency {
    /// p50, p99 and maximum, in milliseconds.
    pub(super) ms: [f64; 3],
    /// Number of transactions.
    count: u64,
    /// The achieved rate, in transactions per second.
    written_rate: f64,
}

/// Writes single-row transactions at `rate` per second, and measures their latency for `seconds` at
/// the consumer that `order` describes.
pub(super) async fn paced(
    database: &Database,
    mut order: Order,
    rate: u32,
    seconds: u64,
) -> anyhow::Result<Latency> {
    let count = u64::from(rate) * (seconds + WARM_UP_SECONDS);
    order.changes = count;
    order.latency_from = Some(u64::from(rate) * WARM_UP_SECONDS);
    let mut consumer = order.start().await?;
    let mut writer = writer::start(database, rate, count).await?;
    let written_seconds: f64 = writer.answer().await?;
    let done: Done = consumer.answer().await?;
    writer.end().await?;
    consumer.end().await?;
    Ok(Latency {
        ms: done.latency.context("the consumer recorded no latencies")?,
        count,
        written_rate: count as f64 / written_seconds,
    })
}

impl Latency {
    pub(super) fn note(&self, figures: &mut Figures) {
        for (name, ms) in ["p50_ms", "p99_ms", "max_ms"].into_iter().zip(self.ms) {
            figures.note(name, ms);
        }
    }
}

pub(super) async fn run(args: &LatencyArgs, bench: &Bench) -> anyhow::Result<Report> {
    bench.step("starting PostgreSQL");
    let database = Database::open(&args.database, &[]).await?;
    let measured = measure(args, &database, bench).await;
    database.clean().await?;
    measured
}

async fn measure(args: &LatencyArgs, database: &Database, bench: &Bench) -> anyhow::Result<Report> {
    let keeper = Keeper::start(&args.log, bench).await?;
    let (mut figures, mut written_rates) = (Figures::default(), Vec::new());
    for (_, round) in rounds(args.runs) {
        bench.step(round);
        let node = keeper.open(bench).await?;
        database.prepare(Table::Narrow).await?;
        database.copy_slot().await?;
        let served = node.serve().await?;
        let agent = node.capture(database.config.clone(), limits(args.reader));
        let followed = async {
            let mut status = agent.status();
            let following = status.wait_for(|status| status.state == AgentState::Following);
            following.await.map(drop).context("the agent ended")?;
            let (order, meter) = (Order::new(served.address(), STREAM, 0), Whose::Own.meter());
            let latency = paced(database, order, args.rate, args.seconds).await?;
            anyhow::Ok((latency, meter.read()))
        };
        let (latency, cost) = tokio::select! {
            found = followed => found?,
            trouble = trouble(&agent) => return Err(trouble),
        };
        agent.drain().await;
        served.stop().await?;
        node.close().await;
        database.drop_slot(RUN_SLOT).await?;
        let ([p50, p99, max], rate) = (latency.ms, latency.written_rate);
        bench.result(&format!(
            "{rate:.0} transactions/s: p50 {p50:.2} ms, p99 {p99:.2} ms, max {max:.2} ms"
        ));
        written_rates.push(rate);
        latency.note(&mut figures);
        figures.note("cpu_seconds_per_million", cost.per_million(latency.count));
    }
    figures.note("rss_mib", resident_mib());
    let written_rate = Spread::of(written_rates).map(|all| all.median);
    let report = Report::new("latency")
        .what("log", keeper.as_str())
        .what("reader", args.reader.as_str())
        .what("table", word(Table::Narrow))
        .what("transaction_rows", 1)
        .what("written_rate", written_rate)
        .what("seconds", args.seconds);
    Ok(database.tell(report, args.runs).figures(&figures))
}

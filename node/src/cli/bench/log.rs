//! `bench log`: from a full log to consumers in another process. No PostgreSQL is needed.

mod program;

use std::path::Path;

use clap::{Args, ValueEnum};
use pgcapture_actors::log::ChangeLog;
use pgcapture_engine::{
    batch::{BatchBuilder, EntryKind},
    checkpoint::{Checkpoint, Epoch},
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{Change, Field, Message, field, message};
use pgcapture_settings::process::raise_open_files;
use prost::Message as _;

use super::{
    consumer::{ClientKind, Crowd, Done, Order, Wants},
    keeper::{Keeper, LogPlaceArgs},
    measure::{Spread, own_cpu, resident_mib, with_memory},
    node_side::{STREAM, Served},
    progress::Progress,
    report::Report,
};

/// Changes of a transaction in the log.
pub(super) const TRANSACTION_CHANGES: u64 = 1_000;

/// WAL between two transactions.
const TRANSACTION_WAL_BYTES: u64 = 256 << 10;

/// Changes in a message of batched delivery.
const BATCH_SIZE: u32 = 1_000;

/// Consumers of a kind at most: each has a connection, and leaves a subscription every round.
const CONSUMERS_MAX: i64 = 2_000;

/// What the rate beside slow consumers is compared with.
const PEER: &str = "the same without slow ones";

/// How the consumer gets its changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Delivery {
    /// A message a change, acknowledged one by one, as old clients do.
    Single,
    /// Many changes in a message, acknowledged together.
    Batch,
}

impl Delivery {
    /// Returns the word of the command line.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::Batch => "batch",
        }
    }

    /// Changes in a message; 0 for one by one.
    pub(super) const fn batch(self) -> u32 {
        match self {
            Self::Single => 0,
            Self::Batch => BATCH_SIZE,
        }
    }
}

/// Arguments of `bench log` and `bench remote`.
#[derive(Args, Debug)]
pub(super) struct LogArgs {
    /// How the consumer gets its changes.
    #[arg(long, value_enum, default_value_t = Delivery::Single)]
    delivery: Delivery,
    /// What the consumer is made of.
    #[arg(long, value_enum, default_value_t = ClientKind::Generated)]
    client: ClientKind,
    /// Consumers at once, each of which reads all changes; the rate is their sum.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=CONSUMERS_MAX))]
    consumers: u32,
    /// Consumers beside them that take 10 ms for a change.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=CONSUMERS_MAX))]
    pub(super) slow: u32,
    /// A program to measure, such as "python3 consumer.py": it is given ADDRESS STREAM/NAME and prints a line a change.
    #[arg(long, value_name = "PROGRAM", conflicts_with_all = ["delivery", "client", "consumers"])]
    consumer: Option<String>,
    /// Changes of a run.
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) rows: u64,
    /// Rounds; the result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
}

/// What it took to read the log, round by round.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Changes a second.
    pub(super) rates: Vec<f64>,
    /// Processor seconds of this process for a million.
    costs: Vec<f64>,
    /// The same of the consumers.
    consumer_costs: Vec<f64>,
    /// The most memory that this process had.
    peak_mib: f64,
}

impl Reads {
    /// Lets the consumers read everything, beside so many slow ones.
    pub(super) async fn add(
        &mut self,
        served: &Served,
        args: &LogArgs,
        slow: u32,
        data: &Path,
    ) -> anyhow::Result<()> {
        raise_open_files();
        let order = |number| Order {
            address: served.address.clone(),
            // A subscription of its own, which starts at the begin.
            uri: format!("{STREAM}/{}-{slow}-{number}", self.rates.len()),
            changes: args.rows,
            batch: args.delivery.batch(),
            client: args.client,
            latency_from: None,
            wants: Wants::Log,
        };
        let mut children = Vec::new();
        if slow > 0 {
            let orders = (args.consumers..args.consumers + slow).map(order);
            children.push(Crowd::Slow(orders.collect()).start().await?);
        }
        let read = async {
            if let Some(line) = &args.consumer {
                return program::run(line, &order(0), data).await;
            }
            let crowd = Crowd::Fast((0..args.consumers).map(order).collect());
            let mut child = crowd.start().await?;
            let done: Done = child.answer().await?;
            children.push(child);
            Ok(done)
        };
        let cpu = own_cpu();
        let (done, peak_mib) = with_memory(resident_mib, Box::pin(read)).await?;
        let cpu = own_cpu().saturating_sub(cpu).as_secs_f64();
        for child in children {
            child.end().await?;
        }
        let changes = args.rows as f64 * f64::from(args.consumers);
        self.rates.push(changes / done.seconds);
        self.costs.push(cpu / (changes / 1e6));
        self.consumer_costs.push(done.cpu_seconds / (changes / 1e6));
        self.peak_mib = self.peak_mib.max(peak_mib);
        Ok(())
    }

    /// The rate of the last round.
    pub(super) fn last_rate(&self) -> f64 {
        self.rates.last().copied().unwrap_or_default()
    }

    /// The cost of a million changes.
    pub(super) fn cost(&self) -> Option<f64> {
        Spread::median(self.costs.iter().copied())
    }
}

/// What both measurements tell of what they run.
pub(super) fn report(benchmark: &str, args: &LogArgs) -> Report {
    let is_ours = args.consumer.is_none();
    Report::new(benchmark)
        .what("delivery", is_ours.then_some(args.delivery.as_str()))
        .what(
            "client",
            args.consumer.as_deref().unwrap_or(args.client.as_str()),
        )
        .what("consumers", args.consumers)
        .what("slow_consumers", args.slow)
        .what("rows", args.rows)
        .what("transaction_rows", TRANSACTION_CHANGES)
        .runs(args.runs)
}

pub(super) async fn run(
    args: &LogArgs,
    place: &LogPlaceArgs,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    let keeper = Keeper::start(place, progress).await?;
    progress.step(format!("writing {} changes", args.rows));
    let node = keeper.open(data).await?;
    fill(node.log.as_ref(), args.rows).await?;
    let served = node.serve().await?;
    let before = resident_mib();
    let (mut reads, mut alone) = (Reads::default(), Reads::default());
    for round in 1..=args.runs {
        progress.step(format!("round {round} of {}", args.runs));
        if args.slow > 0 {
            alone.add(&served, args, 0, data).await?;
        }
        reads.add(&served, args, args.slow, data).await?;
        progress.result(&format!(
            "{:.0} changes/s, {:.2} s of CPU per 1 M, the consumer's {:.2}",
            reads.last_rate(),
            reads.costs.last().copied().unwrap_or_default(),
            reads.consumer_costs.last().copied().unwrap_or_default()
        ));
    }
    served.stop().await?;
    node.close().await;
    Ok(report("log", args)
        .what("log", keeper.as_str())
        .rates_beside(&reads.rates, PEER, &alone.rates)
        .figure("cpu_seconds_per_million", reads.cost())
        .figure(
            "consumer_cpu_seconds_per_million",
            Spread::median(reads.consumer_costs),
        )
        .figure("rss_before_mib", before)
        .figure("rss_peak_mib", reads.peak_mib)
        .figure("rss_mib", resident_mib()))
}

/// Writes inserts of six columns, some 150 bytes.
pub(super) async fn fill(log: &dyn ChangeLog, count: u64) -> anyhow::Result<()> {
    let mut writer = log.open_writer(Epoch(1)).await?;
    let field = |name: &str, oid, value: &[u8]| Field {
        name: name.to_owned(),
        oid,
        value: Some(field::Value::Binary(value.to_vec().into())),
        ..Field::default()
    };
    let mut builder = BatchBuilder::default();
    for index in 0..count {
        let number = index.to_be_bytes();
        let change = Change {
            schema: "public".to_owned(),
            table: "t".to_owned(),
            new: vec![
                field("id", 20, &number),
                field("branch", 23, &[0, 0, 0, 1]),
                field("balance", 23, &[0, 0, 0, 7]),
                field("changed_at", 1184, &number),
                field("filler", 25, &[b'x'; 80]),
                field("label", 1043, b"v1234567"),
            ],
            ..Change::default()
        };
        let payload = Message {
            r#type: Some(message::Type::Change(change)),
        };
        let lsn = Lsn((1 + index / TRANSACTION_CHANGES) * TRANSACTION_WAL_BYTES);
        let seq = u32::try_from(index % TRANSACTION_CHANGES)? + 1;
        let checkpoint = Checkpoint::new(lsn, seq);
        builder.push(checkpoint, EntryKind::Change, &payload.encode_to_vec());
        if builder.is_full() || index + 1 == count {
            writer.append(builder.finish(lsn, PgTime(1))).await?;
        }
    }
    writer.flush().await?;
    Ok(())
}

//! `bench log`: from a full log to one consumer in another process. No PostgreSQL is needed.

use std::path::Path;

use clap::{Args, ValueEnum};
use pgcapture_actors::log::ChangeLog;
use pgcapture_engine::{
    batch::{BatchBuilder, EntryKind},
    checkpoint::{Checkpoint, Epoch},
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{Change, Field, Message, field, message};
use prost::Message as _;

use super::{
    consumer::{self, ClientKind, Done, Wants},
    keeper::{Keeper, LogPlaceArgs},
    measure::{Spread, own_cpu, resident_mib},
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
}

impl Reads {
    /// Lets one consumer read everything; returns what it says.
    pub(super) async fn add(&mut self, served: &Served, args: &LogArgs) -> anyhow::Result<Done> {
        let order = consumer::Order {
            address: served.address.clone(),
            // A subscription of its own, which starts at the begin.
            uri: format!("{STREAM}/{}", self.rates.len()),
            changes: args.rows,
            batch: args.delivery.batch(),
            client: args.client,
            latency_from: None,
            wants: Wants::Log,
        };
        let cpu = own_cpu();
        let mut child = consumer::start(&order).await?;
        let done: Done = child.answer().await?;
        let cpu = own_cpu().saturating_sub(cpu).as_secs_f64();
        child.end().await?;
        self.rates.push(args.rows as f64 / done.seconds);
        self.costs.push(cpu / (args.rows as f64 / 1e6));
        Ok(done)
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
    Report::new(benchmark)
        .what("delivery", args.delivery.as_str())
        .what("client", args.client.as_str())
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
    let mut reads = Reads::default();
    for round in 1..=args.runs {
        progress.step(format!("round {round} of {}", args.runs));
        let done = reads.add(&served, args).await?;
        progress.result(&format!(
            "{:.0} changes/s, {:.2} s of CPU per 1 M, the consumer's {:.2}",
            reads.last_rate(),
            reads.costs.last().copied().unwrap_or_default(),
            done.cpu_seconds / (args.rows as f64 / 1e6)
        ));
    }
    served.stop().await?;
    node.close().await;
    Ok(report("log", args)
        .what("log", keeper.as_str())
        .rates(&reads.rates)
        .figure("cpu_seconds_per_million", reads.cost())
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

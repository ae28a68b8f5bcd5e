//! `bench capture`: from the slot to the durable log, or to a consumer in another process.
//!
//! Every round reads the same WAL twice, first by `pg_recvlogical`, then by us, each from a fresh
//! copy of one slot. Our clock starts with the agent and stops when the row that marks the end is
//! durable in the log, or acknowledged by the consumer.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use pgcapture_actors::{agent::AgentLimits, log::ChangeLog};
use pgcapture_engine::{lsn::Lsn, reader_choice::ReaderWish};

use super::{
    consumer::{self, ClientKind, Done, Wants},
    database::{Database, DatabaseArgs, RUN_SLOT, measured},
    keeper::{Keeper, LogPlaceArgs},
    measure::{Spread, own_cpu, resident_mib, server_cpu},
    node_side::{NodeSide, STREAM, trouble},
    peer::{self, Cost},
    progress::Progress,
    report::Report,
    sustained::{self, Plan, SustainedArgs},
    workload::Table,
};

/// Between two questions whether the slot was moved: PostgreSQL tells nobody.
const MOVE_LOOK: Duration = Duration::from_millis(200);

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Slot to durable log, by walsender.
    Follow,
    /// Slot to durable log with 1 GiB of WAL behind, by COPY.
    CatchUp,
    /// Slot to a consumer in another process that acknowledges every message.
    EndToEnd,
    /// The highest rate of inserts at which the durable log lags less than a second, beside other readers.
    Sustained,
}

impl Mode {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Follow => "follow",
            Self::CatchUp => "catch-up",
            Self::EndToEnd => "end-to-end",
            Self::Sustained => "sustained",
        }
    }

    fn limits(self, reader: ReaderWish) -> AgentLimits {
        let limits = AgentLimits {
            reader,
            ..AgentLimits::default()
        };
        match self {
            Self::CatchUp | Self::Sustained => limits,
            Self::Follow | Self::EndToEnd => AgentLimits {
                catch_up_above: u64::MAX,
                ..limits
            },
        }
    }
}

/// Arguments of `bench capture`.
#[derive(Args, Debug)]
pub(super) struct CaptureArgs {
    /// What to measure.
    #[arg(long, value_enum, default_value_t = Mode::Follow)]
    mode: Mode,
    /// Who decodes: slot, log (the write-ahead log itself, in whichever mode) or auto. Without it the slot; in sustained
    /// the log, then the slot.
    #[arg(long)]
    reader: Option<ReaderWish>,
    /// Which table.
    #[arg(long, value_enum, default_value_t = Table::Narrow)]
    table: Table,
    /// Rows of a transaction.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    tx_rows: u64,
    /// Changes of a run; half inserts, half updates. In sustained the most inserts of a trial.
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..))]
    rows: Option<u64>,
    /// Rounds; the result is their median. Not for sustained.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// What the consumer of end-to-end is made of.
    #[arg(long, value_enum, default_value_t = ClientKind::Generated)]
    client: ClientKind,
    #[command(flatten)]
    log: LogPlaceArgs,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    sustained: SustainedArgs,
}

impl CaptureArgs {
    fn reader(&self) -> ReaderWish {
        self.reader.unwrap_or(ReaderWish::Slot)
    }
}

/// What all rounds read.
#[derive(Clone, Copy, Debug)]
struct Load {
    /// Changes, the one that marks the end included.
    changes: u64,
    /// A position between the last change and the mark.
    end: Lsn,
    /// WAL from the slot to the end.
    wal_bytes: u64,
}

pub(super) async fn run(
    args: &CaptureArgs,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    if args.mode == Mode::Sustained {
        let is_embedded = Keeper::start(&args.log, progress)
            .await?
            .new_topic()
            .is_none();
        ensure!(
            is_embedded,
            "sustained cannot bound what a topic keeps: leave --log out"
        );
        let plan = Plan {
            args: &args.sustained,
            database: &args.database,
            reader: args.reader,
            table: args.table,
            transaction_rows: args.tx_rows,
            rows_max: args.rows,
        };
        return sustained::run(&plan, data, progress).await;
    }
    ensure!(
        !args.sustained.names_readers(),
        "--peer and --only need --mode sustained"
    );
    let measure = async |database: &_| measure(args, database, data, progress).await;
    measured(&args.database, progress, measure).await
}

async fn measure(
    args: &CaptureArgs,
    database: &Database,
    data: &Path,
    progress: &Progress,
) -> anyhow::Result<Report> {
    let load = fill(args, database, progress).await?;
    let keeper = Keeper::start(&args.log, progress).await?;
    let mut bare = None;
    if let Some(pulsar) = keeper.own() {
        progress.step("warming up".to_owned());
        let node = keeper.open(data).await?;
        let tail = node.log.tail();
        let cost = round(args, database, node, load).await?;
        progress.result(&load.line("not counted", cost));
        if args.mode != Mode::EndToEnd {
            let message_bytes = tail.borrow().offset / load.changes;
            progress.step(format!(
                "pulsar-perf with messages of {message_bytes} bytes"
            ));
            bare = Some(pulsar.bare_producer(message_bytes).await?);
        }
    }
    let Rounds {
        ours,
        peers,
        brokers,
        server,
        peer_server,
        disk_rates,
    } = rounds(args, (database, &keeper), data, load, progress).await?;
    let is_consumed = args.mode == Mode::EndToEnd;
    Ok(Report::new("capture")
        .what("mode", args.mode.as_str())
        .what("reader", args.reader().as_str())
        .what("log", keeper.as_str())
        .what("client", is_consumed.then_some(args.client.as_str()))
        .what("table", args.table.as_str())
        .what("rows", load.changes)
        .what("transaction_rows", args.tx_rows)
        .what("wal_bytes", load.wal_bytes)
        .what("socket", database.socket)
        .what("server_version", database.version.as_str())
        .runs(args.runs)
        .rates_beside(&load.rates(&ours), peer::RECEIVER, &load.rates(&peers))
        .figure("bare_producer_rate", bare)
        .figure("bare_disk_rate", Spread::median(disk_rates))
        .figure("cpu_seconds_per_million", load.cpu_per_million(&ours))
        .figure(
            "broker_cpu_seconds_per_million",
            load.cpu_per_million(&brokers),
        )
        .figure(
            "server_cpu_seconds_per_million",
            load.cpu_per_million(&server),
        )
        .figure("peer_cpu_seconds_per_million", load.cpu_per_million(&peers))
        .figure(
            "peer_server_cpu_seconds_per_million",
            load.cpu_per_million(&peer_server),
        )
        .figure("rss_mib", resident_mib()))
}

/// What each round has cost whom.
#[derive(Debug, Default)]
struct Rounds {
    ours: Vec<Cost>,
    peers: Vec<Cost>,
    brokers: Vec<Cost>,
    server: Vec<Cost>,
    peer_server: Vec<Cost>,
    /// Changes a second whose bytes the bare disk takes.
    disk_rates: Vec<f64>,
}

async fn rounds(
    args: &CaptureArgs,
    (database, keeper): (&Database, &Keeper),
    data: &Path,
    load: Load,
    progress: &Progress,
) -> anyhow::Result<Rounds> {
    let has_peer = peer::is_there(database).await;
    if !has_peer {
        progress.result("pg_recvlogical was not found: no peer beside our figures (see --pg-bin)");
    }
    let server = || database.server.as_ref()?.process().map(server_cpu);
    let since = |before: Option<Duration>, now: Option<Duration>, cost: Cost| {
        let cpu_seconds = now?.saturating_sub(before?).as_secs_f64();
        Some(Cost {
            cpu_seconds,
            ..cost
        })
    };
    let mut all = Rounds::default();
    for number in 1..=args.runs {
        if has_peer {
            progress.step(format!("round {number} of {}: pg_recvlogical", args.runs));
            let before = server();
            let cost = peer::receive(database, load.end).await?;
            progress.result(&load.line(peer::RECEIVER, cost));
            all.peers.push(cost);
            all.peer_server.extend(since(before, server(), cost));
        }
        progress.step(format!("round {number} of {}: pgcapture", args.runs));
        let node = keeper.open(data).await?;
        let (before, tail) = ((keeper.cpu(), server()), node.log.tail());
        let cost = round(args, database, node, load).await?;
        all.brokers.extend(since(before.0, keeper.cpu(), cost));
        all.server.extend(since(before.1, server(), cost));
        progress.result(&load.line("pgcapture", cost));
        all.ours.push(cost);
        if args.mode == Mode::CatchUp && keeper.as_str() == "embedded" {
            let bytes = tail.borrow().offset;
            all.disk_rates
                .push(load.changes as f64 / peer::write_bare(data, bytes).await?);
        }
    }
    Ok(all)
}

impl Load {
    fn rates(&self, costs: &[Cost]) -> Vec<f64> {
        let rates = costs.iter().map(|cost| self.changes as f64 / cost.seconds);
        rates.collect()
    }

    fn cpu_per_million(&self, costs: &[Cost]) -> Option<f64> {
        let millions = self.changes as f64 / 1e6;
        Spread::median(costs.iter().map(|cost| cost.cpu_seconds / millions))
    }

    fn line(&self, who: &str, cost: Cost) -> String {
        let Cost {
            seconds,
            cpu_seconds,
        } = cost;
        let rate = self.changes as f64 / seconds;
        format!("{who:15} {rate:9.0} changes/s in {seconds:.2} s, {cpu_seconds:.2} s of CPU")
    }
}

async fn fill(
    args: &CaptureArgs,
    database: &Database,
    progress: &Progress,
) -> anyhow::Result<Load> {
    let rows = args.rows.unwrap_or(match args.mode {
        Mode::CatchUp => args.table.rows_of_a_gibibyte(),
        Mode::Follow | Mode::EndToEnd | Mode::Sustained => args.table.rows(),
    });
    database.prepare(args.table).await?;
    let begin = database.wal_end().await?;
    let mut connection = database.connect().await?;
    connection.query("SET synchronous_commit = off").await?;
    let statements = args.table.fill(rows, args.tx_rows);
    for (done, statement) in statements.iter().enumerate() {
        if done % 8 == 0 {
            let percent = done * 100 / statements.len();
            progress.step(format!("writing {rows} changes: {percent} %"));
        }
        connection.query(statement).await?;
    }
    let end = database.wal_end().await?;
    connection.query(&args.table.mark(rows)).await?;
    connection.query("CHECKPOINT").await?;
    Ok(Load {
        changes: rows + 1,
        end,
        wal_bytes: end.0 - begin.0,
    })
}

/// One run of ours, from an empty log.
async fn round(
    args: &CaptureArgs,
    database: &Database,
    node: NodeSide,
    load: Load,
) -> anyhow::Result<Cost> {
    database.copy_slot().await?;
    let cost = match args.mode {
        Mode::Follow | Mode::CatchUp | Mode::Sustained => {
            let durable = reached(node.log.as_ref(), load.end);
            capture(args, database, &node, durable).await?
        }
        Mode::EndToEnd => {
            let served = node.serve().await?;
            let order = consumer::Order {
                address: served.address.clone(),
                uri: STREAM.to_owned(),
                changes: load.changes,
                batch: 0,
                client: args.client,
                latency_from: None,
                wants: Wants::Log,
            };
            let mut consumer = consumer::start(&order).await?;
            let received = async { consumer.answer::<Done>().await.map(drop) };
            let cost = capture(args, database, &node, received).await?;
            consumer.end().await?;
            served.stop().await?;
            cost
        }
    };
    node.close().await;
    database.drop_slot(RUN_SLOT).await?;
    Ok(cost)
}

/// Runs an agent until something is done, and drains it, which is not measured.
async fn capture(
    args: &CaptureArgs,
    database: &Database,
    node: &NodeSide,
    done: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Cost> {
    let (cpu, began) = (own_cpu(), Instant::now());
    let agent = node.capture(database.config.clone(), args.mode.limits(args.reader()));
    tokio::select! {
        done = done => done?,
        trouble = trouble(&agent) => return Err(trouble),
    }
    let cost = Cost {
        seconds: began.elapsed().as_secs_f64(),
        cpu_seconds: own_cpu().saturating_sub(cpu).as_secs_f64(),
    };
    let reader = agent.status().borrow().reader.clone();
    ensure!(
        args.reader() != ReaderWish::Log || reader.handover_count == 0,
        "the slot has decoded: {}",
        reader.reason
    );
    if reader.name == ReaderWish::Log.as_str() {
        // Moving the slot is part of what the log reader costs the server, and a drain does not wait for it.
        let end = node.log.tail().borrow().resume_lsn;
        let moved = format!(
            "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = '{RUN_SLOT}'"
        );
        if let Some(server) = &database.server {
            let session = server.session("postgres").await?;
            while session.value(&moved).await? == "f" && agent.status().borrow().trouble.is_none() {
                tokio::time::sleep(MOVE_LOOK).await;
            }
        }
    }
    agent.drain().await;
    Ok(cost)
}

/// Waits until the log is durable beyond `end`.
async fn reached(log: &dyn ChangeLog, end: Lsn) -> anyhow::Result<()> {
    let mut tail = log.tail();
    let reached = tail.wait_for(|tail| tail.last.is_some_and(|last| last.lsn >= end));
    reached.await.map(drop).context("the log was closed")
}

//! `bench capture`: from the slot to the durable log, or to a consumer in another process.
//!
//! Every round reads the same WAL twice, first by `pg_recvlogical`, then by us, each from a fresh
//! copy of one slot. Our clock starts with the agent and stops when the row that marks the end is
//! durable in the log, or acknowledged by the consumer.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use pgcapture_engine::{lsn::Lsn, reader_choice::ReaderWish};

use super::{
    child::Child,
    consumer::{ClientKind, Done, Order},
    context::{Bench, rounds},
    database::{Database, DatabaseArgs, RUN_SLOT},
    measure::{Cost, Whose, resident_mib},
    node_side::{Keeper, LogPlaceArgs, NodeSide, STREAM, check_reader, limits, trouble},
    peer::{self, RECEIVER},
    report::{Figures, Report, word},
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

pub(super) async fn run(args: &CaptureArgs, bench: &Bench) -> anyhow::Result<Report> {
    if args.mode == Mode::Sustained {
        let keeper = Keeper::start(&args.log, bench).await?;
        ensure!(
            keeper.new_topic().is_none(),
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
        return sustained::run(&plan, bench).await;
    }
    ensure!(
        !args.sustained.names_readers(),
        "--peer and --only need --mode sustained"
    );
    bench.step("starting PostgreSQL");
    let database = Database::open(&args.database, &[]).await?;
    let measured = async { Load::write(args, &database, bench).await?.measure().await }.await;
    database.clean().await?;
    measured
}

/// What all rounds read.
#[derive(Debug)]
struct Load<'a> {
    args: &'a CaptureArgs,
    database: &'a Database,
    bench: &'a Bench,
    reader: ReaderWish,
    /// Changes, the one that marks the end included.
    changes: u64,
    /// A position between the last change and the mark.
    end: Lsn,
    /// WAL from the slot to the end.
    wal_bytes: u64,
}

impl<'a> Load<'a> {
    async fn write(
        args: &'a CaptureArgs,
        database: &'a Database,
        bench: &'a Bench,
    ) -> anyhow::Result<Self> {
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
                bench.step(format!("writing {rows} changes: {percent} %"));
            }
            connection.query(statement).await?;
        }
        let end = database.wal_end().await?;
        connection.query(&args.table.mark(rows)).await?;
        connection.query("CHECKPOINT").await?;
        Ok(Self {
            args,
            database,
            bench,
            reader: args.reader.unwrap_or(ReaderWish::Slot),
            changes: rows + 1,
            end,
            wal_bytes: end.0 - begin.0,
        })
    }

    async fn measure(&self) -> anyhow::Result<Report> {
        let (args, bench) = (self.args, self.bench);
        let is_consumed = args.mode == Mode::EndToEnd;
        let keeper = Keeper::start(&args.log, bench).await?;
        let mut figures = Figures::beside(RECEIVER);
        if let Some(pulsar) = &keeper.own {
            bench.step("warming up");
            let (cost, log_bytes) = self.read(keeper.open(bench).await?).await?;
            self.tell("not counted", cost);
            if !is_consumed {
                let bytes = log_bytes / self.changes;
                bench.step(format!("pulsar-perf with messages of {bytes} bytes"));
                figures.note("bare_producer_rate", pulsar.bare_producer(bytes).await?);
            }
        }
        let has_peer = peer::is_there(self.database).await;
        if !has_peer {
            bench.result("pg_recvlogical was not found: no peer beside our figures (see --pg-bin)");
        }
        for (_, round) in rounds(args.runs) {
            if has_peer {
                bench.step(format!("{round}: {RECEIVER}"));
                self.theirs(&mut figures).await?;
            }
            bench.step(format!("{round}: pgcapture"));
            self.ours(&keeper, &mut figures).await?;
        }
        figures.note("rss_mib", resident_mib());
        let report = Report::new("capture")
            .what("mode", word(args.mode))
            .what("reader", self.reader.as_str())
            .what("log", keeper.as_str())
            .what("client", is_consumed.then(|| word(args.client)))
            .what("table", word(args.table))
            .what("rows", self.changes)
            .what("transaction_rows", args.tx_rows)
            .what("wal_bytes", self.wal_bytes);
        Ok(self.database.tell(report, args.runs).figures(&figures))
    }

    /// The peer's half of a round.
    async fn theirs(&self, figures: &mut Figures) -> anyhow::Result<()> {
        let (changes, server) = (self.changes, self.database.meter());
        let cost = peer::receive(self.database, self.end).await?;
        self.tell(RECEIVER, cost);
        figures.theirs.push(cost.rate(changes));
        figures.note("peer_cpu_seconds_per_million", cost.per_million(changes));
        if let Some(server) = server {
            let cpu = server.read().per_million(changes);
            figures.note("peer_server_cpu_seconds_per_million", cpu);
        }
        Ok(())
    }

    /// Our half of a round.
    async fn ours(&self, keeper: &Keeper, figures: &mut Figures) -> anyhow::Result<()> {
        let (changes, node) = (self.changes, keeper.open(self.bench).await?);
        let pulsar = keeper.own.as_ref();
        let broker = pulsar.map(|pulsar| Whose::Processes(pulsar.processes()).meter());
        let others = [
            ("broker_cpu_seconds_per_million", broker),
            ("server_cpu_seconds_per_million", self.database.meter()),
        ];
        let (cost, log_bytes) = self.read(node).await?;
        for (name, meter) in others {
            if let Some(meter) = meter {
                figures.note(name, meter.read().per_million(changes));
            }
        }
        self.tell("pgcapture", cost);
        figures.ours.push(cost.rate(changes));
        figures.note("cpu_seconds_per_million", cost.per_million(changes));
        if self.args.mode == Mode::CatchUp && keeper.as_str() == "embedded" {
            let seconds = peer::write_bare(&self.bench.data, log_bytes).await?;
            figures.note("bare_disk_rate", changes as f64 / seconds);
        }
        Ok(())
    }

    fn tell(&self, who: &str, cost: Cost) {
        let (rate, seconds, cpu) = (cost.rate(self.changes), cost.seconds, cost.cpu_seconds);
        let line = format!("{who:15} {rate:9.0} changes/s in {seconds:.2} s, {cpu:.2} s of CPU");
        self.bench.result(&line);
    }

    /// Reads a fresh copy of the slot into an empty log; returns the bytes of that log as well.
    async fn read(&self, node: NodeSide) -> anyhow::Result<(Cost, u64)> {
        self.database.copy_slot().await?;
        let cost = if self.args.mode == Mode::EndToEnd {
            let served = node.serve().await?;
            let mut order = Order::new(served.address(), STREAM, self.changes);
            order.client = self.args.client;
            let mut consumer = order.start().await?;
            let cost = self.capture(&node, Some(&mut consumer)).await?;
            consumer.end().await?;
            served.stop().await?;
            cost
        } else {
            self.capture(&node, None).await?
        };
        let log_bytes = node.log.tail().borrow().offset;
        node.close().await;
        self.database.drop_slot(RUN_SLOT).await?;
        Ok((cost, log_bytes))
    }

    /// Runs an agent until the consumer has everything, or without one the log; then drains it, which is not measured.
    async fn capture(&self, node: &NodeSide, consumer: Option<&mut Child>) -> anyhow::Result<Cost> {
        let mut limits = limits(self.reader);
        if self.args.mode != Mode::CatchUp {
            limits.catch_up_above = u64::MAX;
        }
        let done = async {
            if let Some(consumer) = consumer {
                return consumer.answer::<Done>().await.map(drop);
            }
            let mut tail = node.log.tail();
            let reached = tail.wait_for(|tail| tail.last.is_some_and(|last| last.lsn >= self.end));
            reached.await.map(drop).context("the log was closed")
        };
        let meter = Whose::Own.meter();
        let agent = node.capture(self.database.config.clone(), limits);
        tokio::select! {
            done = done => done?,
            trouble = trouble(&agent) => return Err(trouble),
        }
        let cost = meter.read();
        check_reader(&agent, self.reader)?;
        if agent.status().borrow().reader.name == ReaderWish::Log.as_str() {
            // Moving the slot is part of what the log reader costs the server, and a drain does not wait for it.
            let end = node.log.tail().borrow().resume_lsn;
            let moved = format!(
                "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = '{RUN_SLOT}'"
            );
            if let Some(server) = &self.database.server {
                let session = server.session("postgres").await?;
                while session.value(&moved).await? == "f"
                    && agent.status().borrow().trouble.is_none()
                {
                    tokio::time::sleep(MOVE_LOOK).await;
                }
            }
        }
        agent.drain().await;
        Ok(cost)
    }
}

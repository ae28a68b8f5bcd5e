//! `bench capture`: throughput from the slot to the durable change log, or to a consumer in another
//! process.
//!
//! Every round reads the same WAL twice, first with `pg_recvlogical` and then with pgcapture, each
//! from a fresh copy of one slot. Our timing starts with the agent and stops when the end marker
//! row is durable in the change log or acknowledged by the consumer.

use std::time::Duration;

use anyhow::ensure;
use clap::{Args, ValueEnum};
use pgcapture_engine::{lsn::Lsn, slot::reader_choice::ReaderMode};

use super::{
    child::Child,
    consumer::{ClientKind, ConsumerSpec, Done},
    context::{Bench, rounds},
    database::{Database, DatabaseArgs, RUN_SLOT},
    measure::{Cost, CpuScope, resident_mib},
    node_side::{
        LogBackendArgs, LogFactory, NodeSide, STREAM, agent_failure, check_reader, limits,
    },
    peer::{self, RECEIVER},
    report::{Figures, Report, value_name},
    sustained::{self, Plan, SustainedArgs},
    workload::Table,
};

/// Interval for polling whether the slot has advanced. PostgreSQL sends no notification.
const ADVANCE_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The capture path to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// From the slot to the durable change log, through a walsender.
    Follow,
    /// From the slot to the durable change log, through COPY, with a backlog of 1 GiB of WAL.
    CatchUp,
    /// From the slot to a consumer in another process that acknowledges every message.
    EndToEnd,
    /// The highest insert rate at which the durable change log lags less than a second, compared
    /// with other readers.
    Sustained,
}

/// Arguments of `bench capture`.
#[derive(Args, Debug)]
pub(super) struct CaptureArgs {
    /// The capture path to measure.
    #[arg(long, value_enum, default_value_t = Mode::Follow)]
    mode: Mode,
    /// Where changes are decoded: slot, log (the WAL reader, in any mode) or auto.
    ///
    /// Default: slot. In sustained mode the default is to measure log, then slot.
    #[arg(long)]
    reader: Option<ReaderMode>,
    /// Table layout to use.
    #[arg(long, value_enum, default_value_t = Table::Narrow)]
    table: Table,
    /// Rows per transaction.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    tx_rows: u64,
    /// Changes per run, half inserts and half updates (in sustained mode, the maximum inserts per
    /// trial).
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..))]
    rows: Option<u64>,
    /// Number of rounds, of which the median is reported (ignored in sustained mode).
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Client implementation of the consumer in end-to-end mode.
    #[arg(long, value_enum, default_value_t = ClientKind::Generated)]
    client: ClientKind,
    #[command(flatten)]
    log: LogBackendArgs,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    sustained: SustainedArgs,
}

pub(super) async fn run(args: &CaptureArgs, bench: &Bench) -> anyhow::Result<Report> {
    if args.mode == Mode::Sustained {
        let keeper = LogFactory::start(&args.log, bench).await?;
        ensure!(
            keeper.new_topic().is_none(),
            "sustained mode cannot limit the data that a topic retains: omit --log"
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

/// The workload that every round reads.
#[derive(Debug)]
struct Load<'a> {
    args: &'a CaptureArgs,
    database: &'a Database,
    bench: &'a Bench,
    reader: ReaderMode,
    /// Number of changes, including the end marker.
    changes: u64,
    /// An LSN between the last change and the end marker.
    end: Lsn,
    /// Bytes of WAL from the slot's position to `end`.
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
        let wal = database
            .write_backlog(args.table, rows, args.tx_rows, bench)
            .await?;
        Ok(Self {
            args,
            database,
            bench,
            reader: args.reader.unwrap_or(ReaderMode::Slot),
            changes: rows + 1,
            end: wal.end,
            wal_bytes: wal.end.bytes_since(wal.start),
        })
    }

    async fn measure(&self) -> anyhow::Result<Report> {
        let (args, bench) = (self.args, self.bench);
        let is_consumed = args.mode == Mode::EndToEnd;
        let keeper = LogFactory::start(&args.log, bench).await?;
        let mut figures = Figures::with_baseline(RECEIVER);
        if let Some(pulsar) = &keeper.pulsar {
            bench.step("warming up");
            let (cost, log_bytes) = self.read(keeper.open(bench).await?).await?;
            self.print_result("not counted", cost);
            if !is_consumed {
                let bytes = log_bytes / self.changes;
                bench.step(format!("pulsar-perf with messages of {bytes} bytes"));
                figures.record(
                    "bare_producer_rate",
                    pulsar.baseline_producer_rate(bytes).await?,
                );
            }
        }
        let has_peer = peer::is_available(self.database).await;
        if !has_peer {
            bench.result(
                "pg_recvlogical was not found, so the results have no baseline (see --pg-bin)",
            );
        }
        for (_, round) in rounds(args.runs) {
            if has_peer {
                bench.step(format!("{round}: {RECEIVER}"));
                self.run_baseline(&mut figures).await?;
            }
            bench.step(format!("{round}: pgcapture"));
            self.run_pgcapture(&keeper, &mut figures).await?;
        }
        figures.record("rss_mib", resident_mib());
        let report = Report::new("capture")
            .param("mode", value_name(args.mode))
            .param("reader", self.reader.as_str())
            .param("log", keeper.as_str())
            .param("client", is_consumed.then(|| value_name(args.client)))
            .param("table", value_name(args.table))
            .param("rows", self.changes)
            .param("transaction_rows", args.tx_rows)
            .param("wal_bytes", self.wal_bytes);
        Ok(self
            .database
            .add_to_report(report, args.runs)
            .figures(&figures))
    }

    /// Runs the baseline's half of a round.
    async fn run_baseline(&self, figures: &mut Figures) -> anyhow::Result<()> {
        let (changes, server) = (self.changes, self.database.meter());
        let cost = peer::receive(self.database, self.end).await?;
        self.print_result(RECEIVER, cost);
        figures.theirs.push(cost.rate(changes));
        figures.record("peer_cpu_seconds_per_million", cost.per_million(changes));
        if let Some(server) = server {
            let cpu = server.read().per_million(changes);
            figures.record("peer_server_cpu_seconds_per_million", cpu);
        }
        Ok(())
    }

    /// Runs pgcapture's half of a round.
    async fn run_pgcapture(
        &self,
        keeper: &LogFactory,
        figures: &mut Figures,
    ) -> anyhow::Result<()> {
        let (changes, node) = (self.changes, keeper.open(self.bench).await?);
        let pulsar = keeper.pulsar.as_ref();
        let broker = pulsar.map(|pulsar| CpuScope::Processes(pulsar.processes()).meter());
        let others = [
            ("broker_cpu_seconds_per_million", broker),
            ("server_cpu_seconds_per_million", self.database.meter()),
        ];
        let (cost, log_bytes) = self.read(node).await?;
        for (name, meter) in others {
            if let Some(meter) = meter {
                figures.record(name, meter.read().per_million(changes));
            }
        }
        self.print_result("pgcapture", cost);
        figures.ours.push(cost.rate(changes));
        figures.record("cpu_seconds_per_million", cost.per_million(changes));
        figures.record("log_bytes_per_change", log_bytes as f64 / changes as f64);
        if self.args.mode == Mode::CatchUp && keeper.as_str() == "embedded" {
            let seconds = peer::write_bare(&self.bench.data, log_bytes).await?;
            figures.record("bare_disk_rate", changes as f64 / seconds);
        }
        Ok(())
    }

    fn print_result(&self, who: &str, cost: Cost) {
        let (rate, seconds, cpu) = (cost.rate(self.changes), cost.seconds, cost.cpu_seconds);
        let line = format!("{who:15} {rate:9.0} changes/s in {seconds:.2} s, {cpu:.2} s of CPU");
        self.bench.result(&line);
    }

    /// Reads a fresh copy of the slot into an empty change log. Also returns the change log's size
    /// in bytes.
    async fn read(&self, node: NodeSide) -> anyhow::Result<(Cost, u64)> {
        self.database.copy_slot(RUN_SLOT).await?;
        let cost = if self.args.mode == Mode::EndToEnd {
            let served = node.serve().await?;
            let mut order = ConsumerSpec::new(served.address(), STREAM, self.changes);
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

    /// Runs an agent until all changes have reached the consumer, or the change log if there is no
    /// consumer. The drain that follows is not timed.
    async fn capture(&self, node: &NodeSide, consumer: Option<&mut Child>) -> anyhow::Result<Cost> {
        let mut limits = limits(self.reader);
        if self.args.mode != Mode::CatchUp {
            limits.catch_up_above = u64::MAX;
        }
        let done = async {
            if let Some(consumer) = consumer {
                return consumer.response::<Done>().await.map(drop);
            }
            node.wait_for_change(self.end).await
        };
        let meter = CpuScope::Own.meter();
        let agent = node.capture(self.database.config.clone(), limits);
        tokio::select! {
            done = done => done?,
            diagnostic = agent_failure(&agent) => return Err(diagnostic),
        }
        let cost = meter.read();
        check_reader(&agent, self.reader)?;
        if agent.status().borrow().reader.name == ReaderMode::Log.as_str() {
            // Wait for the slot to advance. That is part of the WAL reader's cost on the server, and the
            // agent's shutdown does not wait for it.
            let end = node.log.tail().borrow().resume_lsn;
            let moved = format!(
                "SELECT count(*) > 0 FROM pg_replication_slots \
                 WHERE slot_name = '{RUN_SLOT}' AND confirmed_flush_lsn >= '{end}'"
            );
            if let Some(server) = &self.database.server {
                let session = server.session("postgres").await?;
                while session.value(&moved).await? == "f"
                    && agent.status().borrow().diagnostic.is_none()
                {
                    tokio::time::sleep(ADVANCE_POLL_INTERVAL).await;
                }
            }
        }
        agent.drain().await;
        Ok(cost)
    }
}

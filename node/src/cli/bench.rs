//! `pgcapture bench`: how fast this machine is, measured beside what it is compared with.
//!
//! Needs no arguments: it starts its own PostgreSQL, works in a temporary folder and leaves
//! nothing. The parts of the node are the same as in `pgcapture start`. Consumers and writers are
//! processes of their own, so that the node's processor time is the node's. No figure is typed in
//! anywhere: everything printed was measured in this run.
//!
//! A measurement is made of a `database`, a node in this process (`node_side`) or `nodes` beside it, a
//! `writer` and a `consumer`; it takes its times by `measure` and tells them in a `report`. A new one is
//! a variant of `BenchCommand`.

mod capture;
mod child;
mod cluster;
mod compare;
mod consumer;
mod context;
mod database;
mod dump;
mod failover;
mod frames;
mod hold;
mod latency;
mod log;
mod measure;
mod node_side;
mod nodes;
mod peer;
mod replica;
mod report;
mod sessions;
mod sustained;
mod workload;
mod writer;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use pgcapture_actors::postgres::PgError;
use pgcapture_commands::{Failure, Global, interrupt::Interrupt, show::output};

use self::{context::Bench, database::NoServer, report::Report};
use super::start::start_telemetry;

/// Magic number of tmpfs: a log there shows nothing of a disk.
const TMPFS: i64 = 0x0102_1994;

/// Arguments of `bench`.
#[derive(Args, Debug)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
    /// Directory on the disk to measure; everything in it is removed again.
    #[arg(long, global = true, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// What to measure.
#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// From the slot to the durable log or to a consumer, beside pg_recvlogical.
    Capture(capture::CaptureArgs),
    /// From the commit to a consumer.
    Latency(latency::LatencyArgs),
    /// Many idle consumers.
    Sessions(sessions::SessionsArgs),
    /// Consumers that read nothing while the log grows.
    Stuck(sessions::StuckArgs),
    /// From the log to consumers.
    Log {
        #[command(flatten)]
        args: log::LogArgs,
        #[command(flatten)]
        place: node_side::LogPlaceArgs,
    },
    /// To consumers on another node than the agent, beside the same on the agent's node.
    Remote(log::LogArgs),
    /// Existing rows from a standby to one consumer, beside COPY.
    Dump(dump::DumpArgs),
    /// From the slot into a replica, beside a subscription of PostgreSQL.
    Apply(replica::ApplyArgs),
    /// The first copy of a replica, beside pg_dump with pg_restore, and a subscription.
    Copy(replica::CopyArgs),
    /// From the death of the node that reads a source to the next change at a consumer.
    Failover(failover::FailoverArgs),
    /// What three nodes cost, idle, with many sources and under load.
    Cluster(cluster::ClusterArgs),
    /// Two builds of this program in pairs of runs: whether a figure differs beyond the noise.
    Compare(compare::CompareArgs),
    /// Work in a process of its own; for the other commands.
    #[command(hide = true)]
    Child,
}

impl BenchArgs {
    /// Tells whether the command runs parts of a node.
    pub(super) const fn runs_node(&self) -> bool {
        !matches!(self.command, BenchCommand::Child)
    }
}

pub(super) async fn run(global: &Global, args: BenchArgs) -> Result<(), Failure> {
    start_telemetry(global, "error");
    if !args.runs_node() {
        return work().await.map_err(|error| failure(&error));
    }
    if cfg!(debug_assertions) {
        output::talk(
            "WARNING: this is a debug build; its figures mean nothing. Use cargo build --release.\n",
        );
    }
    let data = args.data.unwrap_or_else(std::env::temp_dir);
    warn_of_memory(&data);
    let mut interrupt = Interrupt::listen()?;
    let report = tokio::select! {
        report = Box::pin(measure(args.command, Bench::new(global, data))) => report,
        () = interrupt.heard() => return Err(Failure::interrupted()),
    };
    let printed = report.and_then(|report| Ok(report.print(global)?));
    printed.map_err(|error| failure(&error))
}

/// Takes `bench` along, so that its line is gone from the terminal before anything is printed.
async fn measure(command: BenchCommand, bench: Bench) -> anyhow::Result<Report> {
    match command {
        BenchCommand::Capture(args) => capture::run(&args, &bench).await,
        BenchCommand::Latency(args) => latency::run(&args, &bench).await,
        BenchCommand::Sessions(args) => sessions::idle(&args, &bench).await,
        BenchCommand::Stuck(args) => sessions::stuck(&args, &bench).await,
        BenchCommand::Dump(args) => dump::run(&args, &bench).await,
        BenchCommand::Apply(args) => replica::apply(&args, &bench).await,
        BenchCommand::Copy(args) => replica::copy(&args, &bench).await,
        BenchCommand::Log { args, place } => log::near(&args, &place, &bench).await,
        BenchCommand::Remote(args) => log::remote(&args, &bench).await,
        BenchCommand::Failover(args) => failover::run(&args, &bench).await,
        BenchCommand::Cluster(args) => cluster::run(&args, &bench).await,
        BenchCommand::Compare(args) => compare::run(&args, &bench).await,
        BenchCommand::Child => anyhow::bail!("a child measures nothing"),
    }
}

/// Does what the parent of this process orders.
async fn work() -> anyhow::Result<()> {
    let child::Task { kind, order } = child::task()?;
    match kind.as_str() {
        consumer::KIND => consumer::run(&serde_json::from_value(order)?).await?,
        writer::KIND => writer::run(serde_json::from_value(order)?).await?,
        hold::KIND => hold::run(&serde_json::from_value(order)?).await?,
        other => anyhow::bail!("no work is called {other}"),
    }
    // The parent decides when our connections end.
    child::parent_ended().await
}

fn warn_of_memory(data: &Path) {
    let found = rustix::fs::statfs(data);
    if found.is_ok_and(|found| found.f_type == TMPFS) {
        output::talk(&format!(
            "WARNING: {} lies in memory; the log is not written to a disk. Use --data.\n",
            data.display()
        ));
    }
}

fn failure(error: &anyhow::Error) -> Failure {
    let postgres = error.downcast_ref::<PgError>().map(PgError::explanation);
    let server = error.downcast_ref::<NoServer>().map(|server| server.0);
    let explanation = postgres.or(server);
    match explanation {
        Some(explanation) => Failure::new(1, explanation, format!("{error:#}")),
        None => Failure {
            text: format!("{error:#}"),
            next: "run it again with -v; nothing of it was kept".to_owned(),
            ..Failure::silent(1)
        },
    }
}

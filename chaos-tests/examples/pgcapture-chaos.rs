//! `pgcapture-chaos`: runs a chaos scenario against the built node, or rechecks the files of an
//! earlier run.
//!
//! Prints one line of JSON to stdout and progress to stderr. The exit code is 0 if all guarantees
//! held and 1 if one was violated. It is 2 if the harness failed, which says nothing about the
//! product.

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use pgcapture_chaos_tests::{
    cluster, dump,
    experiment::Invocation,
    migration, one_node, postgres, pulsar, replica,
    report::check_files,
    run_result::{RunResult, Tally},
    sink,
};

/// Inject faults around pgcapture and compare what readers received with what writers committed.
#[derive(Debug, Parser)]
#[command(name = "pgcapture-chaos", version)]
enum Command {
    /// Run PostgreSQL and one node under load, inject faults and check the delivered changes.
    Run(Invocation<one_node::Options>),
    /// Dump a table into a live stream while the table is rewritten and processes are killed, then
    /// compare the rows.
    Dump(Invocation<dump::Options>),
    /// Inject faults into node, source and replica during the initial copy and apply, under load
    /// and DDL, then compare the databases.
    Replica(Invocation<replica::Options>),
    /// Kill the node, a sink's target and PostgreSQL during dumps, writes and DDL, then compare the
    /// target with the source.
    Sink(Invocation<sink::Options>),
    /// Run random migrations during an upgrade, compare the outcomes with a control database, and
    /// compare both sides with pg_dump.
    Migration(Invocation<migration::Options>),
    /// Kill, restart and freeze two of three nodes in turn under load, then check the third node's
    /// stream.
    Cluster(Invocation<cluster::Options>),
    /// Restart, restore and fail over PostgreSQL in turn under load, then compare the delivered
    /// changes with the surviving data.
    Postgres(Invocation<postgres::Options>),
    /// Inject faults into pg2pulsar, gateways, broker, bookie and PostgreSQL in turn under load,
    /// then check the topic and the consumers.
    Pulsar(Invocation<pulsar::Options>),
    /// Recheck the files of an earlier run.
    Check {
        /// History file, which records what the readers received.
        #[arg(long)]
        history: PathBuf,
        /// Journal file, which records the writers' transactions.
        #[arg(long)]
        journal: PathBuf,
    },
}

#[tokio::main]
async fn main() -> ExitCode {
    match Command::parse() {
        Command::Run(call) => print_report(&call.execute().await),
        Command::Dump(call) => print_report(&call.execute().await),
        Command::Replica(call) => print_report(&call.execute().await),
        Command::Sink(call) => print_report(&call.execute().await),
        Command::Migration(call) => print_report(&call.execute().await),
        Command::Cluster(call) => print_report(&call.execute().await),
        Command::Postgres(call) => print_report(&call.execute().await),
        Command::Pulsar(call) => print_report(&call.execute().await),
        Command::Check { history, journal } => print_report(&check_files(&history, &journal)),
    }
}

#[expect(clippy::print_stdout, reason = "the verdict is this program's output")]
fn print_report(verdict: &RunResult<impl Tally>) -> ExitCode {
    match verdict.to_line() {
        Ok(line) => {
            println!("{line}");
            verdict.exit_code()
        }
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(2)
        }
    }
}

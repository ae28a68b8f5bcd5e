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
    experiment::Call,
    migration, one_node, postgres, pulsar, replica,
    report::judge_files,
    verdict::{Tally, Verdict},
};

/// Inject faults around pgcapture and compare what readers received with what writers committed.
#[derive(Debug, Parser)]
#[command(name = "pgcapture-chaos", version)]
enum Command {
    /// Run PostgreSQL and one node under load, inject faults and check the delivered changes.
    Run(Call<one_node::Options>),
    /// Dump a table into a live stream while the table is rewritten and processes are killed, then
    /// compare the rows.
    Dump(Call<dump::Options>),
    /// Inject faults into node, source and replica during the initial copy and apply, under load
    /// and DDL, then compare the databases.
    Replica(Call<replica::Options>),
    /// Run random migrations during an upgrade, compare the outcomes with a control database, and
    /// compare both sides with pg_dump.
    Migration(Call<migration::Options>),
    /// Kill, restart and freeze two of three nodes in turn under load, then check the third node's
    /// stream.
    Cluster(Call<cluster::Options>),
    /// Restart, restore and fail over PostgreSQL in turn under load, then compare the delivered
    /// changes with the surviving data.
    Postgres(Call<postgres::Options>),
    /// Inject faults into pg2pulsar, gateways, broker, bookie and PostgreSQL in turn under load,
    /// then check the topic and the consumers.
    Pulsar(Call<pulsar::Options>),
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
        Command::Run(call) => say(&call.verdict().await),
        Command::Dump(call) => say(&call.verdict().await),
        Command::Replica(call) => say(&call.verdict().await),
        Command::Migration(call) => say(&call.verdict().await),
        Command::Cluster(call) => say(&call.verdict().await),
        Command::Postgres(call) => say(&call.verdict().await),
        Command::Pulsar(call) => say(&call.verdict().await),
        Command::Check { history, journal } => say(&judge_files(&history, &journal)),
    }
}

#[expect(clippy::print_stdout, reason = "the verdict is this program's output")]
fn say(verdict: &Verdict<impl Tally>) -> ExitCode {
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

//! `pgcapture-chaos`: runs an experiment on the built node, or judges an old one again.
//!
//! One line of JSON on stdout, talk on stderr. Exit code 0: every promise held; 1: one was broken;
//! 2: the harness failed, which says nothing about the product.

use std::{path::PathBuf, process::ExitCode};

use clap::Parser;
use pgcapture_chaos_tests::{
    cluster, dump,
    experiment::Call,
    migration, one_node, postgres, pulsar, replica,
    report::judge_files,
    verdict::{Tally, Verdict},
};

/// Breaks things around pgcapture and compares what readers got with what writers committed.
#[derive(Debug, Parser)]
#[command(name = "pgcapture-chaos", version)]
enum Command {
    /// Start a PostgreSQL and a node, write, break, read, judge.
    Run(Call<one_node::Options>),
    /// Dump a table into a live stream while it is rewritten and everything is killed; compare.
    Dump(Call<dump::Options>),
    /// Break node, source and replica in copy and apply, under load and DDL; compare the two databases.
    Replica(Call<replica::Options>),
    /// Run random migrations during an upgrade; compare outcomes with a control database, and both sides by pg_dump.
    Migration(Call<migration::Options>),
    /// Kill, restart and freeze two nodes of three in turn under load; compare the stream of the third.
    Cluster(Call<cluster::Options>),
    /// Restart, restore and fail over PostgreSQL in turn under load; compare what came with what survived.
    Postgres(Call<postgres::Options>),
    /// Strike pg2pulsar, gateways, broker, bookie and PostgreSQL in turn under load; compare topic and consumers.
    Pulsar(Call<pulsar::Options>),
    /// Judge the files of an old run again.
    Check {
        /// What the readers were given.
        #[arg(long)]
        history: PathBuf,
        /// What the writers did.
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

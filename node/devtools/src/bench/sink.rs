//! `bench sink`: the speed of the sinks, each compared with a baseline that is measured in the same run.
//!
//! Every round has a new table, a new node process and an empty target, and ends with a check that
//! the target has all rows. The servers are those of the sinks' tests.

mod args;
mod debezium;
mod encoding;
mod kafka;
mod load;
mod pipeline;

use std::fmt;

use pgcapture_harness::targets::installed::{self, KAFKA_LIBS, PYTHON};

use self::args::Mode;
pub(super) use self::args::SinkArgs;
use super::{context::Bench, database::Database, report::Report};

/// A server or client that the benchmark needs is not installed.
#[derive(Debug)]
pub(super) struct NotInstalled {
    program: &'static str,
    variable: &'static str,
}

impl NotInstalled {
    pub(super) const NEXT: &str = "run `just bench sink …` or `deploy/quickstart bench sink …` in a \
                                   checkout, which downloads it and sets the variable";
}

impl fmt::Display for NotInstalled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { program, variable } = self;
        write!(
            f,
            "{program} was not found: {variable} is not set, or its path does not exist"
        )
    }
}

impl std::error::Error for NotInstalled {}

fn check_installed(mode: Mode) -> Result<(), NotInstalled> {
    let needed: &[_] = match mode {
        Mode::Kafka | Mode::Latency => &[("Kafka", KAFKA_LIBS), ("Kafka's client", PYTHON)],
        Mode::Clickhouse => &[("ClickHouse (chDB)", PYTHON)],
        Mode::Parquet => &[("DuckDB", PYTHON)],
        Mode::Encoding => &[],
    };
    match needed.iter().find(|it| !installed::exists(it.1)) {
        Some(&(program, variable)) => Err(NotInstalled { program, variable }),
        None => Ok(()),
    }
}

pub(super) async fn run(args: &SinkArgs, bench: &Bench) -> anyhow::Result<Report> {
    check_installed(args.mode)?;
    bench.step("starting PostgreSQL");
    let database = Database::start(args.pg_bin.as_deref(), &[]).await?;
    let setup = pipeline::Setup {
        args,
        bench,
        database: &database,
    };
    match args.mode {
        Mode::Kafka | Mode::Latency => Box::pin(kafka::run(setup)).await,
        Mode::Clickhouse | Mode::Parquet => Box::pin(load::run(setup)).await,
        Mode::Encoding => Box::pin(encoding::run(setup)).await,
    }
}

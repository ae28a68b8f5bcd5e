//! What `bench dump` is asked to measure, and on which tables.

use std::path::PathBuf;

use clap::{Args, ValueEnum};

use crate::cli::bench::{
    consumer::ClientKind,
    log::Delivery,
    report::Report,
    workload::{SCHEMA, Table},
};

/// Where rows are read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum ReadFrom {
    /// A physical standby.
    Standby,
    /// The source itself.
    Source,
    /// Replicas that follow.
    Follower,
}

impl ReadFrom {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Source => "source",
            Self::Follower => "follower",
        }
    }
}

/// Arguments of `bench dump`.
#[derive(Args, Debug)]
pub(in crate::cli::bench) struct DumpArgs {
    /// How the consumer gets its rows.
    #[arg(long, value_enum, default_value_t = Delivery::Batch)]
    pub(super) delivery: Delivery,
    /// What the consumer is made of.
    #[arg(long, value_enum, default_value_t = ClientKind::Raw)]
    pub(super) client: ClientKind,
    /// The table.
    #[arg(long, value_enum, default_value_t = Table::Narrow)]
    pub(super) table: Table,
    /// Rows of the table; near 600 MiB when not given.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) rows: Option<u64>,
    /// Ranges that are read at a time; with --instances, worker processes.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) workers: u32,
    /// Measure worker processes: as many nodes of one cluster as --workers says read from so many standbys, and
    /// each has a consumer that gets the whole table. The peer is as many COPYs at once.
    #[arg(
        long,
        value_name = "N",
        conflicts_with_all = ["latency", "from"],
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    pub(super) instances: Option<u32>,
    /// Where rows are read from.
    #[arg(long, value_enum, default_value_t = ReadFrom::Standby)]
    pub(super) from: ReadFrom,
    /// With --from follower: so many share the table; give as many --workers. The peer is one COPY from one of them.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=8))]
    pub(super) followers: Option<u32>,
    /// Rounds; the result is their median.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) runs: u32,
    /// Measure the latency of another consumer, without a dump and beside one.
    #[arg(long)]
    pub(super) latency: bool,
    /// With --latency: one-row transactions a second.
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(super) rate: u32,
    /// With --latency: seconds that are measured, after 2 seconds that are not.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) seconds: u64,
    /// Read no faster than so many MiB a second; 0 for as fast as it goes.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..1 << 20))]
    pub(super) limit_mib: u64,
    /// Directory of initdb, postgres and psql.
    #[arg(long, value_name = "DIR")]
    pub(super) pg_bin: Option<PathBuf>,
}

impl DumpArgs {
    pub(super) fn rows(&self) -> u64 {
        self.rows.unwrap_or_else(|| self.table.rows_of_a_gibibyte())
    }

    /// Begins a report: of so many rows, from a server of this version.
    pub(super) fn report(&self, benchmark: &str, rows: u64, version: String) -> Report {
        let of_latency = |value: f64| self.latency.then_some(value);
        let limit = Some(self.limit_mib).filter(|limit| self.latency && *limit > 0);
        Report::new(benchmark)
            .what("delivery", self.delivery.as_str())
            .what("client", self.client.as_str())
            .what("table", self.table.as_str())
            .what("rows", rows)
            .what("written_rate", of_latency(f64::from(self.rate)))
            .what("seconds", self.latency.then_some(self.seconds))
            .what("workers", self.workers)
            .what("instances", self.instances)
            .what("followers", self.followers)
            .what("limit_mib", limit)
            .what("from", self.from.as_str())
            .what("socket", "tcp")
            .what("server_version", version)
            .runs(self.runs)
    }
}

/// The table that is dumped.
pub(super) fn dumped() -> String {
    format!("{SCHEMA}.rows")
}

/// The table that the paced writer writes to; empty in the beginning.
pub(super) fn live() -> String {
    format!("{SCHEMA}.t")
}

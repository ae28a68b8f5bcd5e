//! The arguments of `bench sink`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use pgcapture_engine::slot::reader_choice::ReaderMode;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Mode {
    /// A backlog from PostgreSQL to Kafka in Debezium's format, compared with Debezium.
    Kafka,
    /// Latency from commit to a read_committed Kafka consumer, compared with Debezium.
    Latency,
    /// Into ClickHouse, compared with inserting the same rows from a prepared RowBinary file.
    Clickhouse,
    /// Into Parquet files, compared with binary COPY.
    Parquet,
    /// The CPU time for encoding keys and events as JSON, in each format.
    Encoding,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Input {
    /// Changes that wait in the WAL, half inserts and half updates.
    Backlog,
    /// The existing rows of a table.
    Dump,
}

/// Arguments of `bench sink`.
#[derive(Args, Debug)]
pub(in crate::bench) struct SinkArgs {
    /// What to measure.
    #[arg(long, value_enum, default_value_t = Mode::Kafka)]
    pub(super) mode: Mode,
    /// Changes or dumped rows per round (default: 300000 in kafka mode, otherwise 1000000).
    #[arg(long, value_parser = clap::value_parser!(u64).range(2..=100_000_000))]
    rows: Option<u64>,
    /// Number of rounds, of which the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(super) runs: u32,
    /// In kafka and latency mode, the number of uncounted rounds that warm up the JVMs.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(..=100))]
    pub(super) warm_up: u32,
    /// In clickhouse and parquet mode, measure only this input instead of both.
    #[arg(long, value_enum)]
    pub(super) input: Option<Input>,
    /// Whether Kafka's records have the schema part, as they do by default in both programs.
    ///
    /// Without this option, kafka mode measures both and latency mode uses true.
    #[arg(long, value_name = "BOOL")]
    pub(super) debezium_schema: Option<bool>,
    /// In kafka and latency mode, the number of partitions of each topic.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(super) partitions: u16,
    /// The maximum heap of the Kafka Connect worker that runs Debezium.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(128..))]
    pub(super) debezium_heap_mib: u32,
    /// In latency mode, single-row transactions per second.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(super) rate: u32,
    /// In latency mode, the seconds to measure after a 2-second warm-up.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub(super) seconds: u64,
    /// Where changes are decoded: slot, log (the WAL reader) or auto.
    #[arg(long, default_value_t = ReaderMode::Auto)]
    pub(super) reader: ReaderMode,
    /// Set an option of the sink, such as batch_rows=5000; may be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    pub(super) option: Vec<String>,
    /// Directory that contains initdb, postgres and psql.
    #[arg(long, value_name = "DIR")]
    pub(super) pg_bin: Option<PathBuf>,
}

impl SinkArgs {
    pub(super) fn rows(&self) -> u64 {
        let is_kafka = self.mode == Mode::Kafka;
        self.rows
            .unwrap_or(if is_kafka { 300_000 } else { 1_000_000 })
    }
}

//! `bench sources`: the total throughput of many sources that catch up on one node at once.
//!
//! Each source has its own slot, agent and change log. All slots hold the same backlog, so the work
//! equals that of separate servers with one backlog each. The baseline is one such source alone.

use std::path::PathBuf;

use clap::Args;
use futures_util::future::{join_all, try_join_all};
use pgcapture_actors::agent::AgentHandle;
use pgcapture_engine::{lsn::Lsn, slot::reader_choice::ReaderMode};

use super::{
    context::{Bench, rounds},
    database::{Database, RUN_SLOT},
    measure::{Cost, CpuScope, resident_mib},
    node_side::{NodeSide, agent_failure, check_reader, limits},
    report::{Figures, Report},
    workload::Table,
};

const TRANSACTION_ROWS: u64 = 1_000;

/// Slots, walsenders and connections to allow on the server for each source, with room to spare.
const SERVER_LIMIT_PER_SOURCE: u64 = 8;

/// Arguments of `bench sources`.
#[derive(Args, Debug)]
pub(super) struct SourcesArgs {
    /// Number of sources.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(2..=128))]
    count: u64,
    /// Changes per source, half inserts and half updates.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(2..=1_000_000_000))]
    rows: u64,
    /// Where changes are decoded: slot, log (the WAL reader) or auto.
    #[arg(long, default_value_t = ReaderMode::Auto)]
    reader: ReaderMode,
    /// Number of rounds, of which the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Directory that contains the PostgreSQL binaries.
    #[arg(long, value_name = "DIR")]
    pg_bin: Option<PathBuf>,
}

pub(super) async fn run(args: &SourcesArgs, bench: &Bench) -> anyhow::Result<Report> {
    bench.step("starting PostgreSQL");
    let limit = ((args.count + 1) * SERVER_LIMIT_PER_SOURCE).to_string();
    let settings = [
        "max_replication_slots",
        "max_wal_senders",
        "max_connections",
    ]
    .map(|name| (name, limit.as_str()));
    let database = Database::start(args.pg_bin.as_deref(), &settings).await?;
    let wal = database
        .write_backlog(Table::Narrow, args.rows, TRANSACTION_ROWS, bench)
        .await?;
    let (mut figures, changes) = (Figures::with_baseline("one source"), args.rows * args.count);
    for (_, round) in rounds(args.runs) {
        bench.step(round);
        let (alone, _) = catch_up(&database, args.reader, 1, wal.end, bench).await?;
        figures.theirs.push(alone.rate(args.rows));
        let (cost, resident) = catch_up(&database, args.reader, args.count, wal.end, bench).await?;
        figures.ours.push(cost.rate(changes));
        figures.record("cpu_seconds_per_million", cost.per_million(changes));
        figures.record("peer_cpu_seconds_per_million", alone.per_million(args.rows));
        figures.record("rss_mib", resident);
    }
    let report = Report::new("sources")
        .param("sources", args.count)
        .param("reader", args.reader.as_str())
        .param("rows", args.rows);
    Ok(database.add_to_report(report, args.runs).figures(&figures))
}

/// Runs `count` sources until each has stored the end marker. Also returns the resident MiB at that time.
async fn catch_up(
    database: &Database,
    reader: ReaderMode,
    count: u64,
    end: Lsn,
    bench: &Bench,
) -> anyhow::Result<(Cost, f64)> {
    let mut sources = Vec::new();
    for number in 0..count {
        let slot = format!("{RUN_SLOT}_{number}");
        database.copy_slot(&slot).await?;
        sources.push((slot, NodeSide::open(bench)?));
    }
    let meter = CpuScope::Own.meter();
    let reading = sources.iter().map(async |(slot, node)| {
        let agent = node.capture_slot(slot, database.config.clone(), limits(reader));
        tokio::select! {
            done = node.wait_for_change(end) => done?,
            error = agent_failure(&agent) => return Err(error),
        }
        check_reader(&agent, reader).map(|()| agent)
    });
    let agents = try_join_all(reading).await?;
    let measured = (meter.read(), resident_mib());
    join_all(agents.iter().map(AgentHandle::drain)).await;
    drop(agents);
    for (slot, node) in sources {
        node.close().await;
        database.drop_slot(&slot).await?;
    }
    Ok(measured)
}

//! `bench sessions` and `bench stuck`: the cost of inactive consumers on one node. No PostgreSQL is
//! needed.
//!
//! Every session is a separate consumer of the same stream. In `sessions` the consumers are idle,
//! and one change at the end must reach all of them. In `stuck` they connect before the first
//! change and never read or acknowledge anything. The change log then grows by many GiB, and the
//! node's memory must not grow with it.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;

use super::{
    child::Child,
    context::Bench,
    hold,
    log::{TRANSACTION_CHANGES, fill},
    measure::{CpuScope, resident_mib, with_memory},
    node_side::{GatewayServer, NodeSide, STREAM},
    report::{Figures, Report},
};

/// Duration of the idle measurement.
const IDLE: Duration = Duration::from_secs(5);

/// Approximate size of one change in the change log, used to calculate how many to write.
const CHANGE_BYTES: u64 = 228;

const GIB: f64 = (1 << 30) as f64;

fn gib(text: &str) -> Result<f64, String> {
    let number = text.parse::<f64>().ok();
    let number = number.filter(|number| (0.001..=1024.0).contains(number));
    number.ok_or_else(|| "expected 0.001 to 1024".to_owned())
}

/// Arguments of `bench sessions`.
#[derive(Args, Debug)]
pub(super) struct SessionsArgs {
    /// Number of sessions.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
}

/// Arguments of `bench stuck`.
#[derive(Args, Debug)]
pub(super) struct StuckArgs {
    /// Amount to write to the change log, in GiB.
    #[arg(long, default_value_t = 10.0, value_parser = gib)]
    backlog_gib: f64,
    /// Number of stalled consumers.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
}

/// Opens `count` sessions sequentially and returns the elapsed seconds. They read from their
/// streams only if `reads` is set.
async fn open(served: &GatewayServer, count: u64, reads: bool) -> anyhow::Result<(Child, f64)> {
    let uris = (0..count).map(|number| format!("{STREAM}/{number}"));
    let order = hold::HoldSpec {
        nodes: vec![served.address().to_owned()],
        uris: uris.collect(),
        at_once: 1,
        tries: 1,
        kept: reads.then_some(usize::try_from(count)?),
    };
    order.start().await
}

/// `bench sessions`.
pub(super) async fn idle(args: &SessionsArgs, bench: &Bench) -> anyhow::Result<Report> {
    let (count, node) = (args.count, NodeSide::open(bench)?);
    let served = node.serve().await?;
    let before = resident_mib();
    bench.step(format!("opening {count} sessions"));
    let (mut child, seconds) = open(&served, count, true).await?;
    bench.step("idle");
    let meter = CpuScope::Own.meter();
    tokio::time::sleep(IDLE).await;
    let (percent, after) = (meter.read().busy() * 100.0, resident_mib());
    let kib = (after - before) * 1024.0 / count as f64;
    bench.result(&format!(
        "{count} sessions in {seconds:.1} s; {kib:.1} KiB each; when idle they use {percent:.1} % of a core"
    ));
    bench.step("sending one change to all sessions");
    fill(node.log.as_ref(), 1).await?;
    let reached: u64 = child.response().await?;
    ensure!(
        reached == count,
        "a change reached {reached} of {count} sessions"
    );
    child.end().await?;
    served.stop().await?;
    node.close().await;
    let mut figures = Figures::default();
    figures.ours.push(count as f64 / seconds);
    figures.record("rss_before_mib", before);
    figures.record("rss_mib", after);
    let report = Report::new("sessions").param("sessions", count);
    Ok(report.runs(1).figures(&figures))
}

/// `bench stuck`.
pub(super) async fn stuck(args: &StuckArgs, bench: &Bench) -> anyhow::Result<Report> {
    let node = NodeSide::open(bench)?;
    let served = node.serve().await?;
    let (child, _) = open(&served, args.count, false).await?;
    let before = resident_mib();
    let rows = (args.backlog_gib * GIB) as u64 / CHANGE_BYTES;
    bench.step(format!("writing {rows} changes"));
    let ((), peak) = with_memory(resident_mib, fill(node.log.as_ref(), rows)).await?;
    let written = node.log.tail().borrow().offset;
    bench.result(&format!("{before:.1} MiB before, {peak:.1} MiB at most"));
    child.end().await.context("a session did not stay open")?;
    served.stop().await?;
    node.close().await;
    Ok(Report::new("stuck")
        .param("rows", rows)
        .param("transaction_rows", TRANSACTION_CHANGES)
        .param("log_bytes", written)
        .param("sessions", args.count)
        .runs(1)
        .figure("rss_before_mib", before)
        .figure("rss_mib", peak))
}

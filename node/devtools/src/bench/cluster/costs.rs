//! Resource usage of cluster nodes over a time window, and duration statistics.

use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::time::Instant;

use crate::bench::{
    measure::{CpuScope, Meter, process_resident_mib},
    nodes::{self, Nodes},
    report::Report,
};

/// Resource usage of one node.
#[derive(Clone, Debug, Serialize)]
pub(super) struct NodeCost {
    pub(super) node: String,
    /// Resident memory at the end of the window.
    pub(super) rss_mib: f64,
    /// CPU time as a percentage of one core.
    pub(super) cpu_percent: f64,
}

/// Resource usage of the cluster during a time window.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Window {
    pub(super) nodes: Vec<NodeCost>,
    /// Rate of committed Raft entries.
    pub(super) proposals_per_second: f64,
    /// Encoded size of the cluster state, excluding committed positions and dumps.
    pub(super) state_bytes: u64,
}

impl Window {
    pub(super) fn text(&self) -> String {
        let nodes = self.nodes.iter();
        let nodes =
            nodes.map(|it| format!("{} {:.1} MiB {:.2} %", it.node, it.rss_mib, it.cpu_percent));
        let nodes: Vec<String> = nodes.collect();
        format!(
            "{}; {:.2} proposals/s",
            nodes.join(", "),
            self.proposals_per_second
        )
    }

    /// Adds this window's rows to the report.
    pub(super) fn add_to_report(&self, report: &mut Report, what: &str, aim: &str) {
        let proposals = format!("{:.2} proposals/s", self.proposals_per_second);
        report.line(what, proposals, "");
        for node in &self.nodes {
            let (memory, cpu) = (node.rss_mib, node.cpu_percent);
            let cost = format!("{memory:.1} MiB, {cpu:.2} % of a core");
            report.line(&format!("  {}", node.node), cost, aim);
        }
    }
}

/// Minimum, median and maximum of a set of durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Spans {
    first_ms: f64,
    median_ms: f64,
    last_ms: f64,
}

impl Spans {
    /// Returns zeros if `spans` is empty.
    pub(super) fn of(mut spans: Vec<Duration>) -> Self {
        spans.sort();
        let ms = |span: Option<&Duration>| span.map_or(0.0, |span| span.as_secs_f64() * 1e3);
        Self {
            first_ms: ms(spans.first()),
            median_ms: ms(spans.get(spans.len() / 2)),
            last_ms: ms(spans.last()),
        }
    }

    pub(super) fn text(&self) -> String {
        let (first, median, last) = (self.first_ms, self.median_ms, self.last_ms);
        format!("first {first:.0} ms, median {median:.0} ms, last {last:.0} ms")
    }
}

/// The start of a measurement window.
#[derive(Debug)]
pub(super) struct Mark {
    began: Instant,
    /// Index of the last applied Raft entry.
    applied: u64,
    /// One per node.
    meters: Vec<Meter>,
}

impl Mark {
    pub(super) async fn now(nodes: &Nodes) -> anyhow::Result<Self> {
        let each = nodes.all.iter().map(|node| Vec::from_iter(node.process()));
        Ok(Self {
            applied: max_metric(nodes, "pgcapture_raft_applied_index").await?,
            meters: each.map(|it| CpuScope::Processes(it).meter()).collect(),
            began: Instant::now(),
        })
    }

    /// Returns the resource usage since this mark.
    pub(super) async fn window(&self, nodes: &Nodes) -> anyhow::Result<Window> {
        let seconds = self.began.elapsed().as_secs_f64();
        let each = nodes.all.iter().zip(&self.meters).enumerate();
        let costs = each.map(|(index, (node, meter))| NodeCost {
            node: nodes::name(index),
            rss_mib: node.process().map_or(0.0, process_resident_mib),
            cpu_percent: meter.read().busy() * 100.0,
        });
        let costs = costs.collect();
        let applied = max_metric(nodes, "pgcapture_raft_applied_index").await?;
        Ok(Window {
            nodes: costs,
            proposals_per_second: applied.saturating_sub(self.applied) as f64 / seconds,
            state_bytes: max_metric(nodes, "pgcapture_raft_state_bytes").await?,
        })
    }
}

/// Leaves the nodes idle for `seconds` and returns their resource usage.
pub(super) async fn measure_idle(nodes: &Nodes, seconds: u64) -> anyhow::Result<Window> {
    let mark = Mark::now(nodes).await?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    mark.window(nodes).await
}

/// Reads a cluster state metric from the most up-to-date node. During the benchmark the metric only grows,
/// so that node has the highest value.
async fn max_metric(nodes: &Nodes, name: &str) -> anyhow::Result<u64> {
    let pages = nodes.all.iter().map(|node| node.page("/metrics"));
    let values = try_join_all(pages).await?;
    let values = values.iter().map(|page| metric(page, name));
    let values: Vec<u64> = values.collect::<anyhow::Result<_>>()?;
    Ok(values.into_iter().max().unwrap_or_default())
}

/// Finds a metric without labels.
fn metric(page: &str, name: &str) -> anyhow::Result<u64> {
    let mut lines = page.lines();
    let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.with_context(|| format!("a node does not report the metric {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_metric_is_found_by_its_whole_name() -> anyhow::Result<()> {
        let page = "HTTP/1.1 200 OK\r\n\r\n# TYPE a gauge\na_b 7\na{x=\"1\"} 8\na 9\n";
        assert_eq!((metric(page, "a")?, metric(page, "a_b")?), (9, 7));
        assert!(metric(page, "b").is_err());
        Ok(())
    }

    #[test]
    fn duration_statistics_report_first_median_and_last() {
        let ms = Duration::from_millis;
        let spans = Spans::of(vec![ms(9), ms(1), ms(4)]);
        assert_eq!(spans.text(), "first 1 ms, median 4 ms, last 9 ms");
        assert_eq!(Spans::of(Vec::new()), Spans::default());
    }
}

//! What the nodes of a cluster cost for a while, and how long things took.

use std::time::Duration;

use anyhow::Context as _;
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::time::Instant;

use crate::cli::bench::{
    measure::{Meter, Whose, process_resident_mib},
    nodes::{self, Nodes},
    report::Report,
};

/// What one node costs.
#[derive(Clone, Debug, Serialize)]
pub(super) struct NodeCost {
    /// Its name.
    pub(super) node: String,
    /// Resident memory at the end.
    pub(super) rss_mib: f64,
    /// Processor time, in parts of one core.
    pub(super) cpu_percent: f64,
}

/// What happened while nothing was asked of the nodes.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Window {
    /// Each node.
    pub(super) nodes: Vec<NodeCost>,
    /// Entries that the Raft group agreed on.
    pub(super) proposals_per_second: f64,
    /// Encoded size of the agreed state, without cursors and dumps.
    pub(super) state_bytes: u64,
}

impl Window {
    /// In words.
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

    /// Adds itself to a table.
    pub(super) fn tell(&self, report: &mut Report, what: &str, aim: &str) {
        let proposals = format!("{:.2} proposals/s", self.proposals_per_second);
        report.line(what, proposals, "");
        for node in &self.nodes {
            let (memory, cpu) = (node.rss_mib, node.cpu_percent);
            let cost = format!("{memory:.1} MiB, {cpu:.2} % of a core");
            report.line(&format!("  {}", node.node), cost, aim);
        }
    }
}

/// Some times, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Spans {
    first_ms: f64,
    median_ms: f64,
    last_ms: f64,
}

impl Spans {
    /// Zeros when there are none.
    pub(super) fn of(mut spans: Vec<Duration>) -> Self {
        spans.sort();
        let ms = |span: Option<&Duration>| span.map_or(0.0, |span| span.as_secs_f64() * 1e3);
        Self {
            first_ms: ms(spans.first()),
            median_ms: ms(spans.get(spans.len() / 2)),
            last_ms: ms(spans.last()),
        }
    }

    /// In words.
    pub(super) fn text(&self) -> String {
        let (first, median, last) = (self.first_ms, self.median_ms, self.last_ms);
        format!("first {first:.0} ms, median {median:.0} ms, last {last:.0} ms")
    }
}

/// A moment from which on costs are counted.
#[derive(Debug)]
pub(super) struct Mark {
    began: Instant,
    /// The last entry that the Raft group has applied.
    applied: u64,
    /// Of each node.
    meters: Vec<Meter>,
}

impl Mark {
    /// Begins to count.
    pub(super) async fn now(nodes: &Nodes) -> anyhow::Result<Self> {
        let each = nodes.all.iter().map(|node| Vec::from_iter(node.process()));
        Ok(Self {
            applied: agreed(nodes, "pgcapture_raft_applied_index").await?,
            meters: each.map(|it| Whose::Processes(it).meter()).collect(),
            began: Instant::now(),
        })
    }

    /// What it cost since then.
    pub(super) async fn window(&self, nodes: &Nodes) -> anyhow::Result<Window> {
        let seconds = self.began.elapsed().as_secs_f64();
        let each = nodes.all.iter().zip(&self.meters).enumerate();
        let costs = each.map(|(index, (node, meter))| NodeCost {
            node: nodes::name(index),
            rss_mib: node.process().map_or(0.0, process_resident_mib),
            cpu_percent: meter.read().busy() * 100.0,
        });
        let costs = costs.collect();
        let applied = agreed(nodes, "pgcapture_raft_applied_index").await?;
        Ok(Window {
            nodes: costs,
            proposals_per_second: applied.saturating_sub(self.applied) as f64 / seconds,
            state_bytes: agreed(nodes, "pgcapture_raft_state_bytes").await?,
        })
    }
}

/// Lets the nodes be for a while and returns what they cost.
pub(super) async fn rest(nodes: &Nodes, seconds: u64) -> anyhow::Result<Window> {
    let mark = Mark::now(nodes).await?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    mark.window(nodes).await
}

/// A metric of what was agreed on, which only grows here, from the node that knows most.
async fn agreed(nodes: &Nodes, name: &str) -> anyhow::Result<u64> {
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
    value.with_context(|| format!("a node does not tell {name}"))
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
    fn times_have_a_first_a_middle_and_a_last_one() {
        let ms = Duration::from_millis;
        let spans = Spans::of(vec![ms(9), ms(1), ms(4)]);
        assert_eq!(spans.text(), "first 1 ms, median 4 ms, last 9 ms");
        assert_eq!(Spans::of(Vec::new()), Spans::default());
    }
}

//! The speed of the console's pages, and the CPU time that an open page costs the nodes.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use pgcapture_harness::Node;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::costs::Spans;
use crate::bench::{nodes::Nodes, report::Report};

/// The pages whose size depends on the number of sources and consumers.
const PATHS: [&str; 5] = ["/", "/lag", "/sources", "/cluster", "/changes"];

const REQUESTS_PER_PATH: usize = 10;

/// How often the console's script updates an open page.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);

/// The files that a browser loads with the first page.
const ASSETS: [&str; 4] = [
    "console.css",
    "console.js",
    "icon.svg",
    "vendor/idiomorph.js",
];

#[derive(Debug, Serialize)]
pub(super) struct ConsoleCosts {
    /// The time until the overview and its assets have arrived, when no page was open before.
    first_page_ms: f64,
    first_page_kib: f64,
    pages: Spans,
    /// The CPU time of all nodes together, as a percentage of one core.
    closed_cpu_percent: f64,
    open_cpu_percent: f64,
}

impl ConsoleCosts {
    /// Measures for `seconds` without a visitor, and then as long with an open overview.
    pub(super) async fn measure(nodes: &Nodes, seconds: u64) -> anyhow::Result<Self> {
        let (node, period) = (nodes.first()?, Duration::from_secs(seconds));
        let meter = nodes.meter();
        sleep(period).await;
        let closed_cpu_percent = meter.read().busy() * 100.0;

        let began = Instant::now();
        let first_page_bytes = load_first_page(node).await?;
        let first_page_ms = began.elapsed().as_secs_f64() * 1e3;

        let (meter, began) = (nodes.meter(), Instant::now());
        while began.elapsed() < period {
            sleep(UPDATE_INTERVAL).await;
            get(node, "/").await?;
        }
        let open_cpu_percent = meter.read().busy() * 100.0;

        let mut pages = Vec::new();
        for path in PATHS.repeat(REQUESTS_PER_PATH) {
            let began = Instant::now();
            get(node, path).await?;
            pages.push(began.elapsed());
        }
        Ok(Self {
            first_page_ms,
            first_page_kib: first_page_bytes as f64 / 1024.0,
            pages: Spans::of(pages),
            closed_cpu_percent,
            open_cpu_percent,
        })
    }

    pub(super) fn add_to_report(&self, report: &mut Report) {
        let first = format!(
            "{:.0} ms, {:.0} KiB",
            self.first_page_ms, self.first_page_kib
        );
        report.line("  console, first page", first, "100 ms, 300 KiB");
        report.line("  console, later pages", self.pages.text(), "");
        let (closed, open) = (self.closed_cpu_percent, self.open_cpu_percent);
        let cpu = format!("{closed:.2} % of a core, {open:.2} % with an open page");
        report.line("  all nodes", cpu, "2 % more");
    }
}

/// Returns the number of bytes received.
async fn load_first_page(node: &Node) -> anyhow::Result<usize> {
    let mut page = get(node, "/").await?;
    // Until its first status sample is ready, the node sends a placeholder page, so retry.
    for _ in 0..REQUESTS_PER_PATH {
        if !page.contains("verdict") {
            page = get(node, "/").await?;
        }
    }
    ensure!(page.contains("verdict"), "the overview has no verdict");
    let base = page
        .split('"')
        .find_map(|it| it.strip_suffix("console.css"));
    let base = base.context("the overview has no style sheet")?;
    let mut bytes = page.len();
    for asset in ASSETS {
        bytes += get(node, &format!("{base}{asset}")).await?.len();
    }
    Ok(bytes)
}

async fn get(node: &Node, path: &str) -> anyhow::Result<String> {
    let response = node.page(path).await?;
    let status = response.lines().next().unwrap_or_default();
    ensure!(status.ends_with("200 OK"), "GET {path}: {status}");
    Ok(response)
}

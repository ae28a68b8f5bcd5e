//! Assertions on node output, either immediate or polled.

use pgcapture_harness::{Node, Result, until};
use serde_json::Value;

/// Retries a command until its result matches the expectation in `line`.
pub(crate) async fn until_runs(node: &Node, line: &str) -> Result<()> {
    until(line, async || {
        let ended = node.run(line).await;
        ended.map(drop).map_err(|error| format!("{error:#}"))
    })
    .await
}

/// Waits until the cluster's protocol version is at least `protocol`.
pub(crate) async fn until_protocol(node: &Node, protocol: u32) -> Result<()> {
    let is_so = |status: &Value| status["protocol"].as_u64() >= Some(protocol.into());
    node.until("cluster status", is_so).await.map(drop)
}

/// Checks that `/metrics` contains all of `wanted`.
pub(crate) async fn has_metrics(node: &Node, wanted: &[&str]) -> Result<()> {
    let page = node.page("/metrics").await?;
    for words in wanted {
        assert!(page.contains(words), "no {words}: {page}");
    }
    Ok(())
}

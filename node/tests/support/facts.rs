//! What nodes must say, at once or in time.

use pgcapture_world::{Node, Result, until};
use serde_json::Value;

/// Repeats a command until it ends as its line says.
pub(crate) async fn until_runs(node: &Node, line: &str) -> Result<()> {
    until(line, async || {
        let ended = node.run(line).await;
        ended.map(drop).map_err(|error| format!("{error:#}"))
    })
    .await
}

/// Waits until the cluster has agreed on this version of the protocol between nodes, or a newer one.
pub(crate) async fn speaks(node: &Node, protocol: u32) -> Result<()> {
    let is_so = |status: &Value| status["protocol"].as_u64() >= Some(protocol.into());
    node.until("cluster status", is_so).await.map(drop)
}

/// Checks that the page of metrics has all of these.
pub(crate) async fn has_metrics(node: &Node, wanted: &[&str]) -> Result<()> {
    let page = node.page("/metrics").await?;
    for words in wanted {
        assert!(page.contains(words), "no {words}: {page}");
    }
    Ok(())
}

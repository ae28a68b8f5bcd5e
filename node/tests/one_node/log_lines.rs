//! A node logs only a few lines.

use pgcapture_harness::{Node, Result};

use crate::PROGRAM;

/// Maximum number of log lines on the first start.
const FIRST_START_MAX: usize = 5;

#[tokio::test(flavor = "multi_thread")]
async fn the_first_start_logs_readiness_within_five_lines() -> Result<()> {
    let log = Node::start(PROGRAM).await?.stop().await?;
    let (start, _) = log
        .split_once("\"stopping")
        .expect("the node logs its shutdown");
    assert!(start.lines().count() <= FIRST_START_MAX + 1, "{log}");
    Ok(())
}

//! Logging of peer liveness: one line when a peer goes down and one when it comes back.

use pgcapture_engine::formats;
use pgcapture_harness::{Node, Result, until};

use crate::support::{assertions::until_protocol, clusters::three};

const DOWN: &str = "a node is down";
const BACK: &str = "a node is up again";

/// Returns whether a line reports a liveness change. Any node that stalls briefly, even during
/// startup, is reported as down and up again.
fn is_liveness_line(line: &str) -> bool {
    line.contains(DOWN) || line.contains(BACK)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_outage_logs_two_lines() -> Result<()> {
    let mut cluster = three().await?;
    // After this, the messages that a cluster logs only once have been logged.
    until_protocol(cluster.node(0), formats::PROTOCOL).await?;
    let (leader, _) = cluster.leader(0).await?;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let before = cluster.node(leader).log();
    let others = before.lines().filter(|line| !is_liveness_line(line));
    assert!(others.count() < 20, "{before}");
    let name = format!("\"node\":\"n{}\"", dead + 1);
    // Waits until the leader logs `words`. Returns its new lines, without the liveness lines about
    // the other two nodes.
    let output = async |node: &Node, words: &str| {
        until(words, async || {
            let new = node.log().split_off(before.len());
            let lines = new.lines();
            let lines = lines.filter(|line| !is_liveness_line(line) || line.contains(&name));
            let lines: Vec<String> = lines.map(str::to_owned).collect();
            let is_logged = lines.iter().any(|line| line.contains(words));
            is_logged.then_some(lines).ok_or(new)
        })
        .await
    };
    cluster.nodes[dead].kill().await?;
    output(cluster.node(leader), DOWN).await?;
    // The other nodes keep running and try to reach the killed node ten times a second.
    for _ in 0..10 {
        cluster.leader(other).await?;
    }
    let new = output(cluster.node(leader), DOWN).await?;
    assert_eq!(new.len(), 1, "{new:#?}");
    cluster.nodes[dead].start_again().await?;
    let new = output(cluster.node(leader), BACK).await?;
    assert_eq!(new.len(), 2, "{new:#?}");
    Ok(())
}

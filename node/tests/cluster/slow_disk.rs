//! Slow disk syncs on a node must not trigger Raft elections.

use std::fs;

use pgcapture_harness::{Cluster, Node, Result, Server, SyncFaults};

use crate::{PROGRAM, T, support::clusters::memory};

/// Sync latency of a bad disk. It is longer than the election timeout.
const SLOW_MS: &str = "700";

/// Cluster state changes that are committed in sequence while the disk is slow.
const CHANGES: &str = "source pause shop\nsource resume shop\n";
const TIMES: usize = 6;

/// More elections than this count as an election storm.
const ELECTIONS_MAX: u64 = 2;

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_leader_disk_causes_no_election_storm() -> Result<()> {
    let syncs = [SyncFaults::new()?, SyncFaults::new()?, SyncFaults::new()?];
    // Use an in-memory directory so that syncs take only the injected delay.
    let memory = memory()?;
    let node = Node::setup(PROGRAM).within(memory.path());
    let nodes = syncs.iter().map(|syncs| syncs.preload(node.clone()));
    let cluster = Cluster::start(Server::setup(), nodes.collect()).await?;
    cluster.captures(T, "").await?;
    let (leading, before) = cluster.leader(0).await?;
    let via = (leading + 1) % 3;
    fs::write(syncs[leading].control_file("slow"), SLOW_MS)?;
    cluster.node(via).run(&CHANGES.repeat(TIMES)).await?;
    let (_, after) = cluster.leader(via).await?;
    assert!(syncs[leading].control_file("was_slow").exists());
    let terms = after - before;
    assert!(terms <= ELECTIONS_MAX, "{terms} terms with a slow leader");
    // There must be no election storm either when every node's disk is slow.
    for syncs in &syncs {
        fs::write(syncs.control_file("slow"), "150")?;
    }
    cluster.node(via).run(&CHANGES.repeat(TIMES)).await?;
    let (_, last) = cluster.leader(via).await?;
    for syncs in &syncs {
        assert!(
            syncs.control_file("was_slow").exists(),
            "every disk was slow"
        );
    }
    let terms = last - after;
    assert!(terms <= ELECTIONS_MAX, "{terms} terms with slow disks");
    Ok(())
}

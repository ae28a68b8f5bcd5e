//! Damaged node files are never applied. They are rejected with a next step, or replaced with data
//! from other nodes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use pgcapture_actors::consensus::Consensus as _;

use super::harness::{TestHost, add_source, addresses, three_nodes, voters};

/// Returns a node's snapshot files, sorted by name.
fn snapshots(host: &TestHost) -> Vec<PathBuf> {
    let folder = fs::read_dir(host.folder.path().join("snapshots")).unwrap();
    let mut files: Vec<_> = folder.map(|entry| entry.unwrap().path()).collect();
    files.sort_unstable();
    files
}

fn flip_in_the_middle(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_store_is_rejected_and_the_node_can_rejoin() {
    let (mut hosts, mut nodes) = three_nodes().await;
    nodes[0].propose(add_source("shop")).await.unwrap();
    nodes.pop().unwrap().kill().await;
    let host = hosts.pop().unwrap();
    let store = host.folder.path().join("node.redb");
    let bytes = fs::read(&store).unwrap();
    // First a truncated file, then garbage of the original length.
    let peers = addresses(&hosts);
    for damaged in [
        bytes[..bytes.len() - 4_097].to_vec(),
        vec![0x5a; bytes.len()],
    ] {
        fs::write(&store, damaged).unwrap();
        let error = host.start(&peers).rejected().await;
        assert!(error.to_string().starts_with("PGC-N05: "), "{error}");
        let file = store.display().to_string();
        assert!(error.to_string().contains(&file), "{error}");
        let next = error.error_code().next;
        assert!(next.contains("pgcapture cluster remove NAME"), "{next}");
    }
    // Follow the error's advice.
    nodes[1]
        .run(|raft| Box::pin(async move { raft.remove("n3").await }))
        .await
        .unwrap();
    let mut reset = host;
    reset.folder = tempfile::tempdir().unwrap();
    let back = reset.start(&peers).ready().await;
    assert!(back.raft.state().borrow().sources.contains_key("shop"));
    back.wait("three voters again", |status| voters(status) == 3)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_corrupt_snapshots_still_catches_up_its_peers() {
    let first = TestHost::new("n1");
    let hosts = [first, TestHost::new("n2"), TestHost::new("n3")];
    let alone = hosts[0].start(&[]).ready().await;
    alone.propose(add_source("shop")).await.unwrap();
    alone.kill().await;
    let peers = addresses(&hosts);
    let first = hosts[0].start(&peers);
    let second = hosts[1].start(&peers).ready().await;
    let first = first.ready().await;
    // Some of the first node's state is in no Raft log, so the second node received it in a snapshot.
    let files = snapshots(&hosts[0]);
    assert!(!files.is_empty());
    first.kill().await;
    second.kill().await;
    let halves = |host: &TestHost| {
        for file in snapshots(host) {
            flip_in_the_middle(&file);
        }
        // Add a truncated snapshot whose name makes it the newest.
        let newest = host
            .folder
            .path()
            .join("snapshots/99999999999999999999.snapshot");
        fs::write(newest, b"PGCSNAP\x01half").unwrap();
    };
    halves(&hosts[0]);
    halves(&hosts[1]);
    let first = hosts[0].start(&peers);
    let second = hosts[1].start(&peers).ready().await;
    let first = first.ready().await;
    let third = hosts[2].start(&peers).ready().await;
    third.until_source("shop").await;
    assert!(first.raft.state().borrow().sources.contains_key("shop"));
    assert!(second.raft.state().borrow().sources.contains_key("shop"));
}

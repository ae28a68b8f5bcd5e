//! A leader whose disk is full does not prevent the other nodes from committing.

use pgcapture_actors::consensus::Consensus as _;
use pgcapture_engine::cluster::{Command, Source};
use pgcapture_harness::Disk;

use super::harness::{TestHost, add_source, leader, start_all};
use crate::{support::source, wait::with_timeout};

/// Returns a command that adds a source with a large definition.
fn large_source(name: &str) -> Command {
    Command::AddSource(Box::new(Source {
        tables: vec!["x".repeat(60_000)],
        ..source(name)
    }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_with_a_full_disk_steps_down_and_catches_up_later() {
    let hosts: Vec<TestHost> = ["n1", "n2", "n3"].map(TestHost::new).into();
    let disks: Vec<Disk> = hosts
        .iter()
        .map(|host| Disk::mount(host.folder.path(), "24m").unwrap())
        .collect();
    let nodes = start_all(&hosts).await;
    let full = leader(&nodes).await;
    let other = &nodes[(full + 1) % 3];
    disks[full].fill().unwrap();
    let mut number = 0;
    let yielded = async {
        // Proposals may fail during the handover. The leader's disk still has room for some of
        // them.
        loop {
            let proposed = other.propose(large_source(&format!("s{number}"))).await;
            number += 1;
            let status = other.raft.status();
            let leads = status
                .leader
                .is_some_and(|leads| leads != nodes[full].name());
            if leads && proposed.is_ok() {
                return;
            }
        }
    };
    with_timeout("another one leads", yielded).await;
    // The other nodes keep committing without it.
    other.commit(add_source("after")).await.unwrap();
    assert!(
        !nodes[full]
            .raft
            .state()
            .borrow()
            .sources
            .contains_key("after")
    );

    disks[full].empty().unwrap();
    nodes[full].until_source("after").await;
    for node in nodes {
        node.kill().await;
    }
}

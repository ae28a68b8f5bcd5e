//! `doctor` on a cluster: it reaches every node through one, and stays useful without a quorum.

use std::fs;

use pgcapture_harness::{Node, Result};
use rustix::process::Signal;
use serde_json::Value;

use super::tls::{create_ca, flags, issue};
use crate::{
    PROGRAM,
    support::{
        clusters::{LONG_TIMEOUTS, captured, node_without_peer},
        doctor::{Report, until_found},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn the_last_node_of_a_cluster_still_checks_the_source() -> Result<()> {
    let (mut cluster, owner, other) = captured("").await?;
    let healthy = "D01 passed\nD11 passed\nD40 warning share a host\nD41 passed";
    let report = until_found(cluster.node(other), "", healthy).await?;
    let disks = report.findings().filter(|it| it["check"] == "D36");
    let nodes: std::collections::BTreeSet<_> = disks.map(|it| it["subject"].to_string()).collect();
    assert_eq!(nodes.len(), 3, "{report:#?}");

    // Kill the third node first, so that no quorum is left to move the source away from its frozen owner.
    cluster.nodes[(other + 1) % 3].kill().await?;
    cluster.node(owner).signal(Signal::STOP)?;
    let node = cluster.node(other);
    let broken = "D01 passed\nD01 note could not run the checks\nD12 passed\nD36 not_run\n\
                  D37 warning cannot reach\nD40 not_run\nD41 error";
    let report = Report::of(node, "--bundle $FOLDER/bundle.json").await;
    cluster.node(owner).signal(Signal::CONT)?;
    report?.expect(broken)?;
    let bundle: Value = serde_json::from_slice(&fs::read(node.file("bundle.json"))?)?;
    assert_eq!(bundle["nodes"].as_array().map(Vec::len), Some(1));
    assert!(
        bundle["missing"][format!("node n{}", owner + 1)].is_string(),
        "{}",
        bundle["missing"]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_waits_for_its_peers_is_the_finding() -> Result<()> {
    let (node, _peer) = node_without_peer()?;
    until_found(&node, "", "D41 error is waiting\nD01 not_run")
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_files_that_would_lock_a_node_out_are_found() -> Result<()> {
    let (certs, foreign) = (create_ca().await?, create_ca().await?);
    let mut setups = Vec::new();
    for name in ["n1", "n2"] {
        let block = issue(&certs, name).await?;
        setups.push(Node::setup(PROGRAM).config(&block).config(LONG_TIMEOUTS));
    }
    let nodes = pgcapture_harness::NodeSetup::start_together(setups).await?;
    let only = format!(
        "--only certificates,topology {}",
        flags(&certs, "operator", &certs)
    );
    until_found(&nodes[0], &only, "D39 passed node n2\nD40 warning 2 voters").await?;

    fs::write(certs.file("n2.key"), "not a key")?;
    until_found(&nodes[0], &only, "D39 error cannot be loaded").await?;

    // Replace n2's certificate with one from another CA. The nodes' existing connection stays open.
    foreign
        .run("cert issue n2 --host localhost --dir $FOLDER")
        .await?;
    for file in ["n2.crt", "n2.key"] {
        fs::copy(foreign.file(file), certs.file(file))?;
    }
    let found = "D39 error does not accept";
    until_found(&nodes[0], &only, found).await.map(drop)
}

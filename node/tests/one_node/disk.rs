//! Problems with a node's local environment: its configuration, data directory and disk.

use std::{fs, path::Path};

use pgcapture_harness::{Disk, Harness, Node, Port, Result, Server};

use crate::{
    PROGRAM, T,
    support::assertions::{has_metrics, until_runs},
};

/// Starts a server and a node that has a dedicated small disk and small, uncompressed segments.
pub(crate) async fn harness_on_disk() -> Result<(Harness, Disk)> {
    let node = Node::setup(PROGRAM)
        .config("[log]\nsegment = \"1MiB\"\nqueue = \"1MiB\"\ncompress = false");
    let mut node = node.create()?;
    fs::create_dir(node.data())?;
    let disk = Disk::mount(&node.data(), "24m")?;
    node.start_again().await?;
    Ok((Harness::with(Server::start().await?, node)?, disk))
}

async fn free_bytes(node: &Node) -> Result<u64> {
    let page = node.page("/metrics").await?;
    let mut lines = page.lines();
    let value = lines.find_map(|line| line.strip_prefix("pgcapture_data_dir_free_bytes "));
    Ok(value.unwrap_or("missing").parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_blocks_the_source_and_loses_nothing() -> Result<()> {
    let (mut harness, disk) = harness_on_disk().await?;
    harness.captures(T, "").await?;
    let Harness { server, node, .. } = &harness;
    server.sql("INSERT INTO t VALUES (1)").await?;
    harness.caught_up().await?;
    // Without a consumer that still needs the rows, the change log would delete them early.
    let _lacking = node.join("shop", &[]).await?;
    assert!(free_bytes(node).await? > 12 << 20);
    disk.fill()?;
    let insert = "INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series(2, 8000) i";
    server.sql(insert).await?;
    node.until_diagnostic("shop", "PGC-L01").await?;
    let reported =
        "cluster health # 3: source shop is blocked: PGC-L01 … the disk of node n1 is full";
    until_runs(node, reported).await?;
    has_metrics(node, &["pgcapture_data_dir_size_bytes 25165824\n"]).await?;
    assert!(free_bytes(node).await? < 4 << 20);
    let ready = node.page("/readyz").await?;
    assert!(
        ready.contains("the disk of this node is full: PGC-L01"),
        "{ready}"
    );
    let confirmed = node.until_state("shop", "blocked").await?.confirmed_lsn;
    node.run("stream show shop # blocked").await?;
    let status = node.source("shop").await?.status.unwrap_or_default();
    assert_eq!(status.confirmed_lsn, confirmed);
    disk.empty()?;
    assert!(harness.logged_ids().await?.into_iter().eq(1..=8_000));
    harness.node.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_directory_is_refused_with_its_path() -> Result<()> {
    let node = Node::setup(PROGRAM).create()?;
    fs::create_dir(node.data())?;
    let disk = Disk::mount(&node.data(), "4m")?;
    disk.make_read_only()?;
    let data = node.data().display().to_string();
    let start = format!("start -c $CONFIG # 1: PGC-N03 … {data}");
    node.run(&start).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_that_is_in_use_or_has_a_newer_format_is_rejected() -> Result<()> {
    let mut node = Node::start(PROGRAM).await?;
    let beside = "start -c $CONFIG --listen 127.0.0.1:0 --metrics 127.0.0.1:0 # 1: PGC-N01";
    node.run(beside).await?;
    node.stop().await?;
    set_format(&node.data().join("node.redb"), 99)?;
    node.run("start -c $CONFIG # 1: PGC-N02 … 99").await?;
    Ok(())
}

/// Overwrites the store's format version, to simulate a newer release.
fn set_format(file: &Path, version: u32) -> Result<()> {
    let database = redb::Database::create(file)?;
    let transaction = database.begin_write()?;
    let meta = redb::TableDefinition::<&str, u32>::new("meta");
    transaction.open_table(meta)?.insert("format", version)?;
    Ok(transaction.commit()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_configuration_is_reported_with_its_location() -> Result<()> {
    let node = Node::setup(PROGRAM).create()?;
    let bare = node.configuration()?;
    let unused_port = Port::reserve()?;
    let url = format!("postgres://u:canary@{}/d", unused_port.address());
    let with_password = format!("[source.shop]\nurl = \"{url}\"\n");
    for (more, expected_text) in [
        ("[limits]\nsesions = 5\n", "did you mean … sessions"),
        ("[limits]\nsessions = \"many\"\n", "limits.sessions"),
        ("[limits]\nmax_row = \"5 parsecs\"\n", "limits.max_row"),
        (
            "[log]\nsegment = \"64MiB\"\n[log.retention]\nsize = \"64MiB\"\n",
            "log.retention.size … 128MiB",
        ),
        (
            "[agent]\ncatch_up_above = \"1MiB\"\nfollow_below = \"1MiB\"\n",
            "agent.follow_below",
        ),
        (with_password.as_str(), "password … env:NAME"),
        ("not toml", "TOML"),
    ] {
        node.configure(&format!("{bare}{more}"))?;
        for command in ["start", "config check"] {
            let rejected = format!("{command} -c $CONFIG # 2: pgcapture.toml: … {expected_text}");
            let rejected = node.run(&rejected).await?;
            assert!(!rejected.stderr.contains("canary"), "{rejected:?}");
        }
    }
    assert!(!node.data().exists(), "nothing was started");
    Ok(())
}

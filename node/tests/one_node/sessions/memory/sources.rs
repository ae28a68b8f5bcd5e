//! `limits.memory` holds when many sources catch up at once, and rows and jobs that cannot fit are refused.

use pgcapture_harness::{Harness, Node, Result, Server};

use super::{
    assert_within_limit, limit_mib, limited, limits, read_until, row_bytes_max, run_each, sized,
};
use crate::{PROGRAM, T, support::setups::captured_by};

/// Restarts a node whose sources all have the rows of `fill` as their backlog.
async fn catch_up(reader: &str, fill: &str, rows: i64) -> Result<()> {
    let sources = sized(6, 24);
    let server = Server::setup()
        .setting("max_replication_slots", "100")
        .setting("max_wal_senders", "100")
        .setting("max_connections", "300");
    let mut harness = Harness::bare(server, limited()).await?;
    harness.server.sql(T).await?;
    let url = harness.server.url("postgres");
    for number in 0..sources {
        let add = format!("source add n{number} --url {url} --tables public.t --reader {reader}");
        harness.node.run(&add).await?;
    }
    harness.node.stop().await?;
    harness.server.sql(fill).await?;
    harness.node.start_again().await?;
    let node: &Node = &harness.node;
    run_each(
        node,
        sources,
        "source show NAME --until caught-up --timeout 10m",
    )
    .await?;
    let read = read_until(node.channel()?, "n0/reader", "earliest", rows).await?;
    assert!(read.into_iter().eq(1..=rows));
    assert_within_limit(node).await
}

async fn catch_up_on_large_rows(reader: &str) -> Result<()> {
    let (rows, bytes) = sized((2, 7_000_000), (4, 10_000_000));
    let fill = format!("INSERT INTO t SELECT generate_series(1, {rows}), repeat('x', {bytes})");
    catch_up(reader, &fill, rows).await
}

#[tokio::test(flavor = "multi_thread")]
async fn slot_readers_take_turns_at_large_rows() -> Result<()> {
    catch_up_on_large_rows("slot").await
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_readers_take_turns_at_large_rows() -> Result<()> {
    catch_up_on_large_rows("log").await
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_readers_share_the_memory_for_open_transactions() -> Result<()> {
    let fill = "INSERT INTO t SELECT generate_series(1, 8000), repeat('x', 1900)";
    catch_up("log", fill, 8_000).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_cannot_fit_halts_its_source_until_the_limit_is_raised() -> Result<()> {
    let mut harness = captured_by(Node::setup(PROGRAM).config(&limits())).await?;
    harness.node.run("source set shop --reader log").await?;
    let bytes = row_bytes_max() + 1;
    harness
        .server
        .sql(&format!("INSERT INTO t VALUES (1, repeat('x', {bytes}))"))
        .await?;
    let status = harness.node.until_state("shop", "halted").await?;
    let diagnostic = status.trouble.unwrap_or_default();
    assert!(diagnostic.next.contains("limits.memory"), "{diagnostic:?}");
    assert_within_limit(&harness.node).await?;
    let limit = format!("{}MiB", limit_mib());
    let raised = harness.node.configuration()?.replace(&limit, "512MiB");
    harness.node.configure(&raised)?;
    harness.node.crash().await?;
    assert_eq!(
        read_until(harness.node.channel()?, "shop/reader", "earliest", 1).await?,
        [1]
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_does_not_fit_is_rejected() -> Result<()> {
    let node = Node::setup(PROGRAM).config("[limits]\nmemory = \"128MiB\"");
    let (harness, copies) = tokio::try_join!(captured_by(node), Server::start())?;
    let add = |number| {
        let url = copies.url(&format!("n{number}"));
        format!("replica add n{number} --source shop --follow --url {url}")
    };
    for number in 0..6 {
        copies.sql(&format!("CREATE DATABASE n{number}")).await?;
    }
    let fitting = Vec::from_iter((0..5).map(add)).join("\n");
    let lines = format!("{fitting}\n{} # 3: PGC-N22 … 139\n{}", add(5), add(2));
    harness.node.run(&lines).await.map(drop)
}

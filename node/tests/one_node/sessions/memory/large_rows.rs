//! `limits.memory` holds when large rows go to logical replicas, dumps, forwarded sessions
//! and readers of a missing range.

use futures_util::future::try_join_all;
use pgcapture_harness::{Capture, Cluster, Harness, Node, Result, Server, Session, until};
use serde_json::Value;

use super::{
    assert_within_limit, backlog, insert, limited, limits_with_rows_of, metric, narrow_channel,
    open, read_until, run_each, sized,
};
use crate::{
    PROGRAM, T,
    support::{clusters::LONG_TIMEOUTS, setups::captured_by},
};

#[tokio::test(flavor = "multi_thread")]
async fn logical_replicas_take_turns_at_large_rows_while_most_are_locked() -> Result<()> {
    let (replicas, row_bytes) = sized((3, 7_000_000), (12, 10_000_000));
    let (ids, _) = backlog();
    let (harness, copies) = tokio::try_join!(captured_by(limited()), Server::start())?;
    let mut sessions = Vec::new();
    for name in (0..replicas).map(|number| format!("n{number}")) {
        copies.sql(&format!("CREATE DATABASE {name}")).await?;
        let url = copies.url(&name);
        let add =
            format!("replica add {name} --source shop --follow --url {url}\nreplica pause {name}");
        harness.node.run(&add).await?;
        sessions.push(copies.session(&name).await?);
    }
    insert(&harness.server, &harness.node, &ids, row_bytes).await?;
    let (locked, free) = sessions.split_at(replicas - 1);
    for session in locked {
        session.sql("BEGIN; LOCK t").await?;
    }
    let node = &harness.node;
    run_each(node, locked.len(), "replica resume NAME").await?;
    let is_room_taken = "SELECT count(*) >= 1 FROM pg_locks WHERE NOT granted";
    copies.until(is_room_taken, "t").await?;
    node.run(&format!("replica resume n{}", locked.len()))
        .await?;
    let (query, wanted) = (
        "SELECT coalesce(sum(octet_length(v)), 0) FROM t",
        (ids.len() * row_bytes).to_string(),
    );
    let until_complete = async |session: &Session| {
        until(query, async || {
            let bytes = session.value(query).await.map_err(|it| it.to_string())?;
            (bytes == wanted).then_some(()).ok_or(bytes)
        })
        .await
    };
    until_complete(&free[0]).await?;
    assert!(metric(node, "pgcapture_memory_evictions_total").await? > 0.0);
    let is_blocked = |it: &Value| it["state"] == "retrying" && it["trouble"]["code"] == "PGC-A17";
    let lists_lock = |it: &Value| it.as_array().is_some_and(|all| all.iter().any(is_blocked));
    node.until("replica ls", lists_lock).await?;
    for session in locked {
        session.sql("COMMIT").await?;
    }
    for session in locked {
        until_complete(session).await?;
    }
    assert_within_limit(&harness.node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn dumps_take_turns_at_very_large_rows() -> Result<()> {
    let (consumers, rows, row_bytes) = sized((2, 4, 10_000_000), (6, 6, 32_000_000));
    let node = Node::setup(PROGRAM).config(&limits_with_rows_of(32));
    let harness = Harness::bare(Server::setup(), node).await?;
    let fill = format!("INSERT INTO t SELECT generate_series(1, {rows}), repeat('x', {row_bytes})");
    harness.captures(&format!("{T}; {fill}"), "").await?;
    let node = &harness.node;
    let url = harness.server.url("postgres");
    let add = format!("replica add r1 --source shop --kind source --url {url} --max-ranges 64");
    node.run(&add).await?;
    let start = "consumer seek shop/NAME --to latest --yes
                 dump start shop --table t --consumer NAME --detach";
    run_each(node, consumers, start).await?;
    let reading = (0..consumers).map(async |number| {
        let uri = format!("shop/n{number}");
        let read = read_until(node.channel()?, &uri, "latest", rows).await?;
        assert!(read.into_iter().eq(1..=rows), "{uri}");
        Result::<()>::Ok(())
    });
    try_join_all(reading).await?;
    assert_within_limit(node).await
}

async fn captured_cluster(options: &str) -> Result<(Cluster, usize)> {
    let nodes = vec![limited().config(LONG_TIMEOUTS); 3];
    let cluster = Cluster::start(Server::setup(), nodes).await?;
    cluster.captures(T, options).await?;
    let owner = cluster.owner().await?;
    Ok((cluster, owner))
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_of_a_missing_range_wait_for_memory() -> Result<()> {
    let (consumers, rows, row_bytes) = sized((20, 4, 6_000_000), (400, 40, 10_000_000));
    let (mut cluster, owner) =
        captured_cluster("--wal-budget 8MiB --wal-alert 25% --wal-policy spill").await?;
    let (server, via) = (&cluster.server, (owner + 1) % 3);
    cluster
        .node(via)
        .run("consumer seek shop/reader --to latest --yes")
        .await?;
    let ids: Vec<i64> = (1..=rows).collect();
    let starts = insert(server, cluster.node(owner), &ids, row_bytes).await?;
    // More WAL than the budget makes the slot advance, so that only the owner has the rows.
    let end = server.value("SELECT pg_current_wal_insert_lsn()").await?;
    let fill = "CREATE SCHEMA other; \
                CREATE TABLE other.filler AS SELECT repeat('x', 1000) FROM generate_series(1, 12000)";
    server.sql(fill).await?;
    let advanced = format!("SELECT confirmed_flush_lsn > '{end}' FROM pg_replication_slots");
    server.until(&advanced, "t").await?;
    cluster.nodes[owner].stop().await?;
    let successor = cluster.owner_after(owner).await?;
    cluster.nodes[owner].start_again().await?;
    // The row after the missing range is large too, and no reader may hold it while it waits.
    let node = cluster.node(successor);
    insert(&cluster.server, node, &[rows + 1], row_bytes).await?;

    let mut stalled = Vec::new();
    for (number, start) in starts.iter().cycle().take(consumers).enumerate() {
        let uri = format!("shop/stalled-{number}");
        stalled.push(open(narrow_channel(node)?, &uri, start).await?);
    }
    let read = read_until(node.channel()?, "shop/reader", "latest", rows + 1).await?;
    assert!(read.into_iter().eq(1..=rows + 1));
    assert!(metric(node, "pgcapture_memory_waits_total").await? > 0.0);
    assert_within_limit(node).await?;
    assert_within_limit(cluster.node(owner)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; CONTRIBUTING.md has the command"]
async fn a_node_that_forwards_stalled_sessions_holds_little_of_their_rows() -> Result<()> {
    let (consumers, row_bytes) = sized((40, 8_000_000), (400, 10_000_000));
    let (ids, _) = backlog();
    let (cluster, owner) = captured_cluster("").await?;
    let (owner, other) = (cluster.node(owner), cluster.node((owner + 1) % 3));
    let starts = insert(&cluster.server, owner, &ids, row_bytes).await?;
    let (channel, mut sessions) = (owner.channel()?, Vec::new());
    for (number, start) in starts.iter().cycle().take(consumers).enumerate() {
        // The first session makes its node the subscription's owner, and has no credit for rows.
        let uri = format!("shop/stalled-{number}");
        let parameters = [("Start", start.clone().into()), ("Credits", 0.into())];
        let first = Capture::open(channel.clone(), &uri, &parameters);
        sessions.push(first.await?);
        owner.until_joined(&uri).await?;
        sessions.push(open(narrow_channel(other)?, &uri, start).await?);
    }
    let last = ids[ids.len() - 1];
    let read = read_until(owner.channel()?, "shop/reader", "earliest", last).await?;
    assert_eq!(read, ids);
    let own_rows = metric(other, "pgcapture_memory_reserved_bytes").await?;
    assert!(own_rows < 1e6, "the sessions were not forwarded");
    assert_within_limit(other).await?;
    assert_within_limit(owner).await
}

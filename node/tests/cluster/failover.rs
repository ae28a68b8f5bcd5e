//! Failover tests: a source's owner is killed, stops or hands the source over, and consumers on
//! other nodes continue.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use anyhow::ensure;
use pgcapture_harness::{
    Cluster, Consumer, Load, Node, Numbers, Port, Result, SOURCE, Writer, id, until,
};
use rustix::process::Signal;
use serde_json::Value;
use tonic::Code;

use crate::support::{
    assertions::until_runs,
    clusters::{captured, memory, take_in_order, three, three_within},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_on_another_node_continues_when_source_owners_are_killed() -> Result<()> {
    let (mut cluster, _, reader) = captured("").await?;
    let mut consumer = cluster.node(reader).join("shop", &[]).await?;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    let mut seen = 0;
    for _ in 0..3 {
        let written = writer.more().await?;
        take_in_order(&mut consumer, seen + 1, written).await?;
        seen = written;
        let owner = cluster.owner().await?;
        if owner == reader {
            break;
        }
        cluster.nodes[owner].kill().await?;
        cluster.owner_after(owner).await?;
        let written = writer.more().await?;
        take_in_order(&mut consumer, seen + 1, written).await?;
        seen = written;
        cluster.nodes[owner].start_again().await?;
    }
    let last = writer.stop().await?;
    take_in_order(&mut consumer, seen + 1, last).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_owner_loses_its_source_only_after_the_configured_timeout() -> Result<()> {
    let (cluster, owner, _) = captured("").await?;
    cluster.node(owner).signal(Signal::STOP)?;
    let frozen = Instant::now();
    cluster.owner_after(owner).await?;
    // The configured timeout is 4.3 s from the last heartbeat. The default is 1.5 s.
    let took = frozen.elapsed();
    assert!(took > Duration::from_millis(2_500), "{took:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_the_source_owner_causes_no_loss_or_duplicates() -> Result<()> {
    let mut cluster = three().await?;
    Writer::create_tables(&cluster.server).await?;
    cluster.captures("", "").await?;
    let nodes: Vec<_> = cluster.nodes.iter().collect();
    let consumer = Consumer::of(SOURCE).open(&nodes).await?;
    let mut writer = Writer::start(&cluster.server.url("postgres"), Load::default());
    writer.commits(50).await?;
    let owner = cluster.owner().await?;
    cluster.nodes[owner].kill().await?;
    writer.commits(50).await?;
    writer.stop().await?;
    consumer.compare(&writer, &cluster.server).await?;
    cluster.nodes[owner].start_again().await
}

#[tokio::test(flavor = "multi_thread")]
async fn source_add_returns_once_a_remote_owner_starts_reading() -> Result<()> {
    // The command waits only five seconds for the owner to start reading.
    let memory = memory()?;
    let cluster = three_within(&memory).await?;
    let mut owners = BTreeSet::new();
    for number in 1..=3 {
        let table = format!("CREATE TABLE t{number} (id bigint PRIMARY KEY)");
        cluster.server.sql(&table).await?;
        let add = format!("source add s{number} --url $URL --tables public.t{number}");
        let added = cluster.node(0).json(&add).await?;
        // From its local state alone, the node that received the command would report "starting"
        // for another node's source.
        assert_eq!(added["state"], "following", "{added}");
        owners.extend(added["owner"].as_str().map(str::to_owned));
    }
    assert_eq!(owners.len(), 3, "each node owns one source: {owners:?}");

    // Any node forwards these commands to the leader.
    let (leader, term) = cluster.leader(0).await?;
    let (successor, via) = ((leader + 1) % 3, cluster.node((leader + 2) % 3));
    // A node that stalls briefly loses its sources and is assigned none, which changes the planned
    // moves. Retry in that case.
    until("two of three sources to leave n1", async || {
        let spread = gather_and_spread(via).await;
        spread.map_err(|error| format!("{error:#}"))
    })
    .await?;
    let name = format!("n{}", successor + 1);
    let transfer = format!("cluster transfer {name} # {name} is the leader in term");
    until_runs(via, &transfer).await?;
    let (_, next) = cluster.leader(successor).await?;
    assert!(next > term, "term {next} after {term}");
    let all_follow =
        |slots: &Value| (0..3).all(|index: usize| slots[index]["state"] == "following");
    via.until("slot ls", all_follow).await?;
    Ok(())
}

/// Moves all three sources to the first node, then checks that a rebalance matches its dry run.
async fn gather_and_spread(node: &Node) -> Result<()> {
    node.run("slot move s1 n1\nslot move s2 n1\nslot move s3 n1")
        .await?;
    let planned = node.rows("slot rebalance --dry-run").await?;
    let leaving = planned.iter().filter(|it| it["from"] == "n1");
    let heirs: BTreeSet<_> = leaving.filter_map(|it| it["to"].as_str()).collect();
    let is_even = planned.len() == 2 && heirs.into_iter().eq(["n2", "n3"]);
    ensure!(is_even, "planned: {planned:?}");
    let moved = node.rows("slot rebalance").await?;
    ensure!(moved == planned, "{moved:?}, planned: {planned:?}");
    node.run("slot rebalance # already balanced").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_can_be_shown_moved_and_removed_while_its_owner_is_down() -> Result<()> {
    let (mut cluster, owner, consumer_owner) = captured("").await?;
    let via = 3 - owner - consumer_owner;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    let mut consumers = Vec::new();
    for uri in ["shop/moved", "shop/removed"] {
        let mut consumer = cluster.node(consumer_owner).capture(uri, &[]).await?;
        cluster.node(via).until_joined(uri).await?;
        writer.more().await?;
        consumer.take().await?;
        consumers.push(consumer);
    }
    cluster.nodes[consumer_owner].kill().await?;
    // The sessions were on that node and ended with it.
    drop(consumers);
    let via = cluster.node(via);
    let status = via.json("consumer show shop/moved").await?;
    assert_eq!(status["sessions"], 0, "{status}");
    via.run(
        "consumer seek shop/moved --to latest --dry-run
             consumer seek shop/moved --to latest --yes
             consumer rm shop/removed --yes",
    )
    .await?;
    let listed = via.run("consumer ls -o json # shop/moved").await?;
    assert!(!listed.stdout.contains("shop/removed"), "{}", listed.stdout);
    writer.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_is_handed_over_before_its_owner_finishes_shutdown() -> Result<()> {
    let (mut cluster, owner, reader) = captured("").await?;
    let mut consumer = cluster.node(reader).join("shop", &[]).await?;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    let written = writer.more().await?;
    take_in_order(&mut consumer, 1, written).await?;
    let log = cluster.nodes[owner].stop().await?;
    assert!(log.contains("\"stopped\""), "{log}");
    cluster.owner_after(owner).await?;
    let last = writer.stop().await?;
    take_in_order(&mut consumer, written + 1, last).await
}

/// Removes the owner permanently, along with its change log.
async fn lose(cluster: &mut Cluster, owner: usize, via: usize) -> Result<()> {
    cluster.nodes[owner].kill().await?;
    cluster.owner_after(owner).await?;
    let remove = format!("cluster remove n{} --yes", owner + 1);
    cluster.node(via).run(&remove).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewound_consumer_does_not_halt_the_next_owner_and_learns_what_remains() -> Result<()> {
    let (mut cluster, owner, reader) = captured("").await?;
    let mut consumer = cluster.node(reader).join("shop", &[]).await?;
    for number in 1..=9 {
        let row = format!("INSERT INTO t VALUES ({number})");
        cluster.server.sql(&row).await?;
    }
    take_in_order(&mut consumer, 1, 9).await?;
    // Make the slot advance past everything committed so far.
    let end = "SELECT pg_current_wal_insert_lsn()";
    let end = cluster.server.value(end).await?;
    let more = "SELECT pg_logical_emit_message(true, 'mark', repeat('x', 2000000))";
    let is_beyond =
        format!("{more}; SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots");
    until("the slot to move", async || {
        let rows = cluster.server.sql(&is_beyond).await;
        let rows = rows.map_err(|error| format!("{error:#}"))?;
        let is_there = rows
            .last()
            .is_some_and(|row| row[0].as_deref() == Some("t"));
        is_there.then_some(()).ok_or(format!("{rows:?}"))
    })
    .await?;
    consumer.close().await?;
    let seek = "consumer seek shop --to earliest --yes";
    until_runs(cluster.node(reader), seek).await?;
    // The owner's change log still has every change.
    let mut consumer = cluster.node(reader).capture("shop", &[]).await?;
    assert_eq!(id(&consumer.next().await?), 1);
    drop(consumer);
    lose(&mut cluster, owner, reader).await?;
    let mut consumer = cluster.node(reader).capture("shop", &[]).await?;
    let reported = consumer.end().await?;
    assert_eq!(reported.code(), Code::OutOfRange, "{reported}");
    assert!(reported.message().starts_with("PGC-G06"), "{reported}");
    // Other consumers are not blocked.
    let start = [("Start", "earliest".into())];
    let mut other = cluster.node(reader).capture("shop/other", &start).await?;
    cluster.server.sql("INSERT INTO t VALUES (10)").await?;
    assert_eq!(other.take_until(10).await?, [10]);
    Ok(())
}

/// Source options that advance the slot even though a consumer is slow.
pub(crate) const SPILLS: &str = "--wal-budget 8MiB --wal-alert 25% --wal-policy spill";

/// Tests whether the slot has advanced past all but the most recent WAL.
pub(crate) const SLOT_HAS_ADVANCED: &str =
    "SELECT confirmed_flush_lsn >= pg_current_wal_lsn() - 4000000 FROM pg_replication_slots";

#[tokio::test(flavor = "multi_thread")]
async fn the_spill_policy_advances_the_slot_and_notifies_a_slow_consumer() -> Result<()> {
    let (mut cluster, owner, reader) = captured(SPILLS).await?;
    let gaps = [("Gaps", true.into())];
    let mut slow = cluster.node(reader).join("shop/slow", &gaps).await?;
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(slow.take_until(1).await?, [1]);
    slow.close().await?;
    for rows in ["2, 8001", "10001, 18000"] {
        let insert =
            format!("INSERT INTO t SELECT i, repeat('x', 1000) FROM generate_series({rows}) i");
        cluster.server.sql(&insert).await?;
        // The slot advances even though no consumer has read these changes.
        cluster.server.until(SLOT_HAS_ADVANCED, "t").await?;
    }
    lose(&mut cluster, owner, reader).await?;
    let mut slow = cluster.node(reader).capture("shop/slow", &gaps).await?;
    let gap = slow.take().await?.gap.expect("a gap, not rows");
    assert_eq!(gap.reason, "wal_guard");
    assert!(gap.to_lsn > gap.from_lsn, "{gap:?}");
    // The source has not halted.
    cluster.server.sql("INSERT INTO t VALUES (20000)").await?;
    let after = slow.take_until(20_000).await?;
    assert!(!after.contains(&2), "{}", after.len());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_different_peer_list_logs_a_warning() -> Result<()> {
    let mut cluster = three().await?;
    let node = &mut cluster.nodes[2];
    let log = node.stop().await?;
    assert!(!log.contains("PGC-R13"), "{log}");
    let unused_port = Port::reserve()?;
    let another = unused_port.address();
    let more = format!("\", \"{another}\"]");
    let more = node.configuration()?.replacen("\"]", &more, 1);
    node.configure(&more)?;
    node.start_again().await?;
    let warned: Value = node.until_logged("\"code\":\"PGC-R13\"").await?;
    let text = warned["message"].as_str().unwrap_or_default();
    assert!(
        text.contains("lists the peers") && text.contains(&another),
        "{warned}"
    );
    assert!(warned["next"].as_str().is_some_and(|next| !next.is_empty()));
    Ok(())
}

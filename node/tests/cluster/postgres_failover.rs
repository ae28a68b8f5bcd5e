//! PostgreSQL fails over while the source moves to another node. The consumer in `fail_over` acknowledges nothing, so
//! no committed position tells the new owner which changes were already delivered.

use std::time::Duration;

use pgcapture_engine::formats;
use pgcapture_harness::{Cluster, Node, Result, SOURCE, Server, Stop, id};
use pgcapture_proto::pgcapture::CaptureMessage;
use tokio::time::sleep;

use crate::{
    PROGRAM, T,
    support::{
        assertions::until_protocol,
        clusters::{LONG_TIMEOUTS, three},
    },
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standby {
    Lagging,
    /// The standby has received no WAL since a clean restart of the primary.
    Restarted,
    CaughtUp,
    /// The standby is caught up, and the primary shuts down cleanly.
    Complete,
    /// The standby's slot is listed in `synchronized_standby_slots`.
    Synchronized,
}

#[derive(Clone, Copy)]
enum Owner {
    Killed,
    Stopped,
    /// The owner and a second node are killed. The third node is then recovered as a single node.
    Lost,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_only_a_killed_owner_delivered_is_declared_undone() -> Result<()> {
    fail_over(Standby::Lagging, Owner::Killed, &["1", UNDONE, "3"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_only_a_stopped_owner_delivered_is_declared_undone() -> Result<()> {
    fail_over(Standby::Lagging, Owner::Stopped, &["1", UNDONE, "3"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_survivor_of_a_cluster_declares_the_undone_row_too() -> Result<()> {
    fail_over(Standby::Lagging, Owner::Lost, &["1", UNDONE, "3"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_checkpoint_hides_no_row_from_after_a_restart() -> Result<()> {
    fail_over(Standby::Restarted, Owner::Killed, &["1", UNDONE, "3"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_during_a_graceful_stop_causes_no_gap() -> Result<()> {
    fail_over(Standby::CaughtUp, Owner::Stopped, &["1", "2", "3"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_owner_causes_no_gap_if_the_slot_waits_for_the_standby() -> Result<()> {
    fail_over(Standby::Synchronized, Owner::Killed, &["1", "2", "3"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_owner_causes_no_gap_after_a_clean_shutdown_of_the_primary() -> Result<()> {
    fail_over(Standby::Complete, Owner::Killed, &["1", "2", "3"]).await
}

/// The new owner creates the slot, and must not count the last acknowledged transaction as missing.
#[tokio::test(flavor = "multi_thread")]
async fn a_planned_switchover_to_a_standby_without_the_slot_causes_no_gap() -> Result<()> {
    let mut cluster = three().await?;
    let standby = [("hot_standby_feedback", "off")];
    let standby = cluster.server.standby_with(&standby).await?;
    let (owner, other) = capture_from_either(&cluster, &standby).await?;
    let gaps = [("Gaps", true.into())];
    let mut consumer = cluster.node(other).join(SOURCE, &gaps).await?;
    cluster.server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(consumer.take_until(1).await?, [1]);
    consumer.close().await?;
    cluster.server.stop(Stop::Fast).await?;
    cluster.nodes[owner].stop().await?;
    standby.promote().await?;
    standby.until(READERS, "1").await?;
    standby.sql("INSERT INTO t VALUES (2)").await?;
    let mut consumer = cluster.node(other).join(SOURCE, &gaps).await?;
    assert_eq!(describe(&consumer.take().await?), "2");
    Ok(())
}

const READERS: &str = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";

/// Adds the source with the addresses of both servers. Returns its owner and another node.
async fn capture_from_either(cluster: &Cluster, standby: &Server) -> Result<(usize, usize)> {
    cluster.server.sql(T).await?;
    until_protocol(cluster.node(0), formats::PROTOCOL).await?;
    let add = format!(
        "source add {SOURCE} --url {}",
        cluster.server.url_or(standby)
    );
    cluster.node(0).run(&add).await?;
    let owner = cluster.owner().await?;
    Ok((owner, (owner + 1) % 3))
}

const UNDONE: &str = "history_diverged";

/// Delivers rows 1 and 2, fails over, and writes row 3. `expected` is what the consumer then gets from the next owner.
async fn fail_over(mode: Standby, end: Owner, expected: &[&str]) -> Result<()> {
    let Some(setup) = Server::setup().with_major(17..)? else {
        return Ok(());
    };
    let node = Node::setup(PROGRAM).config(LONG_TIMEOUTS);
    let mut cluster = Cluster::start(setup, vec![node; 3]).await?;
    let standby = cluster.server.standby().await?;
    if mode == Standby::Synchronized {
        synchronize(&cluster.server).await?;
    }
    let (owner, other) = capture_from_either(&cluster, &standby).await?;
    until_slot_is_copied(&cluster.server, &standby).await?;

    let mut consumer = cluster.node(other).join("shop/idle", &[]).await?;
    for row in [1, 2] {
        if row == 2 && mode == Standby::Lagging {
            standby.stop_streaming().await?;
        } else if row == 2 && mode == Standby::Restarted {
            cluster.server.stop(Stop::Fast).await?;
            standby.stop_streaming().await?;
            cluster.server.start_again().await?;
        }
        cluster
            .server
            .sql(&format!("INSERT INTO t VALUES ({row})"))
            .await?;
        assert_eq!(id(&consumer.next().await?), row);
        if row == 1 || !matches!(mode, Standby::Lagging | Standby::Restarted) {
            standby.caught_up(&cluster.server).await?;
        }
    }
    consumer.close().await?;
    let stop = if mode == Standby::Complete {
        Stop::Fast
    } else {
        Stop::Immediate
    };
    cluster.server.stop(stop).await?;
    match end {
        Owner::Killed => cluster.nodes[owner].kill().await?,
        Owner::Stopped => drop(cluster.nodes[owner].stop().await?),
        Owner::Lost => recover(&mut cluster, other).await?,
    }
    standby.promote().await?;
    standby.sql("INSERT INTO t VALUES (3)").await?;
    standby.until(READERS, "1").await?;

    let gaps = [("Gaps", true.into())];
    let mut consumer = cluster.node(other).join("shop/idle", &gaps).await?;
    let mut received = Vec::new();
    while received.last().is_none_or(|last| last != "3") {
        received.push(describe(&consumer.take().await?));
    }
    assert_eq!(received, expected);
    Ok(())
}

async fn recover(cluster: &mut Cluster, survivor: usize) -> Result<()> {
    for node in &mut cluster.nodes {
        node.kill().await?;
    }
    let survivor = &mut cluster.nodes[survivor];
    survivor.run("cluster recover -c $CONFIG --yes").await?;
    survivor.start_again().await
}

/// A standby keeps its copy of a slot only once the slot has advanced, which takes a megabyte of WAL.
async fn until_slot_is_copied(primary: &Server, standby: &Server) -> Result<()> {
    let write = async {
        loop {
            primary
                .sql("SELECT pg_logical_emit_message(true, 'advance', repeat('x', 300000))")
                .await?;
            sleep(Duration::from_millis(250)).await;
        }
    };
    tokio::select! {
        copied = standby.has_slot("shop_pgcapture", primary) => copied,
        failed = write => failed,
    }
}

async fn synchronize(server: &Server) -> Result<()> {
    let physical = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical'";
    let physical = server.value(physical).await?;
    let set = format!("ALTER SYSTEM SET synchronized_standby_slots = '{physical}'");
    server.sql(&set).await?;
    server.sql("SELECT pg_reload_conf()").await?;
    server
        .until("SHOW synchronized_standby_slots", &physical)
        .await
}

fn describe(message: &CaptureMessage) -> String {
    let gap = message.gap.as_ref();
    gap.map_or_else(|| id(message).to_string(), |gap| gap.reason.clone())
}

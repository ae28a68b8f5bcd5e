//! The source server is promoted, restored or recreated. Every row of its new history arrives once,
//! and rolled-back changes are declared.

use pgcapture_harness::{Harness, Message, Node, Result, SOURCE, Server, Stop, Writer};
use pgcapture_proto::admin::v1::SourceStatus;

use crate::PROGRAM;

/// The first major version in which a slot can survive a failover.
const FAILOVER_SLOTS_SINCE: u32 = 17;

/// The first position in a source's second history.
const SECOND_HISTORY: u64 = 1 << 52;

/// Returns the number of rolled-back transactions that each declared gap reports.
fn undone(messages: &[Message]) -> Vec<u64> {
    let gaps = messages.iter().filter_map(|it| it.message.gap.as_ref());
    let diverged = gaps.filter(|gap| gap.reason == "history_diverged");
    diverged.filter_map(|gap| gap.undone_transactions).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_row_of_a_restored_servers_new_history_is_delivered() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
    writer.commits(20).await?;
    let old = harness.server.copy_data().await?;
    writer.commits(40).await?;
    consumer.caught_up(&harness.server).await?;
    harness.server.restore(&old).await?;
    writer.commits(40).await?;
    writer.stop().await?;
    let verdict = consumer.compare(&writer, &harness.server).await?;
    assert!(verdict.undone > 0, "{verdict}");
    let undone = undone(&consumer.received());
    assert!(undone.len() == 1 && undone[0] >= 40, "{undone:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_is_detected_on_an_idle_server() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let consumer = harness.consumer().await?;
    let old = harness.server.copy_data().await?;
    let mut writer = harness.writer().await?;
    writer.stop().await?;
    consumer.caught_up(&harness.server).await?;
    harness.server.restore(&old).await?;
    let is_declared = |messages: &[Message]| (!undone(messages).is_empty()).then_some(());
    consumer
        .until("the report of undone transactions", is_declared)
        .await?;
    consumer.compare(&writer, &harness.server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_row_is_delivered_after_a_lagging_standby_is_promoted() -> Result<()> {
    fail_over(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn capture_continues_without_a_gap_after_a_caught_up_standby_is_promoted() -> Result<()> {
    fail_over(false).await
}

async fn fail_over(lags: bool) -> Result<()> {
    let Some(setup) = Server::setup().with_major(FAILOVER_SLOTS_SINCE..)? else {
        return Ok(());
    };
    let mut harness = Harness::bare(setup, Node::setup(PROGRAM)).await?;
    Writer::create_tables(&harness.server).await?;
    harness.captures("", "").await?;
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
    let standby = harness.server.standby().await?;
    standby.has_slot("shop_pgcapture", &harness.server).await?;
    if lags {
        standby.stop_streaming().await?;
        writer.commits(50).await?;
        consumer.caught_up(&harness.server).await?;
    } else {
        writer.stop().await?;
        consumer.caught_up(&harness.server).await?;
        standby.caught_up(&harness.server).await?;
    }
    harness.server.stop(Stop::Immediate).await?;
    standby.promote().await?;
    harness.link.redirect(standby.port()).await?;
    if lags {
        writer.commits(50).await?;
        writer.stop().await?;
    }
    let verdict = consumer.compare(&writer, &standby).await?;
    assert_eq!(verdict.undone > 0, lags, "{verdict}");
    assert_eq!(undone(&consumer.received()).len(), usize::from(lags));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_server_is_captured_once_the_gap_is_accepted() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
    writer.stop().await?;
    consumer.caught_up(&harness.server).await?;
    harness.server.rebuild().await?;
    Writer::create_tables(&harness.server).await?;
    let publish = "CREATE PUBLICATION pgcapture_shop FOR ALL TABLES";
    harness.server.sql(publish).await?;
    harness.node.until_diagnostic(SOURCE, "PGC-S28").await?;
    harness.node.run("source resume shop --accept-gap").await?;
    harness.node.until_state(SOURCE, "following").await?;
    let mut writer = harness.writer().await?;
    writer.stop().await?;
    consumer.caught_up(&harness.server).await?;
    let verdict = consumer.check(&writer.history(&harness.server).await?);
    assert!(verdict.arrived > 0 && verdict.lost.count == 0, "{verdict}");
    Ok(())
}

/// A standby that still follows the old primary has replayed changes that are not in the source's
/// history.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_on_an_abandoned_timeline_is_not_read() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let left = harness.server.standby().await?;
    let promoted = harness.server.standby().await?;
    promoted.stop_streaming().await?;
    let url = left.url("postgres");
    let add = format!("replica add r1 --source shop --url {url}");
    harness.node.run(&add).await?;
    let mut writer = harness.writer().await?;
    writer.stop().await?;
    left.caught_up(&harness.server).await?;
    harness.server.stop(Stop::Immediate).await?;
    promoted.promote().await?;
    harness.link.redirect(promoted.port()).await?;
    let follows =
        |status: &SourceStatus| status.state == "following" && status.durable_lsn >= SECOND_HISTORY;
    let what = "the new primary to be followed";
    harness.node.until_source(SOURCE, what, follows).await?;
    let dump = "dump start shop --table public.world_rows --consumer copy --detach";
    let rejected = format!("{dump} # 3: PGC-E22 … timeline");
    harness.node.run(&rejected).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_transactions_that_a_failover_undoes_before_their_capture_is_repeated()
-> Result<()> {
    let Some(setup) = Server::setup().with_major(FAILOVER_SLOTS_SINCE..)? else {
        return Ok(());
    };
    let (server, replica) = tokio::try_join!(setup.clone().start(), setup.start())?;
    let node =
        Node::setup(PROGRAM).environment("PGCAPTURE_PG_BIN", &server.programs().to_string_lossy());
    let mut harness = Harness::with(server, node.start().await?)?;
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'kept')";
    harness.captures(schema, "").await?;
    let standby = harness.server.standby().await?;
    standby.has_slot("shop_pgcapture", &harness.server).await?;
    harness.node.run("source pause shop").await?;
    standby.caught_up(&harness.server).await?;
    standby.stop_streaming().await?;
    harness.server.sql("UPDATE t SET v = 'undone'").await?;
    let url = replica.url("postgres");
    let add = format!("replica add r1 --source shop --follow --url {url} --detach");
    harness.node.run(&add).await?;
    let waits = |it: &serde_json::Value| it.to_string().contains(r#""step":"capture""#);
    harness.node.until("replica show r1", waits).await?;

    harness.server.stop(Stop::Immediate).await?;
    standby.promote().await?;
    harness.link.redirect(standby.port()).await?;
    standby.sql("INSERT INTO t VALUES (2, 'new')").await?;
    harness.node.run("source resume shop").await?;
    let rows = "SELECT string_agg(v, ' ' ORDER BY id) FROM t";
    replica.until(rows, "kept new").await
}

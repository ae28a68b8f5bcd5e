//! The source server is promoted, restored or recreated. Every row of its new history arrives once,
//! and rolled-back changes are declared.

use pgcapture_harness::{Message, Node, Result, SOURCE, Server, Stop, World, Writer};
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
async fn a_restored_server_gives_every_row_of_its_new_history() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    let consumer = world.consumer().await?;
    let mut writer = world.writer().await?;
    writer.commits(20).await?;
    let old = world.server.copy_data().await?;
    writer.commits(40).await?;
    consumer.caught_up(&world.server).await?;
    world.server.restore(&old).await?;
    writer.commits(40).await?;
    writer.stop().await?;
    let verdict = consumer.compare(&writer, &world.server).await?;
    assert!(verdict.undone > 0, "{verdict}");
    let undone = undone(&consumer.received());
    assert!(undone.len() == 1 && undone[0] >= 40, "{undone:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_server_that_is_idle_is_noticed_too() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    let consumer = world.consumer().await?;
    let old = world.server.copy_data().await?;
    let mut writer = world.writer().await?;
    writer.stop().await?;
    consumer.caught_up(&world.server).await?;
    world.server.restore(&old).await?;
    let is_declared = |messages: &[Message]| (!undone(messages).is_empty()).then_some(());
    consumer.until("what was undone", is_declared).await?;
    consumer.compare(&writer, &world.server).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_lagged_and_was_promoted_gives_every_row() -> Result<()> {
    fail_over(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_kept_up_and_was_promoted_is_read_on_in_silence() -> Result<()> {
    fail_over(false).await
}

async fn fail_over(lags: bool) -> Result<()> {
    let Some(setup) = Server::setup().with_major(FAILOVER_SLOTS_SINCE..)? else {
        return Ok(());
    };
    let mut world = World::bare(setup, Node::setup(PROGRAM)).await?;
    Writer::make_tables(&world.server).await?;
    world.captures("", "").await?;
    let consumer = world.consumer().await?;
    let mut writer = world.writer().await?;
    let standby = world.server.standby().await?;
    standby.has_slot("shop_pgcapture", &world.server).await?;
    if lags {
        standby.hold().await?;
        writer.commits(50).await?;
        consumer.caught_up(&world.server).await?;
    } else {
        writer.stop().await?;
        consumer.caught_up(&world.server).await?;
        standby.caught_up(&world.server).await?;
    }
    world.server.stop(Stop::Immediate).await?;
    standby.promote().await?;
    world.link.lead_to(standby.port()).await?;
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
async fn a_server_that_was_made_anew_is_read_once_that_was_accepted() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    let consumer = world.consumer().await?;
    let mut writer = world.writer().await?;
    writer.stop().await?;
    consumer.caught_up(&world.server).await?;
    world.server.rebuild().await?;
    Writer::make_tables(&world.server).await?;
    let publish = "CREATE PUBLICATION pgcapture_shop FOR ALL TABLES";
    world.server.sql(publish).await?;
    world.node.until_trouble(SOURCE, "PGC-S28").await?;
    world.node.run("source resume shop --accept-gap").await?;
    world.node.until_state(SOURCE, "following").await?;
    let mut writer = world.writer().await?;
    writer.stop().await?;
    consumer.caught_up(&world.server).await?;
    let verdict = consumer.judge(&writer.history(&world.server).await?);
    assert!(verdict.arrived > 0 && verdict.lost.count == 0, "{verdict}");
    Ok(())
}

/// A standby that still follows the old primary has replayed changes that are not in the source's
/// history.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_of_the_history_that_was_left_is_not_read() -> Result<()> {
    let mut world = World::start(PROGRAM).await?;
    let left = world.server.standby().await?;
    let promoted = world.server.standby().await?;
    promoted.hold().await?;
    let url = left.url("postgres");
    let add = format!("replica add r1 --source shop --url {url}");
    world.node.run(&add).await?;
    let mut writer = world.writer().await?;
    writer.stop().await?;
    left.caught_up(&world.server).await?;
    world.server.stop(Stop::Immediate).await?;
    promoted.promote().await?;
    world.link.lead_to(promoted.port()).await?;
    let follows =
        |status: &SourceStatus| status.state == "following" && status.durable_lsn >= SECOND_HISTORY;
    let what = "the new primary to be followed";
    world.node.until_source(SOURCE, what, follows).await?;
    let dump = "dump start shop --table public.world_rows --consumer copy --detach";
    let refused = format!("{dump} # 3: PGC-E22 … timeline");
    world.node.run(&refused).await?;
    Ok(())
}

//! Restores of an old backup of a single node. Missing changes become a gap, and everything that
//! is still available continues.

use std::fs;

use pgcapture_harness::{Folder, Harness, Node, Numbers, Pulsar, Result, Server};
use serde_json::Value;

use super::backups::{
    ACCEPT, BACKUP, RESTORE, consumer, lose, restore, take_with_gap, until_inserted,
};
use crate::{
    T,
    support::{
        advice::printed,
        setups::{captured_with, topic_name},
        sinks::{JSON, allowing, events_in},
    },
};

const IDS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM t";

/// Captures table `t` and writes it to files in `lake`. The server commits nothing on its own.
async fn with_sink(lake: &Folder) -> Result<Harness> {
    let server = Server::setup().setting("autovacuum", "off");
    let harness = Harness::bare(server, allowing(lake)).await?;
    harness.captures(T, "").await?;
    let sink = format!("sink add lake --to file://{} {JSON}", lake.path().display());
    harness.node.run(&sink).await?;
    Ok(harness)
}

async fn insert(server: &Server, id: i64) -> Result<()> {
    server
        .sql(&format!("INSERT INTO t VALUES ({id})"))
        .await
        .map(drop)
}

/// Inserts a row, and waits until the slot's confirmed LSN has passed it.
async fn insert_and_confirm(server: &Server, id: i64) -> Result<()> {
    insert(server, id).await?;
    let end = server.value("SELECT pg_current_wal_flush_lsn()").await?;
    let is_confirmed = format!(
        "SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots WHERE slot_name = 'shop_pgcapture'"
    );
    server.until(&is_confirmed, "t").await
}

/// Checks three consumers. Only the first is in the backup, and the others first connect after row 3 was written.
async fn every_consumer_gets_the_gap_and_row_3(node: &pgcapture_harness::Node) -> Result<()> {
    let latest = [("Gaps", true.into()), ("Start", "latest".into())];
    for mut session in [
        consumer(node, "shop/known").await?,
        consumer(node, "shop/later").await?,
        node.join("shop/latest", &latest).await?,
    ] {
        let (ids, gap) = take_with_gap(&mut session, 3).await?;
        assert_eq!(ids, [3]);
        assert!(gap.is_some_and(|gap| gap.to_lsn > gap.from_lsn));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_changes_are_a_gap_and_targets_that_have_them_continue() -> Result<()> {
    let lake = Folder::new(None)?;
    let (mut harness, current, lagging) =
        tokio::try_join!(with_sink(&lake), Server::start(), Server::start())?;
    let Harness { server, node, .. } = &mut harness;
    for (name, replica) in [("current", &current), ("lagging", &lagging)] {
        let url = replica.url("postgres");
        node.run(&format!(
            "replica add {name} --source shop --follow --url {url}"
        ))
        .await?;
    }
    let mut known = consumer(node, "shop/known").await?;
    insert(server, 1).await?;
    assert_eq!(known.take_until(1).await?, [1]);
    known.close().await?;
    lagging.until(IDS, "1").await?;
    node.run(BACKUP).await?;
    consumer(node, "shop/later").await?.close().await?;
    node.run("replica pause lagging").await?;
    insert_and_confirm(server, 2).await?;
    current.until(IDS, "1 2").await?;
    until_inserted(&lake, 2).await?;
    lose(node).await?;
    insert(server, 3).await?;

    let plan = "source shop: declares a gap … may lack changes: known … replica current: lacks nothing \
                … replica lagging: may lack changes … sink lake: continues";
    restore(node, "", plan).await?;
    node.until_state("shop", "halted").await?;
    node.run(ACCEPT).await?;
    current.until(IDS, "1 2 3").await?;
    assert_eq!(until_inserted(&lake, 3).await?, [1, 2, 3]);
    // The sink lists its tables as stale until it has resynced them from a replica.
    let has_resynced = || {
        let events = events_in(&lake.path().join("public/t"));
        events.is_ok_and(|events| events.iter().any(|event| event["op"] == "resync"))
    };
    node.until("sink show lake", |it| {
        !it["stale"][0].is_null() || has_resynced()
    })
    .await?;
    node.until("replica show lagging", |it| {
        it["trouble"]["code"] == "PGC-A04"
    })
    .await?;
    let next = node.json("replica show lagging").await?["trouble"]["next"].to_string();
    assert!(
        next.contains("replica rm lagging") && !next.contains("resume"),
        "{next}"
    );
    assert_eq!(lagging.value(IDS).await?, "1");
    every_consumer_gets_the_gap_and_row_3(node).await?;

    // The sink's target now stores an epoch of the restored cluster. A second restore must choose a higher epoch.
    insert_and_confirm(server, 4).await?;
    until_inserted(&lake, 4).await?;
    lose(node).await?;
    restore(node, "", "source shop: declares a gap").await?;
    node.until_state("shop", "halted").await?;
    node.run(ACCEPT).await?;
    insert(server, 5).await?;
    assert_eq!(until_inserted(&lake, 5).await?, [1, 2, 3, 4, 5]);
    Ok(())
}

/// Follows the advice of `PGC-N05`.
#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_store_is_restored_without_a_gap_if_the_change_log_is_kept() -> Result<()> {
    let lake = Folder::new(None)?;
    let mut harness = with_sink(&lake).await?;
    let Harness { server, node, .. } = &mut harness;
    consumer(node, "shop/index").await?.close().await?;
    let mut writer = Numbers::start(&server.url("postgres"));
    writer.more().await?;
    node.run(BACKUP).await?;
    // The change log gets a newer epoch than the backup has.
    node.run("source pause shop\nsource resume shop").await?;
    until_inserted(&lake, writer.more().await?).await?;
    node.kill().await?;
    fs::write(node.data().join("node.redb"), "damaged")?;
    let advice = node.run("start -c $CONFIG # 1: PGC-N05").await?.stderr;
    let suggested = printed(&advice, "cluster restore")?;
    let suggested = suggested.replace("BACKUP -c FILE", "$FOLDER/backup -c $CONFIG");
    node.run(&format!("{suggested} --yes # 7: PGC-R21")).await?;
    for name in ["node.redb", "node.attested", "snapshots"] {
        fs::rename(node.data().join(name), node.file(name))?;
    }
    node.run(&format!("{RESTORE} --yes # 7: PGC-R21 … add --keep-logs"))
        .await?;
    let options = suggested.trim_start_matches(RESTORE);
    restore(node, options, "source shop: continues without a gap").await?;
    writer.more().await?;
    let last = writer.stop().await?;
    let all = Vec::from_iter(1..=last);
    let taken = take_with_gap(&mut consumer(node, "shop/index").await?, last).await?;
    assert_eq!(taken, (all.clone(), None));
    assert_eq!(until_inserted(&lake, last).await?, all);
    assert!(node.json("sink show lake").await?["stale"][0].is_null());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_source_gets_no_new_slot_and_an_added_one_is_reported() -> Result<()> {
    let mut harness = captured_with(T, "").await?;
    let Harness { server, node, .. } = &mut harness;
    node.run(&format!(
        "source set shop --on-gap continue
         {BACKUP}
         source rm shop --yes
         source add later --url $URL"
    ))
    .await?;
    lose(node).await?;
    server
        .until(
            "SELECT count(*) FROM pg_replication_slots WHERE active",
            "0",
        )
        .await?;
    let plan = "source shop: is paused … source rm shop --keep-slot --yes … slot later_pgcapture";
    restore(node, "", plan).await?;
    node.until_state("shop", "paused").await?;
    node.run("source rm shop --keep-slot --yes\nsource add later --url $URL")
        .await?;
    node.until_state("later", "following").await?;
    let slots = "SELECT string_agg(slot_name, ' ') FROM pg_replication_slots WHERE NOT temporary";
    server.until(slots, "later_pgcapture").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cutover_after_the_backup_never_makes_the_old_database_writable() -> Result<()> {
    let lake = Folder::new(None)?;
    let (mut harness, new) = tokio::try_join!(with_sink(&lake), Server::setup().newer().start())?;
    let Harness {
        server: old, node, ..
    } = &mut harness;
    node.set("NEW", &new.url("postgres"));
    consumer(node, "shop/index").await?.close().await?;
    node.run("cluster backup $FOLDER/before\nupgrade start shop --to $NEW")
        .await?;
    insert(old, 1).await?;
    // Take the backup while the old database is fenced: the new slot waits for this transaction.
    let holder = new.session("template1").await?;
    holder.sql("BEGIN; SELECT pg_current_xact_id()").await?;
    let cutover = node.start("upgrade cutover shop --max-downtime 60s")?;
    cutover.until_output("set the sequences").await?;
    node.run(BACKUP).await?;
    drop(holder);
    cutover.until_output("cutover, done").await?;
    insert_and_confirm(&new, 2).await?;
    until_inserted(&lake, 2).await?;

    let continues_with = async |node: &Node, id| -> Result<()> {
        node.until_state("shop", "halted").await?;
        node.run(ACCEPT).await?;
        let (ids, gap) = take_with_gap(&mut consumer(node, "shop/index").await?, id).await?;
        assert!(ids == [id] && gap.is_some(), "{ids:?} {gap:?}");
        assert_eq!(until_inserted(&lake, id).await?, Vec::from_iter(1..=id));
        let rejected = format!(
            "{:#}",
            insert(old, 99).await.expect_err("the fence was lifted")
        );
        assert!(rejected.contains("read-only"), "{rejected}");
        insert_and_confirm(&new, id + 1).await?;
        until_inserted(&lake, id + 1).await.map(drop)
    };
    lose(node).await?;
    insert(&new, 3).await?;
    restore(node, "", "upgrade of shop: switched over after the backup").await?;
    node.run("upgrade status shop # 4: PGC-U01").await?;
    continues_with(node, 3).await?;

    // This backup is from before the upgrade, so only the operator knows the new database.
    lose(node).await?;
    insert(&new, 5).await?;
    fs::rename(node.file("before"), node.file("backup"))?;
    restore(
        node,
        "",
        "as after a cutover … source set shop --url URL --other-server",
    )
    .await?;
    node.run("source set shop --url $NEW --other-server\nsource resume shop")
        .await?;
    continues_with(node, 5).await
}

/// PostgreSQL is restored to an older copy on the same timeline. A node that is later restored from
/// its own backup cannot detect that from the database.
#[tokio::test(flavor = "multi_thread")]
async fn a_sink_in_a_later_history_stops_until_the_restore_declares_a_gap() -> Result<()> {
    let lake = Folder::new(None)?;
    let mut harness = with_sink(&lake).await?;
    let Harness { server, node, .. } = &mut harness;
    insert_and_confirm(server, 1).await?;
    node.run(BACKUP).await?;
    let copy = server.copy_data().await?;
    insert_and_confirm(server, 2).await?;
    server.restore(&copy).await?;
    node.until_logged("PGC-S65").await?;
    insert_and_confirm(server, 3).await?;
    until_inserted(&lake, 3).await?;
    lose(node).await?;
    restore(node, "", "source shop").await?;
    let is_stopped = |sink: &Value| sink["error"].to_string().contains("--declare-gap");
    node.until("sink show lake", is_stopped).await?;

    lose(node).await?;
    restore(node, "--declare-gap", "source shop: declares a gap").await?;
    node.until_state("shop", "halted").await?;
    node.run(ACCEPT).await?;
    insert(server, 4).await?;
    assert_eq!(until_inserted(&lake, 4).await?, [1, 2, 3, 4]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_with_a_newer_epoch_continues_without_a_gap() -> Result<()> {
    let Some(pulsar) = Pulsar::shared().await? else {
        return Ok(());
    };
    let mut harness = captured_with(T, &format!("--log {}", pulsar.topic(&topic_name()))).await?;
    let Harness { server, node, .. } = &mut harness;
    consumer(node, "shop/index").await?.close().await?;
    node.run(&format!("{BACKUP}\nsource pause shop\nsource resume shop"))
        .await?;
    let add = format!(
        "source add later --url $URL --log {}",
        pulsar.topic(&topic_name())
    );
    node.run(&format!("{add}\nsource pause later\nsource resume later"))
        .await?;
    node.until_state("later", "following").await?;
    insert_and_confirm(server, 1).await?;
    lose(node).await?;
    insert(server, 2).await?;
    restore(node, "", "source shop: continues without a gap").await?;
    let taken = take_with_gap(&mut consumer(node, "shop/index").await?, 2).await?;
    assert_eq!(taken, (vec![1, 2], None));
    // The backup has no epoch for this source, but its topic has one.
    node.run(&add).await?;
    node.until_state("later", "following").await.map(drop)
}

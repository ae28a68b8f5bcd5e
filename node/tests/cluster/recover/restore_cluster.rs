//! Backup and restore of three nodes under writes, with a consumer and a logical replica.

use std::fs;

use pgcapture_harness::{Numbers, Result, Server};
use serde_json::Value;

use super::backups::{ACCEPT, BACKUP, RESTORE, consumer, lose, restore, take_with_gap};
use crate::support::clusters::captured;

const LAST_ID: &str = "SELECT max(id) || ' of ' || count(*) FROM t";

fn all_vote(members: &Value) -> bool {
    let members = members.as_array().into_iter().flatten();
    members.filter(|it| it["role"] == "voter").count() == 3
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_restored_from_a_followers_backup_and_other_nodes_join_it() -> Result<()> {
    let ((mut cluster, ..), replica) = tokio::try_join!(captured(""), Server::start())?;
    let (leader, _) = cluster.leader(0).await?;
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    let add = format!(
        "replica add r1 --source shop --follow --url {}",
        replica.url("postgres")
    );
    cluster.node(leader).run(&add).await?;
    // The slot retains every change for this stopped consumer.
    consumer(cluster.node(leader), "shop/index")
        .await?
        .close()
        .await?;
    let mut writer = Numbers::start(&cluster.server.url("postgres"));
    writer.more().await?;
    let saved = cluster.node(first).json(BACKUP).await?;
    assert_eq!(saved["subscriptions"], 2, "{saved}");
    cluster.move_source(leader, second).await?;
    cluster.move_source(leader, first).await?;
    writer.more().await?;

    let server = &cluster.server;
    let [node, wiped, stale] = cluster.nodes.get_disjoint_mut([first, second, leader])?;
    lose(wiped).await?;
    stale.kill().await?;
    node.run("cluster backup $FOLDER/stale --stale # saved 1 source(s)")
        .await?;
    lose(node).await?;
    let plan = "source shop: continues without a gap … replica r1: lacks nothing";
    restore(node, "", plan).await?;
    stale.run("start -c $CONFIG # 1: PGC-R15").await?;
    fs::remove_dir_all(stale.data())?;
    wiped.start_again().await?;
    stale.start_again().await?;
    wiped.until("cluster members", all_vote).await?;
    writer.more().await?;
    let last = writer.stop().await?;
    let mut index = consumer(wiped, "shop/index").await?;
    assert_eq!(
        take_with_gap(&mut index, last).await?,
        (Vec::from_iter(1..=last), None)
    );
    index.close().await?;
    replica.until(LAST_ID, &format!("{last} of {last}")).await?;

    // Back up again, then let the slot pass the backup's positions. Only the replica stores its position itself.
    node.run(BACKUP).await?;
    let mut index = consumer(wiped, "shop/index").await?;
    let insert = async |id: i64| server.sql(&format!("INSERT INTO t VALUES ({id})")).await;
    insert(last + 1).await?;
    let passed = server.value("SELECT pg_current_wal_flush_lsn()").await?;
    insert(last + 2).await?;
    index.take_until(last + 2).await?;
    index.close().await?;
    let is_confirmed = format!(
        "SELECT confirmed_flush_lsn >= '{passed}' FROM pg_replication_slots WHERE slot_name = 'shop_pgcapture'"
    );
    server.until(&is_confirmed, "t").await?;
    lose(node).await?;
    node.run(&format!("{RESTORE} --yes # 7: PGC-R22 … still running?"))
        .await?;
    lose(wiped).await?;
    lose(stale).await?;
    insert(last + 3).await?;
    let plan = "source shop: declares a gap … may lack changes: index … replica r1: lacks nothing";
    restore(node, "", plan).await?;
    node.until_state("shop", "halted").await?;
    node.run(ACCEPT).await?;
    let (_, gap) = take_with_gap(&mut consumer(node, "shop/index").await?, last + 3).await?;
    assert!(gap.is_some());
    replica
        .until(LAST_ID, &format!("{0} of {0}", last + 3))
        .await
}

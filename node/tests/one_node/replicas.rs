//! Logical replicas behave as documented: they receive every row and every change, whatever happens
//! to the node.

mod bad_input;
mod bindings;
mod ddl_guard;
mod dependents;
mod event_triggers;
mod forgery;
mod key_order;
mod local_differences;
mod local_objects;
mod lost_ddl;
mod maintenance;
mod messages;
mod migrations;
mod omitted_rows;
mod own_objects;
mod ownership;
mod pair;
mod partial_schema;
mod partitions;
mod privileges;
mod regression;
mod renames;
mod repair;
mod row_check;
mod rows;
mod schema;
mod schema_check;
mod spares;
mod stand_ins;
mod unused_objects;
mod views;
mod warnings;

use pgcapture_harness::{Harness, Result, Server};

use crate::PROGRAM;

/// A hash of all rows in the writer's tables.
const ALL: &str = "SELECT md5(concat(\
     (SELECT string_agg(t::text, ',' ORDER BY t::text) FROM world_rows t), \
     (SELECT string_agg(t::text, ',' ORDER BY t::text) FROM world_commits t)))";

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_has_every_row_and_gets_every_change() -> Result<()> {
    let mut harness = Harness::start(PROGRAM).await?;
    let replica = Server::start().await?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    let mut writer = harness.writer().await?;
    writer.commits(50).await?;
    let add = "replica add r1 --source shop --follow --url $REPLICA";
    harness.node.run(&format!("{add} --dry-run\n{add}")).await?;
    let listed = harness.node.rows("replica ls").await?;
    assert_eq!(listed[0]["state"], "following", "{listed:?}");
    writer.commits(50).await?;

    harness.node.kill().await?;
    writer.commits(50).await?;
    harness.node.start_again().await?;
    writer.commits(50).await?;

    harness.node.run("replica pause r1").await?;
    writer.commits(50).await?;
    let guarded = "consumer seek shop/replica:r1 --to latest --yes # 3: PGC-A15 … replica r1
                   consumer rm shop/replica:r1 --yes # 3: PGC-A15";
    harness.node.run(guarded).await?;
    harness.node.run("replica resume r1").await?;
    writer.stop().await?;
    let expected = harness.server.value(ALL).await?;
    replica.until(ALL, &expected).await?;
    let caught_up = "replica show r1 --until caught-up";
    harness.node.run(caught_up).await?;

    harness.node.run("replica rm r1 --yes").await?;
    assert_eq!(replica.value(ALL).await?, expected, "its rows stay");
    let ours =
        "SELECT to_regnamespace('pgcapture') IS NOT NULL OR EXISTS (TABLE pg_replication_origin)";
    assert_eq!(replica.value(ours).await?, "f");
    let consumers = harness.node.rows("consumer ls").await?;
    assert!(
        consumers.iter().all(|it| it["uri"] != "shop/replica:r1"),
        "{consumers:?}"
    );
    let again = format!("{add} # 3: PGC-I02 … world_rows");
    harness.node.run(&again).await?;
    Ok(())
}

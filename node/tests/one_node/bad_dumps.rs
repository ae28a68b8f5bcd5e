//! Rejected dumps and invalid dump sources: exit code, error code and next step.

use pgcapture_harness::{Harness, Port, Result, Server, Stop, id};
use serde_json::{Value, json};

use super::dumps::{dump_when, finished, harness_with_rows, is_dump_row, start_dump};
use crate::{PROGRAM, T};

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_dump_reports_the_reason_and_next_step() -> Result<()> {
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY); INSERT INTO t VALUES (1); \
         CREATE TABLE empty (id bigint PRIMARY KEY); CREATE VIEW v AS SELECT * FROM t; \
         CREATE UNLOGGED TABLE fast (id bigint PRIMARY KEY); CREATE EXTENSION postgres_fdw; \
         CREATE SERVER away FOREIGN DATA WRAPPER postgres_fdw; \
         CREATE FOREIGN TABLE foreign_t (id bigint) SERVER away; CREATE SEQUENCE s";
    let harness = Harness::of(PROGRAM, schema).await?;
    let Harness { server, node, .. } = &harness;
    let standby = super::dumps::replica(&harness).await?;
    // If the table had a key, the node would add it to the publication on its next poll.
    let late = "CREATE TABLE uncaptured (id bigint)";
    server.sql(late).await?;
    standby.caught_up(server).await?;
    node.run(
        "dump start shop --detach --table public.uncaptured # 3: PGC-E27 … publication
         dump start shop --detach --table public.nope # 4: PGC-E25 … nope
         dump start shop --detach --table nope.* # 4: PGC-E … nope.*
         dump start shop --detach --table public.v # 2: PGC-E37 … view
         dump start shop --detach --table public.foreign_t # 2: PGC-E37 … foreign table
         dump start shop --detach --table public.s # 2: PGC-E37 … sequence
         dump start shop --detach --table public.fast # 2: PGC-E38 … unlogged
         dump start shop --detach --table public.t --pages 9-3 # 2: is reversed
         dump start shop --detach --table public.t --pages x # 2: page range
         dump start shop --detach --table public.t --pages 1000-2000 # 2: PGC-E03
         dump start shop --detach --table public.t --rate fast # 2: 50MiB/s
         dump start shop --detach --table public.t --parallel 0 # 2: 0
         dump start shop --detach --table public.t --parallel 999 # 2: 64
         dump start shop --detach # 2: --table
         dump start shop --detach --table public.t,public.empty --pages 0-9 # 2: a page range applies to one table
         dump start nope --table t # 4: unknown uri \"nope\"; known streams: shop",
    )
    .await?;
    let dump = start_dump(&harness, "--table public.t").await?;
    let second = format!(
        "dump start shop --detach --table public.t # 7: PGC-E04 … {dump}
         dump start shop --detach --table public.t --consumer other
         dump cancel d-999 --yes # 4"
    );
    node.run(&second).await?;
    for verb in ["show", "watch", "pause", "resume", "retry"] {
        let unknown = format!(
            "dump {verb} d-999 # 4: PGC-E05 … d-999
             dump {verb} x # 2: such as d-41"
        );
        node.run(&unknown).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_table_is_finished_without_rows() -> Result<()> {
    let (harness, standby) = harness_with_rows().await?;
    harness.server.sql("TRUNCATE t").await?;
    standby.caught_up(&harness.server).await?;
    let dump = start_dump(&harness, "--table public.t").await?;
    let consumer = harness.node.join("shop", &[]).await?;
    finished(&harness, &dump, 0).await?;
    consumer.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_privileges_are_reported_with_the_required_grant() -> Result<()> {
    let mut harness = Harness::of(PROGRAM, T).await?;
    harness.server.sql("CREATE ROLE reader LOGIN").await?;
    let standby = harness.server.standby().await?;
    let reader = standby.url("postgres").replace("postgres@", "reader@");
    harness.node.set("READER", &reader);
    harness
        .node
        .run(
            "replica add r1 --source shop --url $READER # PGC-E28 … GRANT SELECT ON public.t
             dump start shop --detach --table public.t # 3: PGC-E28 … GRANT SELECT",
        )
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_replica_of_the_source_is_accepted_as_a_dump_source() -> Result<()> {
    let mut harness = Harness::of(PROGRAM, T).await?;
    let (other, standby) = tokio::try_join!(Server::start(), harness.server.standby())?;
    other.sql("CREATE TABLE t (id bigint PRIMARY KEY)").await?;
    let (node, unused_port) = (&mut harness.node, Port::reserve()?);
    for (name, url) in [
        ("GONE", unused_port.address()),
        ("OTHER", other.url("postgres")),
        ("STANDBY", standby.url("postgres")),
        ("ELSEWHERE", standby.url("template1")),
    ] {
        node.set(name, &url);
    }
    node.run(
        "replica add bad --source shop --url $OTHER # 3: PGC-E22
         replica add bad --source shop --url $URL # 3: PGC-E21 … --kind source
         replica add bad --source shop --url $STANDBY --kind source # 3: PGC-E21 … omit --kind source
         replica add bad --source shop --url $ELSEWHERE # 3: PGC-E22 … database template1
         replica add bad --source shop --url postgres://postgres@$GONE/postgres # 3: PGC-S02 … cannot connect
         replica add bad --source shop --url 'not a url' # 3
         replica add bad --source shop --url $URL --max-ranges 0 # 2: 0
         replica add bad --source shop --url $URL --kind source --max-ranges 500 # 2: 64
         replica add r --source nope --url $URL # 4: unknown source \"nope\"",
    )
    .await?;
    assert_eq!(
        node.json("replica ls").await?,
        json!([]),
        "no replica was added"
    );

    // A valid replica is added only once.
    node.run(
        "replica add bad --source shop --url $STANDBY --dry-run # 0 errors
         replica add r1 --source shop --url $STANDBY --max-ranges 3 --max-lag 10s
         replica add r1 --source shop --url $STANDBY --max-ranges 3 --max-lag 10s
         replica add r1 --source shop --url $STANDBY # 7: already exists",
    )
    .await?;
    let status = node.json("replica show r1 --until healthy").await?;
    let status = (&status["state"], &status["max_ranges"]);
    assert_eq!(status, (&json!("ready"), &json!(3)));

    // Remove the replica.
    node.run(
        "replica rm r1 # 7: still exists
         replica rm r1 --dry-run # leave source shop without a replica
         replica rm r1 --yes
         replica rm r1 --yes # 4: unknown replica
         replica show r1 # 4",
    )
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_or_unreachable_standby_is_reported() -> Result<()> {
    let (harness, mut standby) = harness_with_rows().await?;
    let node = &harness.node;
    standby.promote().await?;
    let is_unusable = |replica: &Value| replica["state"] == "unusable";
    let status = node.until("replica show r1", is_unusable).await?;
    assert_eq!(status["trouble"]["code"], "PGC-E21", "{status}");
    standby.stop(Stop::Immediate).await?;
    let is_lost = |replica: &Value| replica["trouble"]["code"] == "PGC-E20";
    let lost = node.until("replica show r1", is_lost).await?;
    assert!(lost["trouble"]["next"].is_string(), "{lost}");
    let second = harness.server.standby().await?;
    let url = second.url("postgres");
    let add = format!("replica add r2 --source shop --url {url}");
    node.run(&add).await?;
    let is_ready = |replica: &Value| replica["state"] == "ready";
    node.until("replica show r2", is_ready).await?;
    Ok(())
}

/// Kills and restarts the node, then checks the dump's state and row count.
async fn crash(harness: &mut Harness, dump: &str, state: &str, rows: i64) -> Result<()> {
    harness.node.crash().await?;
    let reported = harness.node.json(&format!("dump show {dump}")).await?;
    let found = (&reported["state"], &reported["rows"]);
    assert_eq!(found, (&json!(state), &json!(rows)), "{reported}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_keeps_its_state_after_a_crash_at_any_step() -> Result<()> {
    let (mut harness, _standby) = harness_with_rows().await?;
    let dump = start_dump(&harness, "--table public.t").await?;
    crash(&mut harness, &dump, "active", 0).await?;

    // Some rows delivered and acknowledged.
    let mut consumer = harness.node.join("shop", &[]).await?;
    for _ in 0..100 {
        consumer.take().await?;
    }
    crash(&mut harness, &dump, "active", 0).await?;
    drop(consumer);
    harness.node.run(&format!("dump pause {dump}")).await?;
    crash(&mut harness, &dump, "paused", 0).await?;
    harness.node.run(&format!("dump resume {dump}")).await?;

    // All rows delivered and none acknowledged: all are delivered again.
    let mut consumer = harness.node.join("shop", &[]).await?;
    for _ in 0..500 {
        consumer.next().await?;
    }
    crash(&mut harness, &dump, "active", 0).await?;
    drop(consumer);
    let mut consumer = harness.node.join("shop", &[]).await?;
    for _ in 0..500 {
        consumer.take().await?;
    }
    dump_when(&harness, &dump, |dump| dump["state"] == "finished").await?;
    crash(&mut harness, &dump, "finished", 500).await?;
    drop(consumer);

    // A finished dump is not delivered again, and a cancelled dump stays cancelled.
    let mut consumer = harness.node.join("shop", &[]).await?;
    let insert = "INSERT INTO t VALUES (1001, 'after')";
    harness.server.sql(insert).await?;
    let next = consumer.next().await?;
    assert!(!is_dump_row(&next) && id(&next) == 1_001, "{next:?}");
    let second = start_dump(&harness, "--table public.t --consumer other").await?;
    let cancel = format!("dump cancel {second} --yes");
    harness.node.run(&cancel).await?;
    crash(&mut harness, &second, "cancelled", 0).await
}

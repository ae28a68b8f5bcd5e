//! A replica warns without being asked when its schema differs from its source's.

use std::fs;

use pgcapture_harness::{Result, Server, until};

use super::pair::{ADD, Pair};

const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v text); \
     CREATE SCHEMA app; CREATE TYPE mood AS ENUM ('sad', 'glad'); \
     CREATE OPERATOR === (LEFTARG = int, RIGHTARG = int, FUNCTION = int4eq)";

async fn until_no_warning(pair: &Pair) -> Result<()> {
    let node = &pair.harness.node;
    let shown = node.until("replica show r1", |it| {
        it["state"] == "following" && it["trouble"].is_null()
    });
    shown.await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_that_the_applier_cannot_notice_are_reported_on_each_major() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    pair.follow("--whole-schema --schema-check 1s").await?;
    let source = &pair.harness.server;
    pair.replica.sql("CREATE INDEX own ON t (v)").await?;

    // The replica replays the view after another operator has taken the name.
    let slow = source.session("postgres").await?;
    slow.sql("BEGIN; CREATE VIEW same AS SELECT 1 === 1 AS is_same")
        .await?;
    let replace = "ALTER OPERATOR === (int, int) SET SCHEMA app; \
         CREATE OPERATOR === (LEFTARG = int, RIGHTARG = int, FUNCTION = int4ne)";
    source.sql(replace).await?;
    slow.sql("COMMIT").await?;
    pair.until("following", "view public.same").await?;
    let warned = pair.harness.node.run("cluster health # PGC-A21").await?;
    assert!(!warned.stdout.contains("index own"), "{}", warned.stdout);
    let correct = "CREATE OR REPLACE VIEW same AS SELECT 1 OPERATOR(app.===) 1 AS is_same";
    pair.replica.sql(correct).await?;
    until_no_warning(&pair).await?;

    source
        .sql("UPDATE pg_enum SET enumlabel = 'blue' WHERE enumlabel = 'sad'")
        .await?;
    pair.until("following", "type public.mood").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_warning_outlasts_a_restart_and_ends_with_a_verification_or_the_setting() -> Result<()> {
    let mut pair = Pair::of(SCHEMA, "--ddl off").await?;
    pair.follow("--tables public.t").await?;
    let node = &pair.harness.node;
    let shown = node.json("replica show r1").await?;
    assert_eq!(shown["follower"]["schema_check"], "5m");
    node.run(&format!(
        "replica set r1 # 2: --schema-check
         replica set r1 --schema-check 0s # 2: from 1s to 24h
         {ADD} --schema-check never # 2: or the word off
         replica set r1 --schema-check 1s"
    ))
    .await?;
    let indexes = "CREATE INDEX not_held ON done (id); CREATE INDEX by_v ON t (v)";
    pair.harness.server.sql(indexes).await?;
    let missing = "source's: index by_v of table public.t is missing in the replica\"";
    pair.until("following", missing).await?;

    // With this interval, only the stored warning can explain the status after the restart.
    node.run("replica set r1 --schema-check 24h").await?;
    pair.harness.node.crash().await?;
    pair.until("following", "").await?;
    let node = &pair.harness.node;
    node.run("replica show r1 # PGC-A21 … replica verify r1")
        .await?;
    pair.replica.sql("CREATE INDEX by_v ON t (v)").await?;
    node.run("replica verify r1").await?;
    assert!(node.json("replica show r1").await?["trouble"].is_null());

    pair.replica.sql("DROP INDEX by_v").await?;
    node.run("replica set r1 --schema-check 1s").await?;
    pair.until("following", missing).await?;
    let off = node.json("replica set r1 --schema-check off").await?;
    assert!(off["trouble"].is_null(), "{off}");

    let (manifest, file) = (node.run("export").await?.stdout, node.file("all.toml"));
    let line = "schema_check = \"off\"";
    assert!(manifest.contains(line), "{manifest}");
    fs::write(&file, manifest.replace(line, ""))?;
    node.run(&format!("apply -f {}", file.display())).await?;
    let shown = node.json("replica show r1").await?;
    assert_eq!(shown["follower"]["schema_check"], "5m");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_gives_way_to_a_migration_and_warns_if_it_keeps_failing() -> Result<()> {
    let schema = format!("{SCHEMA}; CREATE VIEW both_tables AS SELECT FROM done, t");
    let pair = Pair::of(&schema, "").await?;
    pair.follow("--whole-schema --schema-check off").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    // The check locks `done`, and then waits for `t`.
    let migration = source.session("postgres").await?;
    migration.sql("BEGIN; LOCK t").await?;
    node.run("replica set r1 --schema-check 1s").await?;
    let other = source.session("postgres").await?;
    until("the check to cancel its own statement", async || {
        let locked = other.sql("BEGIN; LOCK done; COMMIT").await;
        locked.map_err(|error| format!("{error:#}"))?;
        let is_cancelled = source.log().contains("statement due to user request");
        is_cancelled.then_some(()).ok_or_else(|| node.log_tail())
    })
    .await?;
    pair.until("following", "a table of the source is locked")
        .await?;
    node.run("cluster health # PGC-A22").await?;
    migration.sql("COMMIT").await?;
    until_no_warning(&pair).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_comparison_that_postgresql_cannot_parse_again_is_no_difference() -> Result<()> {
    let schema = format!("{SCHEMA}; CREATE EXTENSION citext; ALTER TABLE t ADD name citext");
    // PostgreSQL 16 and later print views differently, so the replica must parse both texts.
    let pair = Pair::on(Server::setup(), Server::setup().newer(), &schema, "").await?;
    pair.follow("--whole-schema").await?;
    let view = "CREATE OR REPLACE VIEW page AS SELECT id FROM t WHERE (name, id)";
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    source.sql(&format!("{view} < ('a', 1)")).await?;
    node.run("replica verify r1").await?;
    pair.replica.sql(&format!("{view} < ('a', 2)")).await?;
    node.run("replica verify r1 # 3: 1 schema difference")
        .await
        .map(drop)
}

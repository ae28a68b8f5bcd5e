//! A replica warns without being asked when its schema differs from its source's.

use std::fs;

use pgcapture_harness::{Result, Server, until};

use super::pair::{ADD, Pair};

const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, v text); \
     CREATE TYPE mood AS ENUM ('sad', 'glad')";

#[tokio::test(flavor = "multi_thread")]
async fn differences_that_the_applier_cannot_notice_are_reported_on_each_major() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    pair.follow("--whole-schema --schema-check 1s").await?;
    let source = &pair.harness.server;
    pair.replica.sql("CREATE INDEX own ON t (v)").await?;

    // The replica replays the view after a closer overload of its implied operator has been created.
    let slow = source.session("postgres").await?;
    let view = "CREATE OR REPLACE VIEW same AS SELECT 'b'::varchar";
    slow.sql(&format!(
        "BEGIN; {view} BETWEEN 'a'::varchar AND 'c'::varchar AS is_inside"
    ))
    .await?;
    let overload = "CREATE FUNCTION never(varchar, varchar) RETURNS bool RETURN false; \
         CREATE OPERATOR >= (LEFTARG = varchar, RIGHTARG = varchar, FUNCTION = never)";
    source.sql(overload).await?;
    slow.sql("COMMIT").await?;
    pair.until("following", "view public.same").await?;
    let warned = pair.harness.node.run("cluster health # PGC-A21").await?;
    assert!(!warned.stdout.contains("index own"), "{}", warned.stdout);
    let correct =
        format!("{view}::text BETWEEN 'a'::varchar::text AND 'c'::varchar::text AS is_inside");
    pair.replica.sql(&correct).await?;
    pair.until_no_warning().await?;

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
         replica set r1 --schema-check 0s # 2: from 1s to 30d
         {ADD} --schema-check never # 2: or the word off
         replica add d --source shop --url $REPLICA --kind source --schema-check 1s # 2: cannot be used with
         replica add d --source shop --url $REPLICA --kind source --whole-schema # 2: cannot be used with
         replica add d --source shop --url $REPLICA --kind source --on-conflict skip # 2: cannot be used with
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
async fn a_blocked_check_holds_no_other_lock_and_names_the_blocker_on_each_major() -> Result<()> {
    let queries = "CREATE VIEW early AS TABLE done; \
         CREATE RULE copies AS ON DELETE TO done DO ALSO SELECT FROM done; \
         CREATE POLICY own ON done USING (EXISTS (TABLE done)); \
         CREATE FUNCTION last_id() RETURNS int RETURN (SELECT max(id) FROM done); \
         ALTER TABLE t ADD CHECK (id > 0)";
    let pair = Pair::of(&format!("{SCHEMA}; {queries}"), "").await?;
    pair.follow("--whole-schema --schema-check off").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    // The check prints the four queries on `done`, and then waits for `t` to print its constraint.
    let migration = source.session("postgres").await?;
    migration.sql("BEGIN; LOCK t").await?;
    node.run("replica set r1 --schema-check 1s").await?;
    let locks = "SELECT string_agg(DISTINCT relation::regclass::text, ' ') FROM pg_locks JOIN pg_stat_activity USING (pid) \
         WHERE application_name = 'pgcapture/schema-check' AND relation >= 16384 HAVING bool_or(NOT granted)";
    let observer = source.session("postgres").await?;
    let locked = until("the check to wait", async || {
        match observer.value(locks).await {
            Ok(tables) if !tables.is_empty() => Ok(tables),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(locked.await?, "t");
    pair.until("following", "has locked public.t on the source")
        .await?;
    node.run("cluster health # PGC-A22").await?;
    migration.sql("COMMIT").await?;
    pair.until_no_warning().await?;
    let other = "CREATE OR REPLACE FUNCTION last_id() RETURNS int RETURN (SELECT min(id) FROM done); \
         ALTER POLICY own ON done USING (NOT EXISTS (TABLE done)); \
         CREATE OR REPLACE RULE copies AS ON DELETE TO done DO ALSO SELECT id FROM done; \
         CREATE OR REPLACE VIEW early AS SELECT * FROM done WHERE id > 0";
    pair.replica.sql(other).await?;
    pair.until("following", "; and 1 more").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_is_being_detached_is_no_difference() -> Result<()> {
    let partitioned = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE \"P1\" PARTITION OF p FOR VALUES IN (1); CREATE INDEX by_v ON t (v)";
    let pair = Pair::of(&format!("{SCHEMA}; {partitioned}"), "").await?;
    pair.follow("--whole-schema --schema-check off").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    let (reader, migration) =
        tokio::try_join!(source.session("postgres"), source.session("postgres"))?;
    reader.sql("BEGIN; TABLE p").await?;
    let detach = migration.sql("ALTER TABLE p DETACH PARTITION \"P1\" CONCURRENTLY");
    let check = async {
        let pending = "SELECT count(*) FROM pg_inherits WHERE inhdetachpending";
        source.until(pending, "1").await?;
        // A real difference shows when the check has run.
        pair.replica.sql("DROP INDEX by_v").await?;
        node.run("replica set r1 --schema-check 1s").await?;
        let only = "source's: index by_v of table public.t is missing in the replica\"";
        pair.until("following", only).await?;
        reader.sql("COMMIT").await
    };
    tokio::try_join!(detach, check).map(drop)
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

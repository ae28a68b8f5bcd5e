//! A replica warns while its rows are known to differ from its source's, and can look for such rows periodically.

use std::{fs, time::Duration};

use pgcapture_harness::{Result, until, until_within};

use super::pair::Pair;

const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); \
     CREATE TABLE a (id int PRIMARY KEY, v text); INSERT INTO a VALUES (1, 'x'); \
     CREATE TABLE b (LIKE a INCLUDING ALL); INSERT INTO b TABLE a";

/// Every query on `slow` takes a minute to plan in a verification's session, and no time in other sessions.
const SLOW: &str = "CREATE FUNCTION stall() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
      PERFORM pg_sleep(60) WHERE current_setting('application_name') = 'pgcapture/verify'; RETURN 0; END $$; \
     CREATE TABLE slow (id int PRIMARY KEY); CREATE INDEX ON slow (id) WHERE id > stall()";

const IS_SCANNING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

#[tokio::test(flavor = "multi_thread")]
async fn the_result_of_a_verification_is_a_warning_until_each_table_is_corrected() -> Result<()> {
    let mut pair = Pair::of(SCHEMA, "").await?;
    pair.follow("").await?;
    let damage = "UPDATE a SET v = 'y'; DELETE FROM b";
    pair.replica.sql(damage).await?;
    pair.harness
        .node
        .run("replica verify r1 # 3: PGC-V01")
        .await?;
    pair.harness.node.crash().await?;
    pair.until("following", "in public.a, public.b\"").await?;
    let node = &pair.harness.node;
    node.run(
        "replica verify r1 --tables done
         cluster health # PGC-A23
         replica verify r1 --tables a --repair
         replica show r1 # source's in public.b
         replica recopy r1 b",
    )
    .await?;
    pair.until_no_warning().await?;

    pair.replica.sql(damage).await?;
    node.run("replica verify r1 # 3: PGC-V01").await?;
    let off = node.json("replica set r1 --row-check off").await?;
    assert!(off["trouble"].is_null(), "{off}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generated_column_that_the_replica_computes_differently_is_reported_on_each_major()
-> Result<()> {
    let generated = "CREATE FUNCTION port() RETURNS text IMMUTABLE LANGUAGE plpgsql \
          AS $$ BEGIN RETURN current_setting('port'); END $$; \
         CREATE TABLE g (id int PRIMARY KEY, port text GENERATED ALWAYS AS (port()) STORED)";
    let pair = Pair::of(&format!("{SCHEMA}; {generated}"), "").await?;
    pair.follow("--whole-schema --row-check 1s").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    let checked = node.until("replica show r1", |it| {
        it["follower"]["rows_checked_at"].is_string()
    });
    assert!(checked.await?["trouble"].is_null());
    source.sql("INSERT INTO g VALUES (1)").await?;
    pair.until("following", "source's in public.g\"").await?;
    source.sql("DELETE FROM g").await?;
    pair.until_no_warning().await?;

    let (manifest, file) = (node.run("export").await?.stdout, node.file("all.toml"));
    let line = "row_check = \"1s\"";
    assert!(manifest.contains(line), "{manifest}");
    fs::write(&file, manifest.replace(line, ""))?;
    node.run(&format!(
        "apply -f {}
         replica show r1 # schema 5m, rows auto
         replica set r1 --row-check 31d # 2: from 1s to 30d",
        file.display()
    ))
    .await
    .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_check_compares_only_the_tables_at_risk_on_each_major() -> Result<()> {
    let at_risk = "CREATE FUNCTION f(int) RETURNS int IMMUTABLE RETURN 1; \
         CREATE TABLE g (id int PRIMARY KEY, v int GENERATED ALWAYS AS (f(id)) STORED); \
         CREATE TABLE huge (LIKE g INCLUDING ALL); INSERT INTO g VALUES (1); INSERT INTO huge VALUES (1); \
         CREATE OR REPLACE FUNCTION f(int) RETURNS int IMMUTABLE RETURN 2; \
         CREATE TABLE oids (id int PRIMARY KEY, v regclass[]); \
         CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parts DEFAULT; \
         INSERT INTO parts VALUES (1)";
    let pair = Pair::of(&format!("{SCHEMA}; {at_risk}"), "--ddl off").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    pair.follow("").await?;
    pair.replica.sql("DELETE FROM a; DELETE FROM b").await?;
    node.run("replica verify r1 --tables b # 3: PGC-V01")
        .await?;
    source
        .sql(
            "INSERT INTO oids VALUES (1, '{a}'); TRUNCATE part; \
             UPDATE pg_class SET relpages = 2000000 WHERE relname = 'huge'",
        )
        .await?;
    node.run("replica set r1 --row-check auto").await?;
    // The check confirms the differences after a minute.
    let warning = until_within("the check", Duration::from_mins(3), async || {
        match node.json("replica show r1").await {
            Ok(it) if it["follower"]["rows_checked_at"].is_string() => {
                Ok(it["trouble"].to_string())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await?;
    let tables = "in public.b, public.g, public.oids, public.parts\"";
    assert!(warning.contains(tables), "{warning}");
    let log = node.log();
    let is_omission = |line: &str| line.contains("too large") && line.contains("public.huge");
    assert!(log.lines().any(is_omission), "{log}");
    let shown = node.run("replica show r1").await?.stdout;
    assert!(shown.contains("too large to check: public.huge"), "{shown}");
    let changed = node.json("replica set r1 --row-check 24h").await?;
    assert!(
        changed["follower"]["row_check_omits"].is_null(),
        "{changed}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_gives_way_to_a_verification_and_to_ddl_and_names_the_table_it_omits()
-> Result<()> {
    let pair = Pair::of(&format!("{SCHEMA}; {SLOW}"), "").await?;
    pair.follow("--whole-schema --row-check 1s").await?;
    let (source, node) = (&pair.harness.server, &pair.harness.node);
    source.until(IS_SCANNING, "1").await?;
    node.run("replica verify r1 --tables a").await?;

    // The scan would outlast this timeout.
    let lock = "BEGIN; SET LOCAL lock_timeout = '30s'; LOCK slow; COMMIT";
    let mut pid = "0".to_owned();
    while !node.log().contains("PGC-A24") {
        let new_scan = format!(
            "SELECT max(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND pid <> {pid}"
        );
        pid = until("a new scan", async || match source.value(&new_scan).await {
            Ok(found) if !found.is_empty() => Ok(found),
            other => Err(format!("{other:?}")),
        })
        .await?;
        source.sql(lock).await?;
    }
    let cause = "public.slow: the comparison gave way to a statement on the source";
    pair.until("following", cause).await?;
    source.sql("DROP TABLE slow").await?;
    pair.until_no_warning().await
}

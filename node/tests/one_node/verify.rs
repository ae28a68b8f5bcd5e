//! `replica verify` behaves as documented: it reports no false positives, finds every difference
//! and repairs them.

use std::time::Duration;

use pgcapture_harness::{Harness, Load, Node, Result, Server, Writer};
use serde_json::{Value, json};

use crate::{PROGRAM, support::setups::without_source};

const ADD: &str = "replica add r1 --source shop --follow --url $REPLICA";

const TABLES: &str = r#"CREATE TYPE mood AS ENUM ('sad', 'glad');
    CREATE TABLE kinds (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, code int UNIQUE, note text,
      at timestamptz, span interval, f float8, b bytea, moods mood[], j json, p point,
      twice int GENERATED ALWAYS AS (code * 2) STORED);
    INSERT INTO kinds (code, note, at, span, f, b, moods, j, p) SELECT n, E'ä\t\\\n', now(),
      n * interval '25 hours', 1 / n::float8, '\x00ff', '{glad}', '{"a":  1}', point(n, 1)
      FROM generate_series(1, 100) n;
    CREATE TABLE "no ""key'" (v text); ALTER TABLE "no ""key'" REPLICA IDENTITY FULL;
    INSERT INTO "no ""key'" VALUES ('a'), ('a'), ('B'), (NULL);
    CREATE TABLE parts (id int, name text, PRIMARY KEY (name, id)) PARTITION BY RANGE (id);
    CREATE TABLE parts_low PARTITION OF parts FOR VALUES FROM (0) TO (100);
    CREATE TABLE parts_high PARTITION OF parts DEFAULT;
    INSERT INTO parts SELECT n, chr(65 + n % 50) FROM generate_series(1, 12000) n"#;

const OTHER_SETTINGS: &str = "ALTER ROLE ALL SET timezone = 'XYZ-5:30'; ALTER ROLE ALL SET datestyle = 'German'; \
    ALTER ROLE ALL SET intervalstyle = 'iso_8601'; ALTER ROLE ALL SET extra_float_digits = -5; \
    ALTER ROLE ALL SET bytea_output = 'escape'";

const DAMAGE: &str = r#"DELETE FROM kinds WHERE id = 7; UPDATE kinds SET code = 7 WHERE id = 8;
    INSERT INTO kinds (id, code) OVERRIDING SYSTEM VALUE VALUES (500, 8);
    INSERT INTO "no ""key'" VALUES ('a'), ('a'); UPDATE "no ""key'" SET v = '' WHERE v IS NULL;
    DELETE FROM parts WHERE id > 1000; UPDATE parts SET name = 'other' WHERE id = 1;
    DELETE FROM world_commits WHERE id = (SELECT min(id) FROM world_commits)"#;

/// A hash of all rows, for comparing the databases independently of pgcapture.
const ALL: &str = r#"SELECT md5(string_agg(t, ',' ORDER BY t COLLATE "C")) FROM (
    SELECT (id, code, note, extract(epoch FROM at), moods, j, twice)::text FROM kinds
    UNION ALL SELECT t::text FROM "no ""key'" t UNION ALL SELECT t::text FROM parts t
    UNION ALL SELECT t::text FROM world_rows t UNION ALL SELECT t::text FROM world_commits t) rows (t)"#;

/// Returns the counts of missing, extra and changed rows in the tables whose names start with
/// `name`.
fn counts(report: &Value, name: &str) -> [u64; 3] {
    ["missing", "extra", "changed"].map(|kind| {
        let tables = report["tables"].as_array().into_iter().flatten();
        let named = tables.filter(|it| it["table"].as_str().is_some_and(|it| it.starts_with(name)));
        named.filter_map(|table| table[kind].as_u64()).sum()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_are_found_and_repaired_during_writes() -> Result<()> {
    let (mut harness, replica) = tokio::try_join!(without_source(), Server::start())?;
    Writer::create_tables(&harness.server).await?;
    harness.captures(TABLES, "").await?;
    replica.sql(OTHER_SETTINGS).await?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    let (node, equal) = (&harness.node, "replica verify r1 # all equal");
    node.run(&format!("{ADD}\n{equal}")).await?;
    let load = Load {
        lanes: 2,
        pause: Duration::from_millis(40),
        ..Load::LIGHT
    };
    let mut writer = Writer::start(&harness.server.url("postgres"), load);
    writer.commits(10).await?;
    for _ in 0..3 {
        node.run(equal).await?;
    }

    replica.sql(DAMAGE).await?;
    let report = node
        .run("replica verify r1 -o json # 3: PGC-V01 … --repair")
        .await?
        .json()?;
    assert_eq!(report["equal"], false);
    let rows = json!([
        {"kind": "missing", "key": "(id)=(7)"},
        {"kind": "extra", "key": "(id)=(500)"},
        {"kind": "changed", "key": "(id)=(8)"},
    ]);
    assert_eq!(report["tables"][0]["rows"], rows, "{report}");
    assert_eq!(counts(&report, "public.no"), [1, 3, 0]);
    assert_eq!(counts(&report, "public.parts"), [11_001, 1, 0]);
    assert_eq!(counts(&report, "public.world"), [1, 0, 0]);
    node.run(
        "replica verify r1 --tables world_rows --parallel 2 # 1 table(s) … all equal
         replica verify r1 --repair # repaired … (id)=(7) … more",
    )
    .await?;
    writer.commits(20).await?;
    writer.stop().await?;
    node.run(equal).await?;
    assert_eq!(replica.value(ALL).await?, harness.server.value(ALL).await?);

    let refusing = "UPDATE kinds SET note = 'kept' WHERE id = 1; \
         ALTER TABLE kinds ADD CHECK (note = 'kept') NOT VALID; ALTER TABLE world_rows DROP filler; \
         DROP TABLE world_commits; DELETE FROM parts WHERE id = 1";
    replica.sql(refusing).await?;
    let output = node
        .run("replica verify r1 --repair # 3: 1 different … 2 unknown … 1 repaired")
        .await?
        .stdout;
    for problem in ["kinds_note_check", "no column filler", "no such table"] {
        assert!(output.contains(problem), "{output}");
    }
    node.run(
        "replica verify r1 --tables kinds,typo # 4: PGC-V04 … typo
         replica verify r2 # 4: r1
         replica pause r1
         replica verify r1 # 3: PGC-V02 … paused",
    )
    .await?;
    assert_eq!(
        replica.value("SELECT note FROM kinds WHERE id = 1").await?,
        "kept"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_waits_for_a_recopy() -> Result<()> {
    let mut harness = Harness::bare(Server::setup(), Node::setup(PROGRAM)).await?;
    let table = "CREATE TABLE a (id int PRIMARY KEY); INSERT INTO a VALUES (1)";
    harness.captures(table, "").await?;
    let replica = Server::start().await?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    let node = &harness.node;
    node.run(ADD).await?;

    let locker = replica.session("postgres").await?;
    locker.sql("DELETE FROM a").await?;
    locker.sql("BEGIN; LOCK a").await?;
    node.run("replica recopy r1 public.a").await?;
    node.until("replica show r1", |it| it["state"] == "copying")
        .await?;
    node.run("replica verify r1 --wait 100ms # 3: PGC-V02 … still being copied again")
        .await?;
    let unlock = locker.sql("SELECT pg_sleep(1); COMMIT");
    tokio::try_join!(node.run("replica verify r1 # all equal"), unlock)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_different_encoding_or_a_concurrently_emptied_table_is_not_a_difference() -> Result<()> {
    let latin = Server::setup().initdb("--encoding=LATIN1");
    let mut harness = Harness::bare(latin, Node::setup(PROGRAM)).await?;
    let tables = "CREATE TABLE a (v text PRIMARY KEY); CREATE TABLE z (LIKE a INCLUDING ALL); \
         INSERT INTO a VALUES ('ä'); INSERT INTO z VALUES ('ö')";
    harness.captures(tables, "").await?;
    let replica = Server::start().await?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    let Harness { server, node, .. } = &harness;
    node.run(ADD).await?;

    let locker = replica.session("postgres").await?;
    locker.sql("BEGIN; LOCK a").await?;
    let meanwhile = async {
        let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
        replica.until(waiting, "1").await?;
        node.run("replica verify r1 # 7: PGC-V03").await?;
        server
            .sql("TRUNCATE z; INSERT INTO z VALUES ('ü'), ('ß')")
            .await?;
        replica.until("SELECT count(*) FROM z", "2").await?;
        locker.sql("COMMIT").await
    };
    let (report, _) = tokio::try_join!(node.json("replica verify r1"), meanwhile)?;
    assert_eq!(report["tables"][1]["replica_rows"], 2, "{report}");
    assert_ne!(report["tables"][1]["lsn"], report["lsn"]);

    // A table that leaves the publication during the verification must not be reported as equal.
    // SET UNLOGGED removes the table, and keeps the node from publishing it again.
    locker.sql("BEGIN; LOCK a").await?;
    let meanwhile = async {
        replica
            .until("SELECT count(*) FROM pg_locks WHERE NOT granted", "1")
            .await?;
        server.sql("ALTER TABLE z SET UNLOGGED").await?;
        locker.sql("COMMIT").await
    };
    let verify = node.run("replica verify r1 --rows-only # 3");
    let (report, _) = tokio::try_join!(verify, meanwhile)?;
    assert!(report.stdout.contains("public.z"), "{}", report.stdout);
    server.sql("DROP TABLE z").await?;
    node.run("replica verify r1 # all equal").await?;

    // A verification that times out lets the replica resume.
    locker.sql("BEGIN; LOCK a; UPDATE a SET v = 'é'").await?;
    server.sql("INSERT INTO a VALUES ('b')").await?;
    node.run("replica verify r1 --wait 100ms # 3: PGC-V02 … has not reached")
        .await?;
    server.sql("INSERT INTO a VALUES ('c')").await?;
    locker.sql("COMMIT").await?;
    replica.until("SELECT count(*) FROM a", "3").await?;
    node.run("replica verify r1 --repair # (v)=(ä) … (v)=(é) … 1 repaired")
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn uncaptured_tables_and_schema_differences_are_named() -> Result<()> {
    let (mut harness, replica) =
        tokio::try_join!(without_source(), Server::setup().newer().start())?;
    let schema = "CREATE TABLE a (id int PRIMARY KEY, v text DEFAULT 'x' CHECK (v IN ('x', 'y'))); \
         CREATE INDEX by_v ON a (v); CREATE VIEW shown AS SELECT id FROM a; \
         CREATE TABLE keyless (v text); CREATE UNLOGGED TABLE cache (id int PRIMARY KEY); \
         CREATE SCHEMA other; CREATE TABLE other.unasked (v text)";
    harness.captures(schema, "--tables public.*").await?;
    replica.sql("CREATE DATABASE part").await?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    harness.node.set("PART", &replica.url("part"));
    let node = &harness.node;
    let uncaptured = format!(
        "{ADD} --whole-schema
         replica add r2 --source shop --follow --url $PART --tables a
         replica verify r1 # 3: PGC-V01 … 2 uncaptured (public.cache, public.keyless) … --exclude
         replica verify r2 # 1 table(s) … all equal
         replica verify r1 --tables keyless # 3: 1 uncaptured"
    );
    let output = node.run(&uncaptured).await?.stdout;
    assert!(output.contains("REPLICA IDENTITY FULL"), "{output}");

    let part = replica.session("part").await?;
    let own = "ALTER TABLE a ADD own int; CREATE INDEX own ON a (own); CREATE TABLE mine ()";
    tokio::try_join!(replica.sql(own), part.sql(own))?;
    let allowed = "source set shop --exclude keyless,cache
                   replica verify r1 # all equal … allowed  index own … table public.mine
                   replica verify r2 # all equal … allowed  column own";
    node.run(allowed).await?;

    let damage = "DROP INDEX by_v; ALTER TABLE a ALTER v DROP DEFAULT";
    tokio::try_join!(replica.sql(damage), part.sql(damage))?;
    replica.sql("DROP VIEW shown").await?;
    let different = "replica verify r1 --rows-only # all equal
                     replica verify r2 --repair # 3: PGC-V01 … 2 schema difference(s)
                     replica verify r1 -o json # 3: 3 schema difference(s)";
    let report = node.run(different).await?.json()?;
    assert_eq!(report["equal"], false);
    let differences = report["schema"]["differences"]
        .as_array()
        .into_iter()
        .flatten();
    let counted = differences.filter(|it| it["allowed"] == false);
    let texts: Vec<_> = counted.filter_map(|it| it["text"].as_str()).collect();
    let expected = [
        "index by_v of table public.a is missing in the replica",
        "view public.shown is missing in the replica",
        "default of column v of table public.a is missing in the replica",
    ];
    assert_eq!(texts, expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn stored_generated_values_are_compared_and_repaired() -> Result<()> {
    let function = |factor| {
        format!(
            "CREATE OR REPLACE FUNCTION scale_by(n int) RETURNS int IMMUTABLE RETURN n * {factor}"
        )
    };
    let (mut harness, replica) = tokio::try_join!(without_source(), Server::start())?;
    let table =
        "CREATE TABLE t (id int PRIMARY KEY, g int GENERATED ALWAYS AS (scale_by(id)) STORED)";
    harness
        .captures(&format!("{}; {table}", function(2)), "")
        .await?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    harness.node.run(ADD).await?;

    replica.sql(&function(3)).await?;
    harness.server.sql("INSERT INTO t VALUES (0), (5)").await?;
    harness
        .node
        .run("replica verify r1 --rows-only # all equal")
        .await?;
    let report = harness
        .node
        .run("replica verify r1 -o json # 3: PGC-V01")
        .await?
        .json()?;
    let table = &report["tables"][0];
    assert_eq!(
        table["rows"],
        json!([{"kind": "changed", "key": "(id)=(5)"}])
    );
    assert!(
        table["problem"]
            .to_string()
            .contains("only generated columns differ"),
        "{table}"
    );

    replica.sql(&function(2)).await?;
    harness
        .node
        .run("replica verify r1 --repair # repaired")
        .await?;
    assert_eq!(replica.value("SELECT max(g) FROM t").await?, "10");
    Ok(())
}

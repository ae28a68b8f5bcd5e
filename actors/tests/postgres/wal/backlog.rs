//! Schema changes inside a backlog. The reader sees only the catalog after all of them.

use pgcapture_harness::{Result, Server, Session, Stop};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio_postgres::error::SqlState;

use super::harness::{Harness, seeds};

const TABLES: &str = "DROP PUBLICATION IF EXISTS p; DROP SCHEMA IF EXISTS w CASCADE; CREATE SCHEMA w;
    CREATE TYPE w.mood AS ENUM ('a');
    CREATE FUNCTION w.long() RETURNS text RETURN (SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 99));
    CREATE TABLE w.t (id serial PRIMARY KEY, c0 int2 DEFAULT 1, c1 w.mood DEFAULT 'a', c2 text DEFAULT w.long());
    CREATE TABLE w.second (LIKE w.t INCLUDING ALL); CREATE TABLE w.other (LIKE w.t INCLUDING ALL);
    CREATE TABLE w.root (LIKE w.t INCLUDING ALL) PARTITION BY LIST (id);
    CREATE TABLE w.leaf (c2 text, c1 w.mood, c0 int2, id int NOT NULL);
    ALTER TABLE w.root ATTACH PARTITION w.leaf DEFAULT;
    CREATE MATERIALIZED VIEW w.report AS SELECT 1 AS one;
    CREATE VIEW w.entry AS SELECT id FROM w.t;";

const EVENTS: [&str; 30] = [
    "GRANT SELECT ON ALL TABLES IN SCHEMA w TO PUBLIC",
    "GRANT SELECT (c2) ON w.t TO PUBLIC",
    "GRANT USAGE ON SCHEMA w TO PUBLIC",
    "ALTER TABLE w.t OWNER TO pg_monitor",
    "ALTER TYPE w.mood ADD VALUE 'b'",
    "ALTER TABLE w.t ADD c3 text",
    "ALTER TABLE w.t ADD c3 int NOT NULL DEFAULT 7",
    "ALTER TABLE w.t DROP c0",
    "ALTER TABLE w.t RENAME c2 TO note",
    "ALTER TABLE w.t ALTER c2 TYPE varchar",
    "ALTER TABLE w.t ALTER c0 SET NOT NULL, ALTER c2 DROP DEFAULT",
    "ALTER TABLE w.t ADD CHECK (id > 0), ADD FOREIGN KEY (id) REFERENCES w.t",
    "ALTER TABLE w.t REPLICA IDENTITY FULL",
    "ALTER TABLE w.t SET (fillfactor = 70)",
    "ALTER TABLE w.t RENAME TO renamed",
    "CREATE INDEX CONCURRENTLY ON w.t (c0)",
    "REINDEX TABLE CONCURRENTLY w.t",
    "VACUUM ANALYZE w.t",
    "VACUUM FULL w.t",
    "TRUNCATE w.t",
    "TRUNCATE w.other",
    "TRUNCATE w.other; INSERT INTO w.other DEFAULT VALUES; DROP TABLE w.other",
    "ALTER TABLE w.other ALTER c0 TYPE int8",
    "CREATE TEMP TABLE scratch ON COMMIT DROP AS TABLE w.t",
    "REFRESH MATERIALIZED VIEW w.report",
    "ALTER PUBLICATION p ADD TABLE w.other",
    "ALTER TABLE w.t ALTER c0 TYPE int8",
    // The following statements make the WAL reader fall back to the slot.
    "ALTER TYPE w.mood RENAME VALUE 'a' TO 'b'",
    "DROP TABLE w.second",
    "ALTER PUBLICATION p DROP TABLE w.second",
];

#[tokio::test]
async fn few_everyday_events_in_a_backlog_fall_back_on_each_major() -> Result<()> {
    let mut both = Harness::start("").await?;
    let mut fallen_back = Vec::new();
    for event in EVENTS {
        both.sql(&format!(
            "{TABLES} CREATE PUBLICATION p FOR TABLE w.t, w.second"
        ))
        .await?;
        both.settle().await?;
        let rows = "INSERT INTO w.entry DEFAULT VALUES; UPDATE w.entry SET id = id + 100; DELETE FROM w.entry; \
                    INSERT INTO w.entry DEFAULT VALUES";
        let others = "INSERT INTO w.other DEFAULT VALUES; INSERT INTO w.second DEFAULT VALUES";
        for sql in [others, rows, rows, event, rows] {
            both.sql(sql).await?;
        }
        let found = both.compare().await.map_err(|error| error.context(event))?;
        fallen_back.extend((!found.fallbacks.is_empty()).then_some(event));
    }
    assert_eq!(fallen_back, EVENTS[27..]);
    Ok(())
}

#[tokio::test]
async fn one_row_proves_nothing_about_a_table_that_had_a_row_filter() -> Result<()> {
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let schema = format!(
        "{TABLES} CREATE PUBLICATION p FOR TABLE w.t WHERE (id = 1), w.second WHERE (id = 4)"
    );
    let mut both = Harness::on(setup, &schema).await?;
    for table in ["t", "t", "second", "second"] {
        both.sql(&format!("INSERT INTO w.{table} DEFAULT VALUES"))
            .await?;
    }
    both.sql("ALTER PUBLICATION p SET TABLE w.t, w.second")
        .await?;
    assert_eq!(both.compare().await?.fallbacks.len(), 4);
    Ok(())
}

#[tokio::test]
async fn without_a_free_slot_for_a_probe_the_rows_fall_back() -> Result<()> {
    let mut both = Harness::start(&format!("{TABLES} CREATE PUBLICATION p FOR TABLE w.t")).await?;
    for sql in [
        "SELECT pg_create_physical_replication_slot('taken' || n) \
         FROM generate_series(2, current_setting('max_replication_slots')::int) n",
        "INSERT INTO w.t DEFAULT VALUES",
        "ALTER TABLE w.t ADD c3 int",
    ] {
        both.sql(sql).await?;
    }
    assert_eq!(both.compare().await?.fallbacks.len(), 1);
    Ok(())
}

/// Avoids the statements after which pgoutput itself is wrong: see `docs/wal-reader.md`.
fn schema_change(random: &mut StdRng) -> String {
    let plain = ["w.t", "w.second", "w.other"].choose(random).unwrap();
    let table = [plain, plain, "w.root"][random.random_range(0..3)];
    let [column, other] = [(); 2].map(|()| format!("c{}", random.random_range(0..5)));
    let definitions = [
        "int2",
        "int2 DEFAULT 5",
        "int8 DEFAULT 7",
        "text DEFAULT 'old'",
        "text DEFAULT w.long()",
        "w.mood",
        "int GENERATED ALWAYS AS (id * 2) STORED",
    ];
    let definition = definitions.choose(random).unwrap();
    match random.random_range(0..16) {
        0..=2 => format!("ALTER TABLE {table} ADD {column} {definition}"),
        3 => format!("ALTER TABLE {table} DROP {column}"),
        4 => format!("ALTER TABLE {table} DROP {column}, ADD {column} {definition}"),
        5..=6 => format!("ALTER TABLE {table} RENAME {column} TO {other}"),
        7 => format!("ALTER TABLE {table} ALTER {column} TYPE varchar"),
        8 => format!("ALTER TABLE {plain} ALTER {column} DROP EXPRESSION"),
        9 => format!("ALTER TABLE {plain} REPLICA IDENTITY FULL"),
        10 => format!("TRUNCATE {table}"),
        11 => format!("VACUUM FULL {table}"),
        12 => format!("GRANT SELECT, UPDATE ({column}) ON {table} TO PUBLIC"),
        13 => format!("ALTER TYPE w.mood ADD VALUE '{column}'"),
        14 => "ALTER PUBLICATION p ADD TABLE w.other".to_owned(),
        _ => "CREATE TABLE w.brief AS SELECT w.long(); DROP TABLE w.brief".to_owned(),
    }
}

fn statement(random: &mut StdRng) -> String {
    let table = ["w.t", "w.second", "w.other", "w.root"]
        .choose(random)
        .unwrap();
    let oldest = format!("WHERE id = (SELECT min(id) FROM {table})");
    match random.random_range(0..24) {
        0..=2 => schema_change(random),
        3 => "BEGIN".to_owned(),
        4..=8 => "COMMIT".to_owned(),
        9..=12 => format!("UPDATE {table} SET id = DEFAULT {oldest}"),
        13..=14 => format!("DELETE FROM {table} {oldest}"),
        15..=16 => format!("INSERT INTO {table} DEFAULT VALUES ON CONFLICT DO NOTHING"),
        _ => format!("INSERT INTO {table} SELECT FROM generate_series(1, 2)"),
    }
}

/// Runs a random statement, and rolls back if it is invalid for the current schema or conflicts
/// with the other session. A syntax error fails the test.
async fn attempt(session: &Session, sql: &str) -> Result<()> {
    match session.client.batch_execute(sql).await {
        Err(error) if error.code().is_some_and(|it| *it != SqlState::SYNTAX_ERROR) => {
            session.sql("ROLLBACK").await.map(drop)
        }
        result => Ok(result?),
    }
}

#[tokio::test]
async fn random_schema_changes_in_a_backlog_are_read_as_pgoutput_reads_them_on_each_major()
-> Result<()> {
    let mut both = Harness::start("").await?;
    let sessions = [
        both.server.session("postgres").await?,
        both.server.session("postgres").await?,
    ];
    for session in &sessions {
        session.sql("SET lock_timeout = '10ms'").await?;
    }
    let (mut messages, mut fallbacks) = (0, 0);
    for seed in seeds()? {
        let mut random = StdRng::seed_from_u64(seed);
        let members = [
            "TABLE w.t, w.second",
            "TABLE w.t, w.root",
            "TABLE w.t, w.root WITH (publish_via_partition_root)",
            "ALL TABLES",
        ][seed as usize % 4];
        both.sql(&format!("{TABLES} CREATE PUBLICATION p FOR {members}"))
            .await?;
        both.settle().await?;
        for _ in 0..100 {
            attempt(
                sessions.choose(&mut random).unwrap(),
                &statement(&mut random),
            )
            .await?;
        }
        for session in &sessions {
            session.sql("COMMIT").await?;
        }
        let found = both.compare().await;
        let found = found.map_err(|error| error.context(format!("seed {seed}")))?;
        (messages, fallbacks) = (messages + found.messages, fallbacks + found.fallbacks.len());
    }
    eprintln!("{messages} equal messages, {fallbacks} transactions left to the slot");
    assert!(messages > 5 * fallbacks);
    Ok(())
}

/// pgoutput cannot decode rows from before the move either, but it reports an error. The WAL reader
/// must therefore fall back to the slot.
#[tokio::test]
async fn rows_from_before_a_move_of_the_database_are_not_skipped() -> Result<()> {
    let mut both = Harness::start(&format!("{TABLES} CREATE PUBLICATION p FOR TABLE w.t")).await?;
    both.sql("INSERT INTO w.t DEFAULT VALUES").await?;
    both.server.restart(Stop::Fast).await?;
    let elsewhere = both.server.session("template1").await?;
    for sql in [
        "SET allow_in_place_tablespaces = on",
        "CREATE TABLESPACE moved LOCATION ''",
        "ALTER DATABASE postgres SET TABLESPACE moved",
    ] {
        elsewhere.sql(sql).await?;
    }
    both.restart(Stop::Fast).await?;
    both.read().await?;
    assert_eq!(both.fallbacks.len(), 1);
    Ok(())
}

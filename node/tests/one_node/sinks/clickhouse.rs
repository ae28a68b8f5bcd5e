//! A copy in ClickHouse stays equal to its source through writes and schema changes.

use pgcapture_harness::{
    Result,
    targets::clickhouse::{ClickHouse, PASSWORD},
};

use crate::support::sinks::{FILLED, SinkFixture, under_writes, until_settled};

/// Each entry has the SQL of a migration, the name of the table afterwards, and whether the sink needs a resync.
const MIGRATIONS: [(&str, &str, bool); 10] = [
    ("ALTER TABLE t ADD n int DEFAULT 7", "t", false),
    (
        "ALTER TABLE t RENAME v TO body; UPDATE t SET body = 'renamed' WHERE id % 10 = 1",
        "t",
        false,
    ),
    (
        "ALTER TABLE t ALTER body SET STORAGE EXTERNAL; \
         UPDATE t SET body = repeat('large ' || id, 2000) WHERE id BETWEEN 1 AND 20",
        "t",
        false,
    ),
    // These updates omit the TOASTed values.
    (
        "UPDATE t SET n = 8 WHERE id BETWEEN 1 AND 20; \
         UPDATE t SET id = id + 5000 WHERE id BETWEEN 1 AND 10",
        "t",
        false,
    ),
    (
        "ALTER TABLE t ALTER n TYPE text USING 'n' || n + id",
        "t",
        true,
    ),
    (
        "ALTER TABLE t ADD r int DEFAULT (random() * 1000)::int",
        "t",
        true,
    ),
    ("ALTER TABLE t DROP n", "t", false),
    (
        "ALTER TABLE t RENAME TO u; UPDATE u SET r = -1 WHERE id % 10 = 2",
        "u",
        false,
    ),
    (
        "TRUNCATE u; INSERT INTO u VALUES (1, 'only', 1)",
        "u",
        false,
    ),
    (
        "CREATE TABLE later (id int PRIMARY KEY, v text); INSERT INTO later VALUES (1, NULL)",
        "later",
        false,
    ),
];

#[tokio::test(flavor = "multi_thread")]
async fn clickhouse_equals_the_source_after_a_dump_and_each_schema_change() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let (clickhouse, it) = tokio::try_join!(ClickHouse::start(), SinkFixture::start(FILLED))?;
    let until_copied = async |table: &str| {
        let query = format!("SELECT * FROM shop.{table} ORDER BY id");
        let read = async || clickhouse.query(&query).await;
        it.until_equal(&query.replace("shop.", ""), read).await?;
        until_settled(&it.node, "olap").await?;
        it.node.run("sink verify olap # all equal").await?;
        // The end of a resync removes rows, so compare again after it.
        it.until_equal(&query.replace("shop.", ""), read).await
    };
    let dump_count = async || it.node.rows("dump ls").await.map(|dumps| dumps.len());
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let wrong = it.secret("wrong", "not-the-password")?;
    let add = format!(
        "sink add olap --to {url} --password {wrong} # 3: PGC-K06
         sink add olap --to {url} --password {password} --option flush_interval=100ms --dump"
    );
    under_writes(&it.server, it.node.run(&add)).await?;
    until_copied("t").await?;
    for (statements, table, needs_resync) in MIGRATIONS {
        let before = dump_count().await?;
        it.server.sql(statements).await?;
        let copied = until_copied(table).await;
        copied.map_err(|error| error.context(statements))?;
        let has_resynced = dump_count().await? > before;
        assert_eq!(
            has_resynced,
            needs_resync,
            "{statements}: {}",
            it.node.log()
        );
    }
    let narrow = "sink set olap 'filter=public.u: id > 1' # resync";
    it.node.run(narrow).await?;
    let read = async || clickhouse.query("SELECT * FROM shop.u").await;
    it.until_equal("SELECT * FROM u WHERE id > 1", read).await
}

#[tokio::test(flavor = "multi_thread")]
async fn clickhouse_follows_changed_types_of_an_idle_table() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let schema = "CREATE TYPE mood AS ENUM ('sad'); CREATE DOMAIN moods AS mood[]; \
         CREATE TABLE part (m moods); CREATE TYPE whole AS (p part, n int); \
         CREATE TABLE t (id int PRIMARY KEY, v whole); INSERT INTO t VALUES (1, ROW(ROW('{sad}'), 1))";
    let (clickhouse, it) = tokio::try_join!(ClickHouse::start(), SinkFixture::start(schema))?;
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let add = format!(
        "sink add olap --to {url} --password {password} --option flush_interval=100ms --dump"
    );
    it.node.run(&add).await?;
    for statement in [
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'",
        "ALTER TYPE whole DROP ATTRIBUTE n, ADD ATTRIBUTE note text",
        "ALTER TABLE part ADD extra int",
    ] {
        it.server.sql(statement).await?;
        let read = async || clickhouse.query("SELECT v FROM shop.t FORMAT TSVRaw").await;
        it.until_equal("SELECT v FROM t", read).await?;
        until_settled(&it.node, "olap").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_creates_the_views_of_tables_without_rows() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let schema = "CREATE TYPE mood AS ENUM ('sad'); \
         CREATE TABLE t (id int PRIMARY KEY, v mood, secret text, g int GENERATED ALWAYS AS (id) STORED); \
         CREATE TABLE filtered (id int PRIMARY KEY); INSERT INTO filtered VALUES (1)";
    let (clickhouse, it) = tokio::try_join!(ClickHouse::start(), SinkFixture::start(schema))?;
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let add = format!(
        "sink add olap --to {url} --password {password} --option flush_interval=100ms --dump \
         --exclude-columns public.t.secret --filter 'public.filtered: id > 1'"
    );
    it.node.run(&add).await?;
    let columns = "SELECT table, name FROM system.columns \
         WHERE database = 'shop' AND table IN ('filtered', 't') ORDER BY table, position";
    let read = async || clickhouse.query(columns).await;
    it.until_equal("VALUES ('filtered', 'id'), ('t', 'id'), ('t', 'v')", read)
        .await?;

    let migration = "INSERT INTO t VALUES (1, 'sad', 'x'); ALTER TABLE t RENAME v TO w";
    it.server.sql(migration).await?;
    let read = async || clickhouse.query("SELECT id, w FROM shop.t").await;
    it.until_equal("SELECT id, w FROM t", read).await?;
    until_settled(&it.node, "olap").await?;
    assert_eq!(it.node.rows("dump ls").await?.len(), 1, "{}", it.node.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_view_of_an_empty_table_has_only_the_published_and_selected_columns() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v int, unlisted int)";
    let (clickhouse, it) = tokio::try_join!(ClickHouse::start(), SinkFixture::start(schema))?;
    if it.server.major() >= 15 {
        let list = "ALTER PUBLICATION pgcapture_shop DROP TABLE t; ALTER PUBLICATION pgcapture_shop ADD TABLE t (id, v)";
        it.server.sql(list).await?;
    }
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let add = format!(
        "sink add olap --to {url} --password {password} --dump
         sink verify olap # all equal
         sink set olap exclude_columns=public.t.v # resync"
    );
    it.node.run(&add).await?;
    until_settled(&it.node, "olap").await?;
    it.node.run("sink verify olap # all equal").await.map(drop)
}

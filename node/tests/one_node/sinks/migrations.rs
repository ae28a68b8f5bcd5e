//! Migrations after which a sink must resync a table, or wait for approval.

use pgcapture_harness::{
    Result,
    targets::clickhouse::{ClickHouse, PASSWORD},
};

use crate::support::sinks::{JSON, ROWS_OF_T, SinkFixture, until_settled};

const COLUMNS: &[&str] = &["id", "v"];

async fn dumped(schema: &str) -> Result<SinkFixture> {
    let it = SinkFixture::start(schema).await?;
    let add = format!("sink add lake --to $LAKE/lake {JSON} --tables public.t --dump");
    it.node.run(&add).await?;
    Ok(it)
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_maintenance_causes_only_the_necessary_resyncs_on_each_major() -> Result<()> {
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY, v text) PARTITION BY LIST (id); \
         CREATE TABLE first PARTITION OF t FOR VALUES IN (1); INSERT INTO t VALUES (1, 'a'); \
         CREATE SCHEMA staging; CREATE TABLE staging.empty (LIKE t)";
    let it = dumped(schema).await?;
    let empty = "ALTER TABLE t ATTACH PARTITION staging.empty FOR VALUES IN (2); INSERT INTO t VALUES (2, 'b')";
    it.server.sql(empty).await?;
    it.until_files("lake/public/t", COLUMNS, ROWS_OF_T).await?;
    until_settled(&it.node, "lake").await?;
    assert_eq!(it.node.rows("dump ls").await?.len(), 1);

    for renamed in [
        "CREATE TABLE loading AS SELECT 3::bigint AS id, 'c' AS v; ALTER TABLE loading ALTER id SET NOT NULL; \
         ALTER TABLE t ATTACH PARTITION loading FOR VALUES IN (3); ALTER TABLE loading RENAME TO third",
        "ALTER TABLE third SET UNLOGGED; UPDATE third SET v = 'd'; ALTER TABLE third SET LOGGED; ALTER TABLE third RENAME TO last",
    ] {
        it.server.sql(renamed).await?;
        it.until_files("lake/public/t", COLUMNS, ROWS_OF_T).await?;
        until_settled(&it.node, "lake").await?;
    }

    let detach =
        "BEGIN ISOLATION LEVEL REPEATABLE READ; ALTER TABLE t DETACH PARTITION first; COMMIT";
    it.server.sql(detach).await?;
    let held = it.node.until("sink show lake", |sink| {
        sink["stale"][0]["approved"] == false
    });
    let held = held.await?.to_string();
    assert!(held.contains("detached"), "{held}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_tables_of_renamed_schemas_are_reported_and_resynced_on_each_major() -> Result<()>
{
    let it =
        dumped("CREATE TABLE t (id bigint PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'blue')")
            .await?;
    let next = "CREATE SCHEMA green; CREATE TABLE green.t (id bigint PRIMARY KEY, v text) PARTITION BY LIST (id); \
         CREATE TABLE green.leaf PARTITION OF green.t DEFAULT; INSERT INTO green.t VALUES (2, 'green'); \
         CREATE TABLE green.private (id int); CREATE ROLE other";
    it.server.sql(next).await?;
    it.node
        .run("source set shop --tables 'public.t,green.t'")
        .await?;
    let swap = "ALTER SCHEMA public OWNER TO other; ALTER SCHEMA public RENAME TO blue; ALTER SCHEMA green RENAME TO public";
    it.server.sql(swap).await?;
    it.until_files("lake/public/t", COLUMNS, "SELECT 2, 'green'")
        .await?;
    let tail = it
        .node
        .run("tail shop --from earliest --exit-at-end")
        .await?;
    let counts = ["blue.t", "public.t", "public.leaf", "public.private"].map(|name| {
        tail.stderr
            .lines()
            .filter(|line| line.contains(name))
            .count()
    });
    assert_eq!(counts, [1, 1, 0, 0], "{tail:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resync_of_swapped_schemas_ends_with_and_without_event_triggers() -> Result<()> {
    let schema = |name: &str, id: u32| {
        let tables = ["t", "u", "w"].map(|table| {
            format!("CREATE TABLE {name}.{table} (id bigint PRIMARY KEY, v text); INSERT INTO {name}.{table} VALUES ({id}, '{name}')")
        });
        tables.join("; ")
    };
    let it = SinkFixture::start(&format!(
        "{}; CREATE SCHEMA green; {}",
        schema("public", 1),
        schema("green", 2)
    ))
    .await?;
    it.node
        .run(&format!(
            "source set shop --tables '*.*'\nsink add lake --to $LAKE/lake {JSON} --dump"
        ))
        .await?;
    it.server
        .sql("ALTER SCHEMA public RENAME TO blue; ALTER SCHEMA green RENAME TO public")
        .await?;
    it.until_files("lake/public/t", COLUMNS, "SELECT 2, 'green'")
        .await?;
    until_settled(&it.node, "lake").await?;

    it.node.run("source ddl remove shop").await?;
    it.server
        .sql("ALTER SCHEMA public RENAME TO old; ALTER SCHEMA blue RENAME TO public")
        .await?;
    it.node.run("sink resync lake --detach").await?;
    it.until_files("lake/public/t", COLUMNS, "SELECT 1, 'public'")
        .await?;
    until_settled(&it.node, "lake").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_change_while_the_key_is_dropped_are_resynced() -> Result<()> {
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY, v text); INSERT INTO t SELECT n, n FROM generate_series(1, 5) n";
    let it = dumped(schema).await?;
    let shift = "ALTER TABLE t DROP CONSTRAINT t_pkey; UPDATE t SET id = id + 1; ALTER TABLE t ADD PRIMARY KEY (id)";
    it.server.sql(shift).await?;
    it.until_files("lake/public/t", COLUMNS, ROWS_OF_T).await
}

#[tokio::test(flavor = "multi_thread")]
async fn clickhouse_follows_the_columns_of_a_partition_with_its_own_key() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let schema = "CREATE TABLE t (id int, v text) PARTITION BY LIST (id); \
         CREATE TABLE first PARTITION OF t (PRIMARY KEY (id)) DEFAULT; INSERT INTO t VALUES (1, 'a')";
    let (clickhouse, it) = tokio::try_join!(ClickHouse::start(), SinkFixture::start(schema))?;
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let add = format!("sink add olap --to {url} --password {password} --dump");
    it.node.run(&add).await?;
    let migration = "ALTER TABLE t DROP v; ALTER TABLE t ADD v text, ADD n int DEFAULT 7; ALTER TABLE first RENAME TO oldest";
    it.server.sql(migration).await?;
    let read = async || clickhouse.query("SELECT id, v, n FROM shop.oldest").await;
    it.until_equal("TABLE oldest", read).await
}

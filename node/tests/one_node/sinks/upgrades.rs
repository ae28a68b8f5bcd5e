//! Sinks continue across a switchover, although OIDs and column numbers differ between the two databases.

use pgcapture_harness::{
    Result, Server,
    targets::{
        clickhouse::{ClickHouse, PASSWORD},
        lake::DuckDb,
    },
    until,
};

use crate::support::sinks::{SinkFixture, until_settled};

/// The dropped objects make the OIDs and the column numbers differ.
const SCHEMA: &str = "CREATE TABLE dropped (id int PRIMARY KEY); DROP TABLE dropped; \
     CREATE TYPE mood AS ENUM ('sad', 'fine'); \
     CREATE TABLE t (id int PRIMARY KEY, dropped text, a text, b text, m mood, moods mood[]); \
     ALTER TABLE t DROP dropped; INSERT INTO t VALUES (1, 'a1', 'b1', 'fine', '{sad}')";

#[tokio::test(flavor = "multi_thread")]
async fn pending_changes_and_later_ddl_are_right_after_a_cutover() -> Result<()> {
    if !ClickHouse::available()? || !DuckDb::available()? {
        return Ok(());
    }
    let mut duckdb = DuckDb::start()?;
    let (clickhouse, it, new) = tokio::try_join!(
        ClickHouse::start(),
        SinkFixture::start(SCHEMA),
        Server::start()
    )?;
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let options = "--option flush_interval=100ms --filter \"public.t: m <> 'sad'\" --dump";
    let start = format!(
        "sink add olap --to {url} --password {password} {options}
         sink add lake --to $LAKE/lake {options}
         upgrade start shop --to {}
         sink pause olap
         sink pause lake",
        new.url("postgres")
    );
    it.node.run(&start).await?;
    let pending =
        "INSERT INTO t VALUES (2, 'a2', 'b2', 'fine', '{fine}'), (3, 'a3', 'b3', 'sad', '{}')";
    it.server.sql(pending).await?;
    it.node
        .run("upgrade cutover shop --max-downtime 60s")
        .await?;
    let oid = "SELECT 'mood'::regtype::oid";
    assert_ne!(new.value(oid).await?, it.server.value(oid).await?);
    new.sql("INSERT INTO t VALUES (4, 'a4', 'b4', 'fine', '{sad}')")
        .await?;
    it.server.until("SELECT max(id) FROM t", "4").await?;
    let tail = r#"tail shop --from earliest --exit-at-end --table t # "m":"fine","moods":["fine"] … "m":"fine","moods":["sad"]"#;
    it.node.run(tail).await?;
    let resume = "upgrade finish shop --dry-run # not caught up with the switchover … lake, olap
                  sink resume olap
                  sink resume lake";
    it.node.run(resume).await?;

    let wanted = "SELECT id, b, m, moods[1] FROM t WHERE m <> 'sad' ORDER BY id";
    let table = it.path("lake/public/t");
    let parquet = async || {
        duckdb
            .current_rows(&table, "id", "id, b, m, moods[1]")
            .await
    };
    it.until_equal(wanted, parquet).await?;
    let olap = async || {
        clickhouse
            .query("SELECT id, b, m, moods[1] FROM shop.t ORDER BY id")
            .await
    };
    it.until_equal(wanted, olap).await?;
    until_settled(&it.node, "olap").await?;

    // The sink now knows the new database's OIDs and column numbers, so it applies DDL without a resync.
    it.node.run("sink set olap resync=manual").await?;
    new.sql("ALTER TABLE t DROP a; UPDATE t SET b = 'last' WHERE id = 4")
        .await?;
    it.server.until("SELECT max(b) FROM t", "last").await?;
    it.until_equal(wanted, olap).await?;
    until_settled(&it.node, "olap").await?;
    until("a plan without a warning", async || {
        let plan = it.node.run("upgrade finish shop --dry-run").await;
        let plan = plan.map_err(|error| format!("{error:#}"))?.stdout;
        (!plan.contains("not caught up")).then_some(()).ok_or(plan)
    })
    .await
}

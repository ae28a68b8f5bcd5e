//! `sink verify` reports no false difference under writes, and names the keys that differ.

use pgcapture_harness::{
    Result,
    targets::clickhouse::{ClickHouse, PASSWORD},
    until,
};
use serde_json::{Value, json};

use crate::support::sinks::{ADD_DUMP_SOURCE, FILLED, SinkFixture, under_writes};

const OTHER_TABLES: &str = "CREATE TYPE mood AS ENUM ('sad', 'glad'); \
     CREATE TABLE wide (day date, code bytea, price numeric(10,2), seen timestamptz, tags text[], \
       doc jsonb, mood mood, acl aclitem, email text, secret text, \
       twice numeric GENERATED ALWAYS AS (price * 2) STORED, PRIMARY KEY (code, day)); \
     INSERT INTO wide SELECT date '2024-01-01' + n, '\\x01ff', n / 4.0, now(), ARRAY['a', NULL], \
       jsonb_build_object('n', n), 'glad', makeaclitem(10, 10, 'SELECT', false), n || '@test', 's' \
       FROM generate_series(1, 20) AS n; \
     INSERT INTO wide (day, code, price) VALUES ('2023-01-01', '', 9); \
     CREATE TABLE empty (id int PRIMARY KEY); CREATE TABLE unselected (id int PRIMARY KEY)";

/// The long flush interval shows that a verification does not wait for it.
const OPTIONS: &str = "--exclude-tables public.unselected --exclude-columns public.wide.secret \
     --mask public.wide.email=hash --filter 'public.wide: price > 1' --option flush_interval=15m";

async fn start() -> Result<(ClickHouse, SinkFixture)> {
    let schema = format!("{FILLED}; {OTHER_TABLES}");
    let (clickhouse, it) = tokio::try_join!(ClickHouse::start(), SinkFixture::start(&schema))?;
    let (url, password) = (clickhouse.url("shop"), it.secret("olap", PASSWORD)?);
    let key = it.secret("mask", "sixteen bytes or more")?;
    let add = format!("sink add olap --to {url} --password {password} --mask-key {key} {OPTIONS}");
    it.node.run(&add).await?;
    Ok((clickhouse, it))
}

/// Runs a verification that must find differences, and returns the result for its only table.
async fn differences(it: &SinkFixture, table: &str) -> Result<Value> {
    let verify = format!("sink verify olap --tables {table} -o json # 3: PGC-K20");
    Ok(it.node.run(&verify).await?.json()?["tables"][0].take())
}

async fn storage_of(clickhouse: &ClickHouse, table: &str) -> Result<String> {
    let query = format!(
        "SELECT name FROM system.tables WHERE database = 'shop' \
         AND JSONExtractString(comment, 'name', 'table') = '{table}'"
    );
    let name = clickhouse.query(&query).await?[0][0].clone();
    Ok(format!("shop.{}", name.unwrap_or_default()))
}

async fn until_no_snapshot(clickhouse: &ClickHouse) -> Result<()> {
    let query = "SELECT name FROM system.tables WHERE name LIKE '_pgcapture_verify%'";
    until("the snapshots to be dropped", async || {
        let names = clickhouse.query(query).await.map_err(|it| it.to_string())?;
        names.is_empty().then_some(()).ok_or(format!("{names:?}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_is_exact_under_writes_and_names_each_differing_key() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let (clickhouse, it) = start().await?;
    let undumped = differences(&it, "t").await?;
    assert_eq!(
        (&undumped["missing"], &undumped["target_rows"]),
        (&json!(400), &json!(0))
    );
    it.node.run("sink resync olap").await?;
    let equal = "sink verify olap # 3 table(s) … all equal\n".repeat(4);
    under_writes(&it.server, it.node.run(&equal)).await?;
    it.server.sql("INSERT INTO unselected VALUES (1)").await?;
    it.node.run("sink verify olap # all equal").await?;

    let (t, wide) = (
        storage_of(&clickhouse, "t").await?,
        storage_of(&clickhouse, "wide").await?,
    );
    for statement in [
        format!("ALTER TABLE {t} DELETE WHERE c1 = 4 SETTINGS mutations_sync = 2"),
        format!("ALTER TABLE {t} UPDATE c2 = NULL WHERE c1 = 8 SETTINGS mutations_sync = 2"),
        format!("INSERT INTO {t} SELECT 9999, c2, _version, 0, 0 FROM {t} WHERE c1 = 12"),
        format!(
            "INSERT INTO {wide} SELECT * REPLACE ('2030-01-01' AS c1) FROM {wide} WHERE c3 = 2"
        ),
    ] {
        clickhouse.query(&statement).await?;
    }
    let found = under_writes(&it.server, differences(&it, "t")).await?;
    let keys = [
        ("missing", "(id)=(4)"),
        ("extra", "(id)=(9999)"),
        ("changed", "(id)=(8)"),
    ];
    assert_eq!(
        found["rows"],
        json!(keys.map(|(kind, key)| json!({"kind": kind, "key": key})))
    );
    let verify = "sink verify olap # 3: 2 different … sink resync olap";
    let report = it.node.run(verify).await?.stdout;
    assert!(
        report.contains(r"extra    (code,day)=(\x01ff,2030-01-01)"),
        "{report}"
    );
    let repair = "sink verify olap --exclude-tables t,wide # 1 table(s) … all equal
         sink show olap # public.wide … found differences
         sink resync olap --stale
         sink verify olap # all equal";
    it.node.run(repair).await?;
    until_no_snapshot(&clickhouse).await?;

    // A row that ClickHouse cannot hold is a difference, even if it has become a dead letter.
    it.node.run("sink set olap dead_letter=$LAKE/dead").await?;
    let unfit = "INSERT INTO wide (day, code, price) VALUES ('infinity', '', 5); \
         UPDATE wide SET seen = 'infinity' WHERE price = 2";
    it.server.sql(unfit).await?;
    let found = differences(&it, "wide").await?;
    assert_eq!(
        (&found["missing"], &found["changed"]),
        (&json!(1), &json!(1)),
        "{found}"
    );
    assert!(
        found["problem"].to_string().contains("dead letters"),
        "{found}"
    );
    rejects_what_it_cannot_compare(&clickhouse, &it).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_differs_is_reported_under_the_name_that_it_has_at_the_end() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let (mut clickhouse, it) = start().await?;
    // The verification waits for the sink, so the lock is taken after the source's snapshot.
    clickhouse.kill().await?;
    it.server.sql("INSERT INTO t VALUES (401)").await?;
    let verify = it.node.start("sink verify olap --tables t,wide")?;
    verify.until_output("waiting for the sink").await?;
    let migration = it.server.session("postgres").await?;
    migration.sql("BEGIN; LOCK wide").await?;
    clickhouse.restart().await?;
    verify.until_output("comparing public.wide").await?;
    migration.sql("ALTER TABLE t RENAME TO u; COMMIT").await?;
    verify.until_output("2 different").await?;
    it.node
        .run("sink show olap # public.u … found differences")
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_that_waits_for_its_snapshot_does_not_hold_back_a_resync() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let (clickhouse, it) = start().await?;
    it.node.run("sink set olap flush_interval=100ms").await?;
    // The low rate and the pause keep the resync unfinished.
    let resync = format!("{ADD_DUMP_SOURCE} --rate 1KiB/s\nsink resync olap --tables t --detach");
    it.node.run(&resync).await?;
    it.node
        .until("sink show olap", |it| it["dump"] == "d-1")
        .await?;
    it.node.run("dump pause d-1").await?;
    let migration = it.server.session("postgres").await?;
    migration
        .sql("BEGIN; INSERT INTO unselected VALUES (1)")
        .await?;
    let verify = it.node.start("sink verify olap --tables empty")?;
    verify.until_output("waiting for a snapshot").await?;
    it.server.sql("INSERT INTO empty VALUES (1)").await?;
    let read = async || clickhouse.query("SELECT id FROM shop.empty").await;
    it.until_equal("TABLE empty", read).await?;
    migration.sql("COMMIT").await?;
    verify.until_output("all equal").await?;
    Ok(())
}

async fn rejects_what_it_cannot_compare(clickhouse: &ClickHouse, it: &SinkFixture) -> Result<()> {
    // An open transaction keeps the first verification waiting for its snapshot.
    let open = it.server.session("postgres").await?;
    open.sql("BEGIN; INSERT INTO unselected VALUES (2)").await?;
    let first = it.node.start("sink verify olap --tables t")?;
    let slots = "SELECT 1 FROM pg_replication_slots WHERE temporary";
    until("the snapshot's slot", async || {
        let rows = it.server.sql(slots).await.map_err(|it| it.to_string())?;
        rows.first().map(drop).ok_or_else(String::new)
    })
    .await?;
    it.node
        .run("sink verify olap # 3: PGC-K21 … already being verified")
        .await?;
    // The table is truncated before or after the snapshot, and is equal either way.
    open.sql("COMMIT; TRUNCATE t").await?;
    first.until_output("all equal").await?;

    clickhouse.query("DROP VIEW shop.t").await?;
    let verified = it.node.run("sink verify olap --tables t # 3: 1 different");
    let report = verified.await?.stdout;
    assert!(report.contains("view was dropped"), "{report}");
    it.node
        .run("sink show olap # public.t … found differences")
        .await?;
    let rejections = "sink verify olap --tables unselected # 4: no captured table
         sink verify nothing # 4: PGC-K03
         sink pause olap
         sink verify olap # 3: PGC-K21 … paused";
    it.node.run(rejections).await?;
    until_no_snapshot(clickhouse).await
}

//! A resync removes the rows that the source no longer has, or that the sink no longer selects.

use std::fs;

use pgcapture_harness::{
    Result,
    targets::webhook::{Receiver, SECRET},
    until,
};
use serde_json::Value;

use crate::support::{
    advice::printed,
    sinks::{ADD_DUMP_SOURCE, FILLED, JSON, ROWS_OF_T, SinkFixture, current_rows, until_settled},
};

const COLUMNS: &[&str] = &["id", "v"];

#[tokio::test(flavor = "multi_thread")]
async fn a_resync_removes_rows_after_a_gap_and_after_a_narrower_filter() -> Result<()> {
    let mut it = SinkFixture::start(FILLED).await?;
    let add = format!(
        "sink add auto --to $LAKE/auto {JSON} --dump
         sink add manual --to $LAKE/manual {JSON} --option resync=manual --dump"
    );
    it.node.run(&add).await?;
    it.until_files("manual/public/t", COLUMNS, ROWS_OF_T)
        .await?;

    // The source is idle, so each of these dumps can have the position of the previous one.
    for limit in [300, 200] {
        let narrow = format!("sink set auto 'filter=public.t: id <= {limit}' # resync");
        it.node.run(&narrow).await?;
        until_settled(&it.node, "auto").await?;
        let query = format!("SELECT id, v FROM t WHERE id <= {limit} ORDER BY id");
        it.until_files("auto/public/t", COLUMNS, &query).await?;
    }
    it.node.run("sink set auto --unset filter").await?;
    until_settled(&it.node, "auto").await?;
    it.until_files("auto/public/t", COLUMNS, ROWS_OF_T).await?;

    it.node.stop().await?;
    let is_active = "SELECT active FROM pg_replication_slots";
    it.server.until(is_active, "f").await?;
    let drop_slot = "SELECT pg_drop_replication_slot('shop_pgcapture')";
    it.server.sql(drop_slot).await?;
    let lost = "DELETE FROM t WHERE id % 2 = 0; UPDATE t SET v = 'lost' WHERE id % 3 = 0";
    it.server.sql(lost).await?;
    it.node.start_again().await?;
    it.node.until_state("shop", "halted").await?;
    // The tables are stale at once, but they are dumped only after the gap has ended.
    let waits = |sink: &Value| sink["stale"][0]["approved"] == false;
    it.node.until("sink show auto", waits).await?;
    let report = it.node.run("doctor # 3").await?.stdout;
    assert!(report.contains("sink auto has stale"), "{report}");
    assert!(!report.contains("sink resync"), "{report}");
    let dumps_before = it.node.rows("dump ls").await?.len();
    it.node.run("source resume shop --accept-gap").await?;
    it.until_files("auto/public/t", COLUMNS, ROWS_OF_T).await?;
    until_settled(&it.node, "auto").await?;
    let dumps = it.node.rows("dump ls").await?;
    assert_eq!(dumps.len(), dumps_before + 1, "{dumps:?}");

    let has_ended =
        |sink: &Value| sink["stale"][0]["reason"] == "the stream has a gap (slot_dropped)";
    let manual = it.node.until("sink show manual", has_ended).await?;
    assert!(waits(&manual), "{manual}");
    let shown = it.node.run("sink show manual # gap").await?;
    let advice = shown.stdout + &shown.stderr;
    let resync = printed(&advice, "--stale")?;
    let repair = format!(
        "cluster health # 3: sink manual has stale tables
         sink resync manual --tables public.missing # 4: public.missing
         {resync} # finished
         {resync} # no stale tables"
    );
    it.node.run(&repair).await?;
    it.until_files("manual/public/t", COLUMNS, ROWS_OF_T)
        .await?;

    let rewrite = "ALTER TABLE t ALTER v TYPE text USING upper(v)";
    it.server.sql(rewrite).await?;
    // The ALTER TABLE causes two resync requests. Both are stored by the time the sink has written this later row.
    it.server
        .sql("INSERT INTO t VALUES (0, 'after the rewrite')")
        .await?;
    let unconverted = "SELECT id, lower(v) FROM t ORDER BY id";
    it.until_files("manual/public/t", COLUMNS, unconverted)
        .await?;
    it.until_files("auto/public/t", COLUMNS, ROWS_OF_T).await?;
    it.node.until("sink show manual", waits).await?;
    it.node.run(&printed(&advice, "--dismiss")?).await?;
    until_settled(&it.node, "manual").await?;
    it.node.run("sink resync manual --tables t").await?;
    it.until_files("manual/public/t", COLUMNS, ROWS_OF_T).await
}

async fn a_cancelled_dump_leaves_the_tables_stale(it: &SinkFixture) -> Result<()> {
    let add = format!(
        "{ADD_DUMP_SOURCE} --rate 1KiB/s
         sink add out --to $LAKE/out {JSON} --dump --detach"
    );
    it.node.run(&add).await?;
    let has_dump = |sink: &Value| sink["dump"] == "d-1";
    it.node.until("sink show out", has_dump).await?;
    it.node
        .run("dump pause d-1\ncluster health # 3: its dump is paused\nsink show out # dump resume d-1\ndump cancel d-1 --yes")
        .await?;
    let waits = |sink: &Value| sink["stale"][0]["approved"] == false;
    it.node.until("sink show out", waits).await?;
    it.node.run("sink resync out --stale --detach").await?;
    it.node
        .until("sink show out", |sink| sink["dump"] == "d-2")
        .await?;
    let dismissed = it.node.json("sink resync out --dismiss").await?;
    assert_eq!(dismissed["stale"][0]["approved"], true, "{dismissed}");
    it.node
        .run("sink resync out --cancel\ndump show d-2 # cancelled")
        .await?;
    it.node.until("sink show out", waits).await?;
    let resync = format!(
        "{ADD_DUMP_SOURCE} --rate none
         sink resync out --stale # finished"
    );
    it.node.run(&resync).await?;
    it.until_files("out/public/t", COLUMNS, ROWS_OF_T).await
}

async fn retention_removes_unwritten_changes(it: &SinkFixture) -> Result<()> {
    it.node.run("sink pause out").await?;
    it.server.sql("DELETE FROM t WHERE id > 300").await?;
    let fill = "SELECT pg_logical_emit_message(true, 'fill', string_agg(md5(random()::text), '')) \
         FROM generate_series(1, 20000)";
    let has_delete = async || {
        let log = it.node.rows("tail shop --from earliest --exit-at-end");
        let log = log.await.map_err(|error| format!("{error:#}"))?;
        Ok::<_, String>(log.iter().any(|line| line["op"] == "DELETE"))
    };
    for is_wanted in [true, false] {
        until("the delete to enter and leave the change log", async || {
            let is_there = has_delete().await?;
            if is_there && !is_wanted {
                it.server.sql(fill).await.map_err(|it| format!("{it:#}"))?;
            }
            (is_there == is_wanted)
                .then_some(())
                .ok_or(format!("{is_there}"))
        })
        .await?;
    }
    it.node.run("sink resume out").await?;
    it.until_files("out/public/t", COLUMNS, ROWS_OF_T).await?;
    it.node.until_logged("retention removed changes").await?;
    until_settled(&it.node, "out").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_that_lacks_rows_is_resynced() -> Result<()> {
    let small_log = "[limits]\nmax_row = \"1MiB\"\n[log]\ncompress = false\nsegment = \"1MiB\"\n[log.retention]\nsize = \"2MiB\"";
    let it = SinkFixture::configured(FILLED, small_log).await?;
    a_cancelled_dump_leaves_the_tables_stale(&it).await?;
    retention_removes_unwritten_changes(&it).await?;

    // The sink records the target's position when it starts.
    it.server.sql("DELETE FROM t WHERE id > 200").await?;
    it.until_files("out/public/t", COLUMNS, ROWS_OF_T).await?;
    it.node.run("sink pause out\nsink resume out").await?;
    until_settled(&it.node, "out").await?;
    it.node.run("sink pause out").await?;
    fs::remove_dir_all(it.path("out"))?;
    it.node.run("sink resume out").await?;
    it.until_files("out/public/t", COLUMNS, ROWS_OF_T).await?;

    it.node.run("sink set out to=$LAKE/moved # resync").await?;
    it.until_files("moved/public/t", COLUMNS, ROWS_OF_T).await?;
    it.server.sql("ALTER TABLE t RENAME TO u").await?;
    it.until_files("moved/public/u", COLUMNS, "SELECT * FROM u ORDER BY id")
        .await?;
    let replace = "CREATE TABLE v AS SELECT * FROM u WHERE id < 9; \
         ALTER TABLE v ADD PRIMARY KEY (id); DROP TABLE u; ALTER TABLE v RENAME TO u";
    it.server.sql(replace).await?;
    it.until_files("moved/public/u", COLUMNS, "SELECT * FROM u ORDER BY id")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_that_are_renamed_or_recreated_during_a_pause_are_resynced() -> Result<()> {
    let schema = format!(
        "{FILLED}; CREATE TABLE outside (LIKE t INCLUDING ALL); INSERT INTO outside TABLE t; \
         CREATE TABLE t_first (LIKE t INCLUDING ALL); INSERT INTO t_first TABLE t"
    );
    let it = SinkFixture::start(&schema).await?;
    let add = format!(
        "sink add out --to $LAKE/out {JSON} --tables 'public.t*' --dump
         sink pause out"
    );
    it.node.run(&add).await?;
    let migration = "ALTER TABLE outside RENAME TO t_inside; ALTER TABLE t_first RENAME TO t_second; \
         DROP TABLE t; CREATE TABLE t (id bigint PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'new')";
    it.server.sql(migration).await?;
    it.node.run("sink resume out").await?;
    for table in ["t", "t_inside", "t_second"] {
        let query = format!("SELECT id, v FROM {table} ORDER BY id");
        it.until_files(&format!("out/public/{table}"), COLUMNS, &query)
            .await?;
    }
    until_settled(&it.node, "out").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_had_only_a_dump_is_loaded_again_after_it_was_emptied() -> Result<()> {
    let it = SinkFixture::start(FILLED).await?;
    it.node
        .run(&format!("sink add lake --to $LAKE/lake {JSON} --dump"))
        .await?;
    let sink = until_settled(&it.node, "lake").await?;
    assert_eq!(sink["position"], Value::Null, "{sink}");
    for directory in ["lake/public", "lake/_pgcapture/manifests"] {
        fs::remove_dir_all(it.path(directory))?;
    }
    it.server.sql("INSERT INTO t VALUES (401, 'new')").await?;
    it.until_files("lake/public/t", COLUMNS, ROWS_OF_T).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_key_of_a_table_that_the_session_has_not_seen_is_resynced() -> Result<()> {
    let schema =
        "CREATE TABLE t (old bigint PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a'), (2, 'b')";
    let (receiver, it) = tokio::try_join!(Receiver::start(), SinkFixture::start(schema))?;
    let (url, secret) = (receiver.url("/changes"), it.secret("webhook", SECRET)?);
    it.node
        .run(&format!("sink add hook --to {url} --secret {secret}"))
        .await?;
    it.server.sql("ALTER TABLE t RENAME old TO id").await?;
    let read = async || Ok(current_rows(&receiver.events()?, COLUMNS));
    it.until_equal(ROWS_OF_T, read).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resync_from_an_idle_logical_replica_replaces_a_dump_from_the_source() -> Result<()> {
    let it = SinkFixture::start(FILLED).await?;
    it.server.sql("CREATE DATABASE copy").await?;
    let add = format!(
        "replica add copy --source shop --follow --url {}\nreplica pause copy",
        it.server.url("copy")
    );
    it.node.run(&add).await?;
    it.server.sql("CREATE DATABASE more_wal").await?;
    it.node
        .run(&format!(
            "sink add out --to $LAKE/out {JSON} --dump\nreplica rm r1 --yes"
        ))
        .await?;
    it.node
        .run("replica resume copy\nreplica show copy --until healthy")
        .await?;
    it.node.run("sink set out mask=public.t.v=null").await?;
    it.until_files(
        "out/public/t",
        COLUMNS,
        "SELECT id, NULL FROM t ORDER BY id",
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_avoids_a_logical_replica_that_skips_conflicts() -> Result<()> {
    let it = SinkFixture::start(FILLED).await?;
    it.server.sql("CREATE DATABASE copy").await?;
    let url = it.server.url("copy");
    it.node
        .run(&format!(
            "replica add copy --source shop --follow --on-conflict skip --url {url}"
        ))
        .await?;
    it.server
        .session("copy")
        .await?
        .sql("DELETE FROM t WHERE id > 10")
        .await?;
    it.node
        .run(&format!("sink add out --to $LAKE/out {JSON} --dump"))
        .await?;
    it.until_files("out/public/t", COLUMNS, ROWS_OF_T).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_arrived_under_a_partitions_name_are_resynced_into_its_parent() -> Result<()> {
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY, v text) PARTITION BY LIST (id); \
         CREATE TABLE leaf PARTITION OF t DEFAULT; INSERT INTO t VALUES (1, 'a'), (2, 'b')";
    let it = SinkFixture::start(schema).await?;
    it.node
        .run(&format!("sink add lake --to $LAKE/lake {JSON} --dump"))
        .await?;
    // Wait for the node's first poll of the tables, because it detects the option's change by comparing polls.
    it.node
        .until("source show shop", |it| {
            it["captured_tables"].to_string().contains("public.t")
        })
        .await?;
    for (via_root, write, table) in [
        (false, "DELETE FROM t WHERE id = 1", "leaf"),
        (true, "INSERT INTO t VALUES (3, 'c')", "t"),
    ] {
        let alter = format!(
            "ALTER PUBLICATION pgcapture_shop SET (publish_via_partition_root = {via_root})"
        );
        it.server.sql(&alter).await?;
        it.server.sql(write).await?;
        it.until_files(&format!("lake/public/{table}"), COLUMNS, ROWS_OF_T)
            .await?;
        until_settled(&it.node, "lake").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn partitions_under_their_own_names_are_resynced_when_they_join_or_are_renamed() -> Result<()>
{
    let schema = "CREATE TABLE first (id int PRIMARY KEY); CREATE SCHEMA other; \
         CREATE TABLE other.root (id bigint PRIMARY KEY, v text) PARTITION BY LIST (id); \
         CREATE TABLE t PARTITION OF other.root DEFAULT; INSERT INTO t VALUES (1, 'a'), (2, 'b'); \
         CREATE PUBLICATION theirs FOR TABLE first";
    let it = SinkFixture::start(schema).await?;
    it.server
        .sql("ALTER PUBLICATION theirs ADD TABLE pgcapture.ddl_logs")
        .await?;
    let add = format!(
        "source set shop --publication theirs\nsink add lake --to $LAKE/lake {JSON} --dump"
    );
    it.node.run(&add).await?;
    it.server
        .sql("ALTER PUBLICATION theirs ADD TABLE other.root")
        .await?;
    it.until_files("lake/public/t", COLUMNS, ROWS_OF_T).await?;
    it.server.sql("ALTER TABLE t RENAME TO archive").await?;
    let rows = ROWS_OF_T.replace("FROM t", "FROM archive");
    it.until_files("lake/public/archive", COLUMNS, &rows).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_column_that_is_no_longer_generated_is_resynced() -> Result<()> {
    let schema = "CREATE TABLE t (id bigint PRIMARY KEY, v text GENERATED ALWAYS AS ((id * 2)::text) STORED); INSERT INTO t VALUES (1)";
    let it = SinkFixture::start(schema).await?;
    it.node
        .run(&format!("sink add lake --to $LAKE/lake {JSON} --dump"))
        .await?;
    it.server
        .sql("ALTER TABLE t ALTER v DROP EXPRESSION")
        .await?;
    it.until_files("lake/public/t", COLUMNS, ROWS_OF_T).await
}

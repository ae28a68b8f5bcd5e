//! Rows that need special care in a switchover: those of materialized views, XML values, text in other encodings,
//! conflicts, and the rows that `--partial` leaves behind.

use pgcapture_harness::{Result, Server};

use super::{
    LONG_DOWNTIME,
    complete::servers,
    same_effect::{assert_equal_after, upgrading},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_view_is_refreshed_after_the_views_that_its_functions_read() -> Result<()> {
    let refresh =
        "REFRESH MATERIALIZED VIEW c; REFRESH MATERIALIZED VIEW a; REFRESH MATERIALIZED VIEW b";
    let schema = format!(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); \
         CREATE FUNCTION total() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN count(*) FROM public.c; END'; \
         CREATE MATERIALIZED VIEW a AS SELECT total() WITH NO DATA; CREATE MATERIALIZED VIEW b AS TABLE a WITH NO DATA; \
         CREATE MATERIALIZED VIEW c AS TABLE t; {refresh}"
    );
    let (harness, new) = upgrading(&schema).await?;
    assert_eq!(new.value("TABLE b").await?, "1");
    harness
        .server
        .sql(&format!("INSERT INTO t VALUES (2); {refresh}"))
        .await?;
    assert_equal_after("cutover", &harness, &new, "TABLE b").await?;

    new.sql("REFRESH MATERIALIZED VIEW b WITH NO DATA").await?;
    let populated = "SELECT ispopulated FROM pg_matviews WHERE matviewname = 'b'";
    assert_equal_after("rollback", &harness, &new, populated).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyless_row_with_other_stored_bytes_is_found_in_the_old_database() -> Result<()> {
    let (harness, new) = servers(Server::setup(), Server::setup()).await?;
    let schema = r#"CREATE TABLE k (n int, x xml, xs xml[], v int[]); ALTER TABLE k REPLICA IDENTITY FULL;
        INSERT INTO k SELECT 1, x, ARRAY[x], '{1,NULL}'
        FROM CAST(E'<?xml version="1.0" encoding="UTF-8"?>\n<a/>' AS xml) x; UPDATE k SET v[2] = 5"#;
    harness.captures(schema, "").await?;
    harness.node.run("upgrade start shop --to $NEW").await?;
    assert_equal_after("cutover", &harness, &new, "SELECT x FROM k").await?;
    new.sql("UPDATE k SET n = 2").await?;
    assert_equal_after("rollback", &harness, &new, "SELECT n FROM k").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_latin1_database_has_its_ddl_captured_and_is_upgraded() -> Result<()> {
    let old = Server::setup().initdb("--encoding=LATIN1");
    let (harness, new) = servers(old, Server::setup().newer()).await?;
    harness
        .captures("CREATE TABLE t (id int PRIMARY KEY)", "--ddl require")
        .await?;
    let start = "upgrade plan shop --to $NEW # the old encoding lacks: LATIN1
                 upgrade start shop --to $NEW";
    harness.node.run(start).await?;
    let migration =
        "CREATE TABLE café (thé text PRIMARY KEY DEFAULT 'crème'); INSERT INTO café DEFAULT VALUES";
    harness.server.sql(migration).await?;
    assert_equal_after("cutover", &harness, &new, "SELECT thé FROM café").await?;
    new.sql("ALTER TABLE café RENAME TO cafés; UPDATE cafés SET thé = 'glacé'")
        .await?;
    assert_equal_after("rollback", &harness, &new, "SELECT thé FROM cafés").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_ends_when_the_replica_halts_during_it() -> Result<()> {
    let (harness, new) = upgrading("CREATE TABLE t (id int PRIMARY KEY)").await?;
    // The applier waits for this transaction, and has a conflict when it commits.
    let session = new.session("postgres").await?;
    session
        .sql("BEGIN READ WRITE; INSERT INTO t VALUES (1)")
        .await?;
    harness.server.sql("INSERT INTO t VALUES (1)").await?;
    let cutover = format!(
        "upgrade cutover shop {LONG_DOWNTIME} # 1: PGC-U02 … is halted … replica resume shop-upgrade"
    );
    let conflict = async {
        let is_waiting = |it: &serde_json::Value| it.to_string().contains("compare their schemas");
        harness
            .node
            .until("upgrade status shop", is_waiting)
            .await?;
        session.sql("COMMIT").await
    };
    tokio::try_join!(harness.node.run(&cutover), conflict).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_database_keeps_the_rows_and_columns_that_a_partial_upgrade_leaves_behind()
-> Result<()> {
    let Some(old) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let (harness, new) = servers(old, Server::setup().newer()).await?;
    let (old, node) = (&harness.server, &harness.node);
    let schema = "CREATE TABLE filtered (id int PRIMARY KEY); INSERT INTO filtered VALUES (1), (20); \
         CREATE TABLE narrow (id int PRIMARY KEY, n int, hidden text); INSERT INTO narrow VALUES (1, 1, 'kept'); \
         CREATE PUBLICATION p FOR TABLE filtered WHERE (id > 10), narrow (id, n)";
    harness.captures(schema, "--publication p").await?;
    // Even after a rehearsal, the new database has no unpublished data to protect, so a recopy is allowed.
    let start = format!(
        "upgrade start shop --to $NEW --partial
         upgrade rehearse shop {LONG_DOWNTIME}
         replica recopy shop-upgrade narrow
         replica verify shop-upgrade # all equal"
    );
    node.run(&start).await?;
    assert_equal_after("cutover", &harness, &new, "SELECT n FROM narrow").await?;
    let damage = |sql| {
        format!("BEGIN READ WRITE; SET LOCAL session_replication_role = replica; {sql}; COMMIT")
    };
    for repair in [
        "verify shop-upgrade --repair",
        "recopy shop-upgrade filtered",
    ] {
        old.sql(&damage("INSERT INTO filtered VALUES (30)")).await?;
        node.run(&format!("replica {repair}")).await?;
        old.until("SELECT sum(id) FROM filtered", "21").await?;
    }
    for command in ["rollback", "cutover"] {
        assert_equal_after(command, &harness, &new, "SELECT max(id) FROM filtered").await?;
    }

    old.sql(&damage("UPDATE narrow SET n = 2")).await?;
    node.run(
        "replica verify shop-upgrade --repair # 3: PGC-V01\nreplica recopy shop-upgrade narrow",
    )
    .await?;
    let is_rejected = |it: &serde_json::Value| {
        it["trouble"]
            .to_string()
            .contains("values of column hidden")
    };
    node.until("replica show shop-upgrade", is_rejected).await?;
    assert_eq!(old.value("SELECT hidden FROM narrow").await?, "kept");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_constraint_that_rejects_rows_left_behind_does_not_delete_them() -> Result<()> {
    let Some(old) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let (harness, new) = servers(old, Server::setup().newer()).await?;
    let schema = "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1), (20); \
         CREATE PUBLICATION p FOR TABLE t WHERE (id > 10)";
    harness.captures(schema, "--publication p").await?;
    let start = "source ddl install shop\nupgrade start shop --to $NEW --partial";
    harness.node.run(start).await?;
    assert_equal_after("cutover", &harness, &new, "SELECT max(id) FROM t").await?;
    // The first statement marks the table as stale. An ordinary replica would empty it to apply the
    // second. The old database must halt instead, because it has rows that the new one lacks.
    new.sql("ALTER TABLE t ADD n float DEFAULT random(); ALTER TABLE t ADD CHECK (id > 10)")
        .await?;
    let is_halted = |it: &serde_json::Value| it["trouble"].to_string().contains("PGC-A10");
    harness
        .node
        .until("replica show shop-upgrade", is_halted)
        .await?;
    assert_eq!(harness.server.value("SELECT sum(id) FROM t").await?, "21");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_the_source_does_not_capture_is_reported_at_once() -> Result<()> {
    let (harness, new) = upgrading("CREATE TABLE t (id int PRIMARY KEY)").await?;
    let node = &harness.node;
    let tenant = "CREATE SCHEMA tenant CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO tenant.orders VALUES (1)";
    harness.server.sql(tenant).await?;
    let is_warned = |it: &serde_json::Value| it["trouble"].to_string().contains("tenant.orders");
    node.until("replica show shop-upgrade", is_warned).await?;
    node.run(
        "cluster health # PGC-U03 … tenant.orders
         replica verify shop-upgrade # 3: 1 uncaptured (tenant.orders)
         upgrade start shop --to $NEW --partial
         replica verify shop-upgrade # all equal",
    )
    .await?;
    assert!(!is_warned(&node.json("replica show shop-upgrade").await?));
    node.run("source set shop --tables '*.*'\nupgrade start shop --to $NEW")
        .await?;
    new.until("TABLE tenant.orders", "1").await?;
    let verify = "replica verify shop-upgrade # all equal";
    node.run(verify).await?;

    harness.server.sql("CREATE TABLE keyless (n int)").await?;
    let is_warned = |it: &serde_json::Value| it["trouble"].to_string().contains("public.keyless");
    node.until("replica show shop-upgrade", is_warned).await?;

    // pg_dump omits the rows of an extension's tables, so an upgrade does not need them.
    for (action, is_needed) in [("ADD", false), ("DROP", true)] {
        let alter = format!("ALTER EXTENSION plpgsql {action} TABLE keyless");
        harness.server.sql(&alter).await?;
        node.until("replica show shop-upgrade", |it| is_warned(it) == is_needed)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_names_the_unlogged_tables_that_keep_outdated_rows() -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY); \
         CREATE UNLOGGED TABLE cache AS SELECT 1 AS id; \
         CREATE TABLE jobs (id int PRIMARY KEY); INSERT INTO jobs VALUES (1)";
    let (harness, _new) = upgrading(schema).await?;
    let (old, node) = (&harness.server, &harness.node);
    old.sql("ALTER TABLE jobs SET UNLOGGED").await?;
    let warning = "outdated rows in the other database:";
    node.run(&format!(
        "upgrade cutover shop {LONG_DOWNTIME} # {warning} public.jobs … TRUNCATE
         upgrade rehearse shop {LONG_DOWNTIME} # {warning} public.cache, public.jobs"
    ))
    .await?;
    old.sql(
        "BEGIN READ WRITE; SET LOCAL session_replication_role = replica; TRUNCATE cache; COMMIT",
    )
    .await?;
    node.run(&format!(
        "upgrade rollback shop {LONG_DOWNTIME} # {warning} public.jobs"
    ))
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_database_serves_dumps_after_each_switchover() -> Result<()> {
    let (harness, _new) =
        upgrading("CREATE TABLE t (id bigint PRIMARY KEY); INSERT INTO t VALUES (1), (2)").await?;
    let node = &harness.node;
    for command in ["cutover", "rollback"] {
        node.run(&format!("upgrade {command} shop {LONG_DOWNTIME}"))
            .await?;
        let mut consumer = node.join(&format!("shop/{command}"), &[]).await?;
        node.run(&format!(
            "dump start shop --table t --consumer {command} --detach"
        ))
        .await?;
        assert!(consumer.take_until(2).await?.into_iter().eq(1..=2));
        let is_finished = |it: &serde_json::Value| !it.to_string().contains("active");
        node.until("dump ls", is_finished).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_after_a_cutover_does_not_read_the_old_databases_standby() -> Result<()> {
    let (harness, new) =
        upgrading("CREATE TABLE t (id bigint PRIMARY KEY); INSERT INTO t VALUES (1), (3)").await?;
    let (node, standby) = (&harness.node, harness.server.standby().await?);
    let url = standby.url("postgres");
    node.run(&format!("replica add old --source shop --url {url}"))
        .await?;
    node.run(&format!("upgrade cutover shop {LONG_DOWNTIME}"))
        .await?;
    standby.stop_streaming().await?;
    new.sql("UPDATE t SET id = 2 WHERE id = 1; UPDATE t SET id = 3 WHERE id = 3")
        .await?;
    harness.server.until("SELECT min(id) FROM t", "2").await?;

    let mut consumer = node.join("shop/rows", &[]).await?;
    node.run("dump start shop --table t --consumer rows --detach")
        .await?;
    assert_eq!(consumer.take_until(3).await?, [2, 3]);
    let is_rejected = |it: &serde_json::Value| it.to_string().contains("PGC-E22");
    node.until("replica show old", is_rejected).await.map(drop)
}

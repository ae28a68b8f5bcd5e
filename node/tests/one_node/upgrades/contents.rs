//! Rows that need special care in a switchover: those of materialized views, XML values, text in other encodings,
//! and conflicts.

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
    assert_equal_after("cutover", &harness, &new, "TABLE b").await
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
    let cutover = format!("upgrade cutover shop {LONG_DOWNTIME} # 1: PGC-U02 … is halted");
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

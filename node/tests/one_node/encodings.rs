//! DDL capture, replicas and sinks with databases and sessions whose encoding is not UTF8.

use pgcapture_harness::{Harness, Node, Result, Server, ServerSetup};

use crate::{
    PROGRAM,
    support::sinks::{JSON, SinkFixture},
};

const ADD: &str = "replica add r1 --source shop --follow --whole-schema --url $REPLICA";

fn encoded(encoding: &str) -> ServerSetup {
    Server::setup().initdb(&format!("--encoding={encoding}"))
}

/// Returns a statement that runs `sql`, in which `\xe9` stands for that byte.
fn with_bytes(sql: &str) -> String {
    format!("DO $$ BEGIN EXECUTE E'{}'; END $$", sql.replace('\'', "''"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_notice_that_the_client_cannot_read_leaves_the_table_writable() -> Result<()> {
    let schema = "CREATE TABLE p (id int CONSTRAINT k PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE 区 PARTITION OF p DEFAULT; INSERT INTO p VALUES (1)";
    let harness = Harness::of(PROGRAM, schema).await?;
    let session = harness.server.session("postgres").await?;
    session.sql("SET client_encoding = LATIN1").await?;
    session.sql("ALTER TABLE p DROP CONSTRAINT k").await?;
    session.sql("UPDATE p SET id = 2").await?;
    let lost = "SELECT count(*) FROM pgcapture.ddl_logs WHERE statement IS NULL";
    assert_eq!(session.value(lost).await?, "0");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_that_are_not_utf8_do_not_hide_a_rename_from_a_mask() -> Result<()> {
    let schema = with_bytes(
        r"CREATE TABLE t (id int PRIMARY KEY, email text, v\xe9 text DEFAULT 'caf\xe9')",
    );
    let it = SinkFixture::on(encoded("SQL_ASCII"), &schema, "").await?;
    let add = format!("sink add out --to $LAKE/out {JSON} --mask '*.t.email=null'");
    it.node.run(&add).await?;
    it.server.sql("INSERT INTO t VALUES (1, 'private')").await?;
    it.until_files("out/public/t", &["id", "email"], "SELECT id, NULL FROM t")
        .await?;
    let rename = with_bytes(r"ALTER TABLE t /* \xe9 */ RENAME email TO email\xe9");
    it.server.sql(&rename).await?;
    it.until_error("out", "halted", "PGC-K13").await?;
    it.node
        .run(r#"sink show out # was renamed to "email\xE9""#)
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_names_bytes_that_are_not_utf8_as_the_cause_of_a_halt() -> Result<()> {
    let (mut harness, replica) = tokio::try_join!(
        Harness::bare(encoded("SQL_ASCII"), Node::setup(PROGRAM)),
        encoded("SQL_ASCII").start()
    )?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    let schema = with_bytes(r"CREATE TABLE t (id int PRIMARY KEY); COMMENT ON TABLE t IS '\xe9'");
    harness.captures(&schema, "").await?;
    let Harness { server, node, .. } = &harness;
    node.run(&format!("{ADD} --detach")).await?;
    let reports = |code: &'static str| move |it: &serde_json::Value| it.to_string().contains(code);
    node.until("replica show r1", reports("PGC-I22")).await?;
    server.sql("COMMENT ON TABLE t IS NULL").await?;
    node.until("replica show r1", reports("\"following\""))
        .await?;

    // The invalid byte appears only in the search path that is recorded with the DDL.
    let path = with_bytes(r"SET LOCAL search_path = public, \xe9");
    server
        .sql(&format!("{path}; ALTER TABLE t ADD v text"))
        .await?;
    node.until("replica show r1", reports("has text that is not UTF-8"))
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_another_encoding_names_what_depends_on_bytes() -> Result<()> {
    let (mut harness, replica) = tokio::try_join!(
        Harness::bare(encoded("LATIN1"), Node::setup(PROGRAM)),
        Server::start()
    )?;
    harness.node.set("REPLICA", &replica.url("postgres"));
    let long = "é".repeat(32);
    let schema = format!(
        "CREATE TABLE t (id int PRIMARY KEY, v text, {long} int); INSERT INTO t VALUES (1, 'café'); \
         CREATE TABLE g (v text PRIMARY KEY, u text GENERATED ALWAYS AS (upper(v)) STORED, \
             m text GENERATED ALWAYS AS (md5(v)) STORED); \
         CREATE TABLE h (v text PRIMARY KEY) PARTITION BY HASH (v); \
         CREATE TABLE n (id int PRIMARY KEY) PARTITION BY HASH (id); CREATE ROLE josé LOGIN"
    );
    harness.captures(&schema, "").await?;
    let Harness { server, node, .. } = &harness;
    node.run(&format!(
        "{ADD} # 3: PGC-I05 … exceed 63 bytes in UTF8: \"{long}\""
    ))
    .await?;
    server.sql(&format!("ALTER TABLE t DROP {long}")).await?;
    node.run(&format!(
        "{ADD} # PGC-I21 … other values: public.g.m; … stops the copy: public.h; clients must send role names in UTF8"
    ))
    .await?;

    server
        .sql("ALTER TABLE t ALTER v TYPE bytea USING v::bytea")
        .await?;
    replica.until("SELECT v FROM t", r"\x636166e9").await
}

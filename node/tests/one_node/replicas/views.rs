//! Materialized views that are created while the replica's tables differ from the source's.

use pgcapture_harness::{Result, Server};

use super::pair::Pair;

const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); \
     CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); \
     CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE p1 PARTITION OF p DEFAULT; \
     INSERT INTO p VALUES (1)";

#[tokio::test(flavor = "multi_thread")]
async fn a_new_view_is_refreshed_after_the_recopy_of_its_table_on_each_major() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    let (source, replica) = (&pair.harness.server, &pair.replica);
    pair.follow("").await?;
    let migration = "CREATE MATERIALIZED VIEW earlier AS SELECT count(*) FROM t; INSERT INTO t VALUES (2); \
         ALTER TABLE t ADD r float DEFAULT random(); CREATE MATERIALIZED VIEW rewritten AS SELECT max(r) FROM t; \
         CREATE VIEW plain AS TABLE rewritten; CREATE MATERIALIZED VIEW nested AS TABLE plain; \
         CREATE MATERIALIZED VIEW unfilled AS TABLE t WITH NO DATA; \
         CREATE TABLE s AS SELECT 1 AS id; CREATE MATERIALIZED VIEW divided AS SELECT 6 / count(*) FROM s; \
         ALTER TABLE s ADD PRIMARY KEY (id); \
         TRUNCATE p1; CREATE MATERIALIZED VIEW truncated AS SELECT count(*) FROM p";
    source.sql(migration).await?;
    pair.until_equal().await?;
    pair.until_applied().await?;
    for view in ["earlier", "rewritten", "nested", "divided", "truncated"] {
        let query = format!("TABLE {view}");
        assert_eq!(
            replica.value(&query).await?,
            source.value(&query).await?,
            "{view}"
        );
    }
    let is_filled = "SELECT relispopulated FROM pg_class WHERE relname = 'unfilled'";
    assert_eq!(replica.value(is_filled).await?, "f");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_view_that_cannot_be_refreshed_is_named_or_left_unpopulated() -> Result<()> {
    let schema = format!(
        "{SCHEMA}; CREATE MATERIALIZED VIEW inverse AS SELECT 1 / id FROM p; INSERT INTO p VALUES (0)"
    );
    let pair = Pair::of(&schema, "").await?;
    let source = &pair.harness.server;
    pair.follow("--whole-schema --detach").await?;
    let is_named = |it: &serde_json::Value| it["trouble"].to_string().contains("inverse");
    pair.harness.node.until("replica show r1", is_named).await?;
    source.sql("DROP MATERIALIZED VIEW inverse").await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.until_applied().await?;

    let migration = "SET app.tenant = 'a'; CREATE MATERIALIZED VIEW of_session AS SELECT current_setting('app.tenant'); \
         ALTER TABLE t ADD r float DEFAULT random(); CREATE MATERIALIZED VIEW failing AS SELECT r / id FROM t; \
         CREATE SCHEMA closed; CREATE MATERIALIZED VIEW closed.m AS TABLE t; ALTER TABLE closed.m OWNER TO pg_monitor; \
         CREATE TABLE calls (id serial PRIMARY KEY); \
         CREATE FUNCTION counted() RETURNS int LANGUAGE sql AS 'INSERT INTO public.calls DEFAULT VALUES RETURNING id'; \
         CREATE MATERIALIZED VIEW writing AS SELECT counted() FROM t; INSERT INTO t VALUES (0)";
    source.sql(migration).await?;
    pair.until_applied().await?;
    let unpopulated = "SELECT count(*) FROM pg_matviews WHERE NOT ispopulated";
    assert_eq!(pair.replica.value(unpopulated).await?, "4");
    let verify =
        "replica verify r1 # allowed … materialized view public.of_session is not populated";
    pair.harness.node.run(verify).await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refresh_uses_the_search_path_of_the_source_database() -> Result<()> {
    // From PostgreSQL 17 on, a refresh ignores the search path.
    let Some(setup) = Server::setup().with_major(..=16)? else {
        return Ok(());
    };
    let schema = format!(
        "{SCHEMA}; CREATE SCHEMA lib; CREATE FUNCTION lib.one() RETURNS int RETURN 1; \
         CREATE FUNCTION outer_one() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN one(); END'; \
         ALTER DATABASE postgres SET search_path = public, lib"
    );
    let pair = Pair::on(setup.clone(), setup, &schema, "").await?;
    pair.follow("--whole-schema").await?;
    let migration = "SET search_path = public, lib; ALTER TABLE t ADD r float DEFAULT random(); \
         CREATE MATERIALIZED VIEW v AS SELECT r + outer_one() FROM t";
    pair.harness.server.sql(migration).await?;
    pair.until_applied().await?;
    let expected = pair.harness.server.value("TABLE v").await?;
    assert_eq!(pair.replica.value("TABLE v").await?, expected);
    Ok(())
}

//! A replica's partitions follow the source's, although PostgreSQL sends no change for an attached or truncated one.

use pgcapture_harness::{Result, Stop, skip};

use super::pair::Pair;

const SCHEMA: &str = "CREATE TABLE done (id int PRIMARY KEY); \
     CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY RANGE (id); \
     CREATE TABLE t1 PARTITION OF t FOR VALUES FROM (10) TO (20); CREATE TABLE t2 PARTITION OF t FOR VALUES FROM (20) TO (30); \
     INSERT INTO t VALUES (10, 0), (20, 0)";

const HAS_NOTED_T1: &str = "SELECT count(*) FROM pgcapture.ddl_state JOIN pg_class ON oid = relation \
     WHERE relname = 't1' AND kind = 'file' AND value = relfilenode::text";

#[tokio::test(flavor = "multi_thread")]
async fn a_truncation_is_reported_despite_another_source_and_a_crash() -> Result<()> {
    let mut pair = Pair::of(SCHEMA, "").await?;
    pair.follow("").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let url = server.url("postgres");
    node.run(&format!(
        "source add other --url {url} --tables public.t\nsource pause shop"
    ))
    .await?;
    server.sql("TRUNCATE t1").await?;
    server.until(HAS_NOTED_T1, "1").await?;
    node.run("source resume shop").await?;
    pair.until_equal().await?;

    node.run("source rm other --yes\nsource pause shop").await?;
    server.sql("TRUNCATE t2").await?;
    pair.harness.server.restart(Stop::Immediate).await?;
    pair.harness
        .node
        .run("source ddl install shop\nsource resume shop")
        .await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrators_publication_of_a_schema_reports_attached_and_truncated_partitions()
-> Result<()> {
    let pair = Pair::of(&format!("{SCHEMA}; CREATE SCHEMA staging"), "").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    if server.major() < 15 {
        return skip("publications of schemas need PostgreSQL 15");
    }
    pair.follow("--whole-schema").await?;
    let setup = "CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data; \
         CREATE PUBLICATION theirs FOR TABLE pgcapture.ddl_logs, TABLES IN SCHEMA public WITH (publish_via_partition_root)";
    server.sql(setup).await?;
    let url = server.url("postgres").replacen("postgres@", "reader@", 1);
    node.run(&format!(
        "source set shop --publication theirs\nsource set shop --url {url}"
    ))
    .await?;
    for statements in [
        "CREATE TABLE staging.t3 (LIKE t); INSERT INTO staging.t3 VALUES (30, 0); \
         ALTER TABLE t ATTACH PARTITION staging.t3 DEFAULT",
        "TRUNCATE t1",
    ] {
        server.sql(statements).await?;
        pair.until_applied().await?;
        pair.until_equal().await?;
    }

    server
        .sql("DELETE FROM pgcapture.ddl_patterns; DROP PUBLICATION pgcapture_shop")
        .await?;
    node.run("source pause shop").await?;
    for statement in [
        "CREATE TABLE t0 PARTITION OF t FOR VALUES FROM (0) TO (10)",
        "INSERT INTO t VALUES (1)",
        "TRUNCATE t0",
    ] {
        server.sql(statement).await?;
    }
    node.run("source resume shop").await?;
    pair.until_applied().await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_partition_hides_no_conflict_in_another_partition() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    pair.follow("--whole-schema").await?;
    let (server, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    replica
        .sql("ALTER TABLE t2 ADD CONSTRAINT small CHECK (v < 5)")
        .await?;
    let attach = "CREATE TABLE t3 (LIKE t); INSERT INTO t3 VALUES (30, 0); \
         ALTER TABLE t ATTACH PARTITION t3 FOR VALUES FROM (30) TO (40); INSERT INTO t VALUES (21, 9)";
    server.sql(attach).await?;
    pair.until("halted", "PGC-A14").await?;
    replica.sql("ALTER TABLE t2 DROP CONSTRAINT small").await?;
    node.run("replica resume r1").await?;
    pair.until_equal().await?;

    // A recopy skips unlogged partitions and those that exist only on the replica. They must not stay marked as stale.
    replica
        .sql("CREATE TABLE archive PARTITION OF t FOR VALUES FROM (0) TO (10)")
        .await?;
    server
        .sql("CREATE UNLOGGED TABLE t4 PARTITION OF t FOR VALUES FROM (40) TO (50)")
        .await?;
    pair.until_applied().await?;
    node.run("replica recopy r1 t").await?;
    pair.until_applied().await?;
    replica.sql("DELETE FROM t WHERE id = 10").await?;
    server.sql("UPDATE t SET v = 1 WHERE id = 10").await?;
    pair.until("halted", "id=10").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_with_a_key_keeps_whole_old_rows_under_a_root_without_one() -> Result<()> {
    let pair = Pair::of(SCHEMA, "").await?;
    pair.follow("--whole-schema").await?;
    let statements = "ALTER TABLE t DROP CONSTRAINT t_pkey; ALTER TABLE t1 ADD PRIMARY KEY (id); \
         ALTER TABLE t REPLICA IDENTITY FULL; UPDATE t SET v = 1; DELETE FROM t WHERE id = 10";
    pair.harness.server.sql(statements).await?;
    pair.until_applied().await?;
    pair.until_equal().await
}

//! A replica copies a table again when a publication has omitted some of its changes.

use pgcapture_harness::{Harness, Result, skip};
use serde_json::Value;

use super::pair::Pair;
use crate::{PROGRAM, T};

const U: &str = "CREATE TABLE u (id int PRIMARY KEY)";

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_its_own_tables_copies_only_those_again() -> Result<()> {
    let schema = format!(
        "{T}; {U}; CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
         CREATE TABLE leaf PARTITION OF p DEFAULT; INSERT INTO p VALUES (1)"
    );
    let pair = Pair::of(&schema, "").await?;
    let (server, replica, node) = (&pair.harness.server, &pair.replica, &pair.harness.node);
    pair.follow("--tables public.t,public.p").await?;
    replica
        .sql(&format!("{U}; INSERT INTO u VALUES (7)"))
        .await?;
    node.run("source set shop --tables public.p").await?;
    server
        .sql("INSERT INTO t VALUES (1); INSERT INTO u VALUES (1)")
        .await?;
    node.run("source set shop --tables 'public.*'").await?;
    replica.until("SELECT count(*) FROM t", "1").await?;
    let attach = "ALTER TABLE p DETACH PARTITION leaf; ALTER PUBLICATION pgcapture_shop DROP TABLE leaf; \
         INSERT INTO leaf VALUES (2); ALTER TABLE p ATTACH PARTITION leaf DEFAULT";
    server.sql(attach).await?;
    replica.until("SELECT count(*) FROM p", "2").await?;
    assert_eq!(replica.value("TABLE u").await?, "7");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrators_publication_reports_restored_operations_and_schema_members() -> Result<()>
{
    let pair = Pair::of(&format!("{T}; {U}; CREATE SCHEMA away"), "").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    if server.major() < 15 {
        return skip("publications of schemas need PostgreSQL 15");
    }
    pair.follow("--whole-schema").await?;
    server
        .sql("CREATE PUBLICATION theirs FOR TABLE t, pgcapture.ddl_logs WITH (publish = 'insert')")
        .await?;
    node.run("source set shop --publication theirs").await?;
    for omission in [
        "INSERT INTO u VALUES (1); ALTER PUBLICATION theirs ADD TABLES IN SCHEMA public",
        "UPDATE u SET id = 2; ALTER PUBLICATION theirs SET (publish = 'insert, update, delete, truncate')",
        "ALTER TABLE u SET SCHEMA away; INSERT INTO away.u VALUES (3); ALTER TABLE away.u SET SCHEMA public",
    ] {
        server.sql(omission).await?;
        pair.until_equal().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_copied_again_when_its_published_schema_overrides_its_row_filter() -> Result<()>
{
    for (options, ddl_logs) in [("", ", pgcapture.ddl_logs"), ("--ddl off", "")] {
        let pair = Pair::of(U, options).await?;
        let (server, node) = (&pair.harness.server, &pair.harness.node);
        if server.major() < 15 {
            return skip("row filters need PostgreSQL 15");
        }
        pair.follow("--tables public.u").await?;
        let publish = format!("CREATE PUBLICATION theirs FOR TABLE u WHERE (id > 10){ddl_logs}");
        server.sql(&publish).await?;
        node.run("source set shop --publication theirs").await?;
        // Wait for a poll of this publication, because the node detects changes by comparing polls.
        server
            .sql(
                "CREATE SCHEMA other; CREATE TABLE other.marker (id int PRIMARY KEY); \
            ALTER PUBLICATION theirs ADD TABLE other.marker",
            )
            .await?;
        let has_marker = |it: &Value| it["captured_tables"].to_string().contains("other.marker");
        node.until("source show shop", has_marker).await?;
        server
            .sql("INSERT INTO u VALUES (1); ALTER PUBLICATION theirs ADD TABLES IN SCHEMA public")
            .await?;
        pair.replica.until("SELECT count(*) FROM u", "1").await?;
    }
    Ok(())
}

/// A partitioned table with the rows 1 and 11.
const PARTITIONED: &str = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); \
    CREATE TABLE leaf PARTITION OF p DEFAULT; INSERT INTO p VALUES (1), (11)";

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_is_copied_again_when_another_row_filter_applies_to_it() -> Result<()> {
    let pair = Pair::of(PARTITIONED, "").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    if server.major() < 15 {
        return skip("row filters need PostgreSQL 15");
    }
    server
        .sql("CREATE PUBLICATION theirs FOR TABLE p, leaf WHERE (id > 10), pgcapture.ddl_logs")
        .await?;
    node.run("source set shop --publication theirs").await?;
    pair.follow("--whole-schema").await?;
    let rows = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM leaf";
    pair.replica.until(rows, "11").await?;
    for (statement, wanted) in [
        (
            "ALTER PUBLICATION theirs SET (publish_via_partition_root = true)",
            "1 11",
        ),
        (
            "ALTER PUBLICATION theirs SET (publish_via_partition_root = false)",
            "11",
        ),
        ("ALTER PUBLICATION theirs DROP TABLE leaf", "1 11"),
        (
            "ALTER PUBLICATION theirs SET (publish_via_partition_root = true); \
             ALTER PUBLICATION theirs SET TABLE p WHERE (id < 10), leaf, pgcapture.ddl_logs",
            "1",
        ),
        ("ALTER TABLE p DETACH PARTITION leaf", "1 11"),
    ] {
        server.sql(statement).await?;
        pair.replica.until(rows, wanted).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_is_listed_beside_its_parent_is_copied_once_on_each_major() -> Result<()> {
    let pair = Pair::of(PARTITIONED, "").await?;
    let publish = "CREATE PUBLICATION theirs FOR TABLE p, leaf, pgcapture.ddl_logs";
    pair.harness.server.sql(publish).await?;
    let node = &pair.harness.node;
    node.run("source set shop --publication theirs").await?;
    pair.follow("--whole-schema").await?;
    pair.replica.until("SELECT count(*) FROM p", "2").await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_triggers_a_replica_halts_if_it_lacks_a_table_that_joins_with_rows() -> Result<()> {
    let schema = format!(
        "{T}; CREATE SCHEMA other; CREATE TABLE other.lookup (id int PRIMARY KEY); INSERT INTO other.lookup VALUES (1)"
    );
    let pair = Pair::of(&schema, "--ddl off").await?;
    pair.follow("").await?;
    let node = &pair.harness.node;
    node.run("source set shop --tables 'public.*,other.*'")
        .await?;
    pair.until("halted", "PGC-A09").await?;
    pair.replica
        .sql("CREATE SCHEMA other; CREATE TABLE other.lookup (id int PRIMARY KEY)")
        .await?;
    node.run("replica resume r1").await?;
    pair.replica.until("TABLE other.lookup", "1").await?;

    // A lock hides that this table is empty, which must not halt the replica.
    let server = &pair.harness.server;
    node.run("replica pause r1").await?;
    server
        .sql("CREATE TABLE other.empty (id int PRIMARY KEY)")
        .await?;
    let is_captured = |it: &Value| it["captured_tables"].to_string().contains("other.empty");
    node.until("source show shop", is_captured).await?;
    let migration = server.session("postgres").await?;
    migration.sql("BEGIN; LOCK other.empty").await?;
    node.run("replica resume r1").await?;
    pair.until("retrying", "").await?;
    migration
        .sql("INSERT INTO other.lookup VALUES (2); COMMIT")
        .await?;
    pair.replica
        .until("SELECT count(*) FROM other.lookup", "2")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_triggers_a_replica_copies_the_rows_that_the_publication_omitted_during_a_pause()
-> Result<()> {
    let schema = format!("{T}; {U}; CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id)");
    let pair = Pair::of(&schema, "--ddl off").await?;
    pair.follow("").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let is_polled = |it: &Value| it["captured_tables"].to_string().contains("public.p");
    node.until("source show shop", is_polled).await?;
    node.run("source pause shop").await?;
    let create =
        "CREATE TABLE seeded (id int PRIMARY KEY); CREATE TABLE loaded (id int PRIMARY KEY)";
    let attach = "ALTER TABLE p ATTACH PARTITION loaded DEFAULT";
    pair.replica.sql(&format!("{create}; {attach}")).await?;
    let migration = format!(
        "{create}; ALTER PUBLICATION pgcapture_shop DROP TABLE u; \
         INSERT INTO u VALUES (1); INSERT INTO seeded VALUES (2); INSERT INTO loaded VALUES (3); \
         {attach}; ALTER PUBLICATION pgcapture_shop ADD TABLE u, seeded"
    );
    server.sql(&migration).await?;
    node.run("source resume shop").await?;
    let sum = "SELECT sum(id) FROM (SELECT id FROM u UNION ALL TABLE seeded UNION ALL TABLE p) it";
    pair.replica.until(sum, "6").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_moves_into_the_patterns_during_a_pause_is_captured() -> Result<()> {
    let schema = format!("{T}; CREATE SCHEMA other; CREATE TABLE other.old (id int PRIMARY KEY)");
    let harness = Harness::of(PROGRAM, &schema).await?;
    harness.node.run("source pause shop").await?;
    harness
        .server
        .sql("ALTER TABLE other.old SET SCHEMA public")
        .await?;
    harness.node.run("source resume shop").await?;
    let is_captured = |it: &Value| it["captured_tables"].to_string().contains("public.old");
    harness
        .node
        .until("source show shop", is_captured)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn without_triggers_published_tables_are_copied_and_later_ddl_capture_needs_a_verification()
-> Result<()> {
    let pair = Pair::of(&format!("{T}; {U}"), "--ddl off").await?;
    pair.follow("").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let until_captured = async |is_wanted: bool| {
        let has_u = |it: &Value| it["captured_tables"].to_string().contains("public.u");
        node.until("source show shop", |it| has_u(it) == is_wanted)
            .await
    };
    until_captured(true).await?;
    node.run("source set shop --tables public.t").await?;
    server.sql("INSERT INTO u VALUES (1)").await?;
    until_captured(false).await?;
    node.run("source set shop --tables 'public.*'").await?;
    pair.until_equal().await?;

    until_captured(true).await?;
    server
        .sql("ALTER PUBLICATION pgcapture_shop DROP TABLE u; INSERT INTO u VALUES (2)")
        .await?;
    until_captured(false).await?;
    server
        .sql("ALTER PUBLICATION pgcapture_shop ADD TABLE u")
        .await?;
    pair.until_equal().await?;

    let publish = "ALTER PUBLICATION pgcapture_shop SET (publish =";
    server
        .sql(&format!("{publish} 'insert'); DELETE FROM u"))
        .await?;
    node.until("source show shop", |it| it.to_string().contains("PGC-S81"))
        .await?;
    server
        .sql(&format!("{publish} 'insert, update, delete, truncate')"))
        .await?;
    pair.until_equal().await?;

    let install = node.run("source ddl install shop --print").await?;
    server.sql(&install.stdout).await?;
    pair.until("following", "PGC-A19").await?;
    node.run("replica verify r1 --rows-only\nreplica show r1 # PGC-A19\nreplica verify r1")
        .await?;
    assert!(node.json("replica show r1").await?["trouble"].is_null());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_replica_acts_on_the_nodes_reports_once_the_triggers_are_removed() -> Result<()> {
    let pair = Pair::of(&format!("{T}; {U}; INSERT INTO u VALUES (1)"), "").await?;
    pair.follow("").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    server
        .sql("ALTER TABLE u ADD r float DEFAULT random()")
        .await?;
    pair.until_equal().await?;
    node.run("source ddl remove shop\nsource set shop --tables public.t")
        .await?;
    server.sql("INSERT INTO u VALUES (2)").await?;
    node.run("source set shop --tables 'public.*'").await?;
    pair.until_equal().await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_triggers_a_replica_that_lacks_an_attached_partition_halts_and_then_copies_it()
-> Result<()> {
    let schema = "CREATE TABLE p (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE rest PARTITION OF p DEFAULT";
    let pair = Pair::of(schema, "--ddl off").await?;
    pair.follow("").await?;
    // Wait for the node's first poll of the tables, because it detects changes by comparing polls.
    pair.harness
        .node
        .until("source show shop", |it| {
            it["captured_tables"].to_string().contains("public.p")
        })
        .await?;
    let attach = "CREATE TABLE loaded (LIKE p); INSERT INTO loaded VALUES (4); ALTER TABLE p ATTACH PARTITION loaded FOR VALUES IN (4)";
    pair.harness.server.sql(attach).await?;
    pair.until("halted", "PGC-A14").await?;
    pair.replica
        .sql("CREATE TABLE loaded PARTITION OF p FOR VALUES IN (4)")
        .await?;
    pair.harness.node.run("replica resume r1").await?;
    pair.replica.until("SELECT count(*) FROM loaded", "1").await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_an_administrators_triggers_a_wider_publication_causes_a_new_copy() -> Result<()> {
    let pair = Pair::of(&format!("{T}; {U}"), "").await?;
    pair.follow("").await?;
    let (server, node) = (&pair.harness.server, &pair.harness.node);
    let setup = "CREATE ROLE reader LOGIN REPLICATION IN ROLE pg_read_all_data; \
         CREATE PUBLICATION narrow FOR TABLE t, pgcapture.ddl_logs; \
         CREATE PUBLICATION wide FOR TABLE t, u, pgcapture.ddl_logs; CREATE PUBLICATION bare FOR TABLE t";
    server.sql(setup).await?;
    let url = server.url("postgres").replacen("postgres@", "reader@", 1);
    node.run(&format!(
        "source set shop --publication bare --dry-run # DDL is no longer captured
         source set shop --publication narrow
         source set shop --url {url}"
    ))
    .await?;
    server.sql("INSERT INTO u VALUES (1)").await?;
    node.run("source set shop --publication wide # earlier changes of public.u")
        .await?;
    pair.until_equal().await?;

    node.run("source pause shop").await?;
    server.sql("INSERT INTO u VALUES (2)").await?;
    node.run("source set shop --publication pgcapture_shop # 7: it is paused")
        .await
        .map(drop)
}

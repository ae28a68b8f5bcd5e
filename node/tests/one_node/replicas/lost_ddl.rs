//! DDL that cannot reach the stream halts a replica, which would otherwise write rows to the wrong tables.

use pgcapture_harness::Result;

use super::pair::Pair;

const TABLES: &str = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE done (id int PRIMARY KEY)";

#[tokio::test(flavor = "multi_thread")]
async fn ddl_while_its_table_is_out_of_the_publication_halts_the_replica() -> Result<()> {
    let pair = Pair::of(TABLES, "").await?;
    pair.follow("").await?;
    let source = &pair.harness.server;
    // Use one transaction. Otherwise the node's first check of the new source could republish `ddl_logs` in between.
    let while_unlisted = |publication: &str, sql: &str| {
        format!(
            "ALTER PUBLICATION {publication} DROP TABLE pgcapture.ddl_logs; {sql}; \
             ALTER PUBLICATION {publication} ADD TABLE pgcapture.ddl_logs"
        )
    };
    source
        .sql("CREATE PUBLICATION other FOR TABLE pgcapture.ddl_logs")
        .await?;
    source
        .sql(&while_unlisted("other", "ALTER TABLE a ADD note text"))
        .await?;
    source
        .sql(&while_unlisted("pgcapture_shop", "SELECT"))
        .await?;
    pair.until_applied().await?;

    source
        .sql(&while_unlisted("pgcapture_shop", "DROP TABLE a"))
        .await?;
    pair.until("halted", "has lacked pgcapture.ddl_logs")
        .await?;
    pair.replica.sql("DROP TABLE a").await?;
    pair.harness.node.run("replica skip r1").await?;
    pair.until_applied().await
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_ddl_halts_the_next_replica_of_a_chain() -> Result<()> {
    let mut pair = Pair::of(TABLES, "").await?;
    pair.follow("--whole-schema").await?;
    pair.harness.server.sql("CREATE DATABASE last").await?;
    let last = pair.harness.server.url("last");
    pair.harness.node.set("LAST", &last);
    let (node, first) = (&pair.harness.node, &pair.harness.server);
    let chain = "source add middle --url $REPLICA --ddl require
                 replica add r2 --source middle --follow --url $LAST";
    node.run(chain).await?;
    pair.replica
        .until(
            "SELECT count(*) FROM pgcapture.source_catalog WHERE kind = 'table' AND name = 'a'",
            "1",
        )
        .await?;

    let statement = "ALTER TABLE a RENAME TO b";
    first
        .sql(&format!("{statement}; INSERT INTO b VALUES (1)"))
        .await?;
    pair.until_applied().await?;
    node.until("replica show r2", |it| {
        it["trouble"].to_string().contains("is itself a replica")
    })
    .await?;
    let last = first.session("last").await?;
    last.sql(statement).await?;
    node.run("replica skip r2\nreplica show r2 --until caught-up\nreplica verify r2 --rows-only")
        .await?;
    assert_eq!(last.value("TABLE b").await?, "1");
    Ok(())
}

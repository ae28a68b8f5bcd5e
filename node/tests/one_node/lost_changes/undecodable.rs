//! A transaction that PostgreSQL cannot decode halts the source, and only that transaction is lost.

use pgcapture_harness::{Result, Server, skip, until};
use serde_json::Value;

use super::{ACCEPT, listed_gaps, next_gap};
use crate::{T, support::setups::captured_with};

/// Inserts rows `id`, `id + 1` and `id + 2` in separate transactions. The second cannot be decoded,
/// except for its statements in `earlier`.
///
/// It renames the table twice, and rolls the first attempt back. VACUUM lets the second `pg_class` row
/// take the place of the first. Decoding then sees that row too early, beside its predecessor.
async fn insert_around_undecodable(server: &Server, id: i64, earlier: &str) -> Result<()> {
    let (lost, last) = (id + 1, id + 2);
    let vacuum = "VACUUM (INDEX_CLEANUP ON) pg_class";
    // ALTER TABLE makes decoding look the table up again for its next row.
    let first = format!("INSERT INTO t VALUES ({id}); ALTER TABLE t SET (fillfactor = 90)");
    server.sql(&first).await?;
    server.sql(vacuum).await?;
    let session = server.session("postgres").await?;
    session
        .sql("BEGIN; SAVEPOINT s; ALTER TABLE t RENAME TO u; ROLLBACK TO s")
        .await?;
    server.sql(vacuum).await?;
    let rest = format!(
        "{earlier} COMMENT ON TABLE t IS '{id}'; INSERT INTO t VALUES ({lost}); ALTER TABLE t RENAME TO u; COMMIT"
    );
    session.sql(&rest).await?;
    session
        .sql(&format!(
            "ALTER TABLE u RENAME TO t; INSERT INTO t VALUES ({last})"
        ))
        .await?;
    Ok(())
}

/// Returns whether PostgreSQL itself fails to decode that transaction. Otherwise reports the test as skipped.
async fn server_has_the_bug() -> Result<bool> {
    let server = Server::start().await?;
    server.sql(T).await?;
    let slot = "SELECT pg_create_logical_replication_slot('probe', 'test_decoding')";
    server.sql(slot).await?;
    insert_around_undecodable(&server, 10, "").await?;
    let decode = "SELECT FROM pg_logical_slot_peek_changes('probe', NULL, NULL)";
    match server.sql(decode).await {
        Ok(_) => skip("this minor version decodes the transaction").map(|()| false),
        Err(error) if format!("{error:#}").contains("unexpected duplicate") => Ok(true),
        Err(error) => Err(error),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undecodable_transaction_is_skipped_alone_on_each_major() -> Result<()> {
    if !server_has_the_bug().await? {
        return Ok(());
    }
    let harness = captured_with(T, "--ddl off").await?;
    let node = &harness.node;
    let parameters = [("Gaps", true.into()), ("Start", "earliest".into())];
    let mut consumer = node.capture("shop/c", &parameters).await?;
    for (id, options) in [
        (10, "--reader slot"),
        (20, "--reader log"),
        (30, "--on-gap continue"),
    ] {
        node.run(&format!("source set shop {options}\nsource pause shop"))
            .await?;
        node.until_state("shop", "paused").await?;
        insert_around_undecodable(&harness.server, id, "").await?;
        node.run("source resume shop").await?;
        assert_eq!(consumer.take_until(id).await?, [id]);
        if !options.contains("continue") {
            node.until_state("shop", "halted").await?;
            let diagnostic = node.until_diagnostic("shop", "PGC-S39").await?;
            assert!(diagnostic.next.contains(ACCEPT), "{diagnostic:?}");
            // A plain resume tries again, because the server may have been corrected.
            let attempts = node.until_state("shop", "halted").await?.rebuild_count;
            node.run("source resume shop").await?;
            node.until_source("shop", "another attempt", |it| it.rebuild_count > attempts)
                .await?;
            node.run(ACCEPT).await?;
        }
        let gap = next_gap(&mut consumer).await?;
        assert_eq!(gap.reason, "undecodable");
        assert!(gap.detail.contains("unexpected duplicate"), "{gap:?}");
        assert_eq!(consumer.take_until(id + 2).await?, [id + 2]);
    }
    assert_eq!(listed_gaps(&harness).await?.len(), 3);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_releases_the_locks_of_a_transaction_that_stays_incomplete() -> Result<()> {
    if !server_has_the_bug().await? {
        return Ok(());
    }
    let schema = format!("{T}; CREATE TABLE other (id bigint PRIMARY KEY)");
    let (harness, copy) = tokio::try_join!(captured_with(&schema, "--ddl off"), Server::start())?;
    let url = copy.url("postgres");
    harness
        .node
        .run(&format!("replica add r --source shop --follow --url {url}"))
        .await?;
    insert_around_undecodable(&harness.server, 10, "INSERT INTO other VALUES (1);").await?;
    harness.node.until_diagnostic("shop", "PGC-S39").await?;
    until("the replica to roll back", async || {
        let log = harness.node.log();
        log.contains("rolling back an incomplete transaction")
            .then_some(())
            .ok_or(log)
    })
    .await?;
    copy.until("SELECT id FROM t", "10").await?;
    let count = "SET lock_timeout = '30s'; BEGIN; LOCK other; COMMIT; SELECT count(*) FROM other";
    assert_eq!(copy.value(count).await?, "0");
    harness.node.run(ACCEPT).await?;
    let is_at_gap = |it: &Value| it["trouble"]["code"] == "PGC-A04";
    let status = harness.node.until("replica show r", is_at_gap).await?;
    let advice = status["trouble"]["next"].to_string();
    assert!(advice.contains("replica add r --source shop "), "{advice}");
    Ok(())
}

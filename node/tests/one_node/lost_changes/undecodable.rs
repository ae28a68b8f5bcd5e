//! A transaction that PostgreSQL cannot decode halts the source, and only that transaction is lost.

use pgcapture_harness::{Harness, Result};

use super::{ACCEPT, listed_gaps, next_gap};
use crate::{T, support::setups::captured_with};

/// Inserts rows `id`, `id + 1` and `id + 2` in separate transactions. The second cannot be decoded.
///
/// It renames the table twice, and rolls the first attempt back. VACUUM lets the second `pg_class` row
/// take the place of the first. Decoding then sees that row too early, beside its predecessor.
async fn insert_around_undecodable(harness: &Harness, id: i64) -> Result<()> {
    let (server, (lost, last)) = (&harness.server, (id + 1, id + 2));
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
        "COMMENT ON TABLE t IS '{id}'; INSERT INTO t VALUES ({lost}); ALTER TABLE t RENAME TO u; COMMIT"
    );
    session.sql(&rest).await?;
    session
        .sql(&format!(
            "ALTER TABLE u RENAME TO t; INSERT INTO t VALUES ({last})"
        ))
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undecodable_transaction_is_skipped_alone_on_each_major() -> Result<()> {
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
        insert_around_undecodable(&harness, id).await?;
        node.run("source resume shop").await?;
        assert_eq!(consumer.take_until(id).await?, [id]);
        if !options.contains("continue") {
            node.until_state("shop", "halted").await?;
            let diagnostic = node.until_diagnostic("shop", "PGC-S39").await?;
            assert!(diagnostic.next.contains(ACCEPT), "{diagnostic:?}");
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

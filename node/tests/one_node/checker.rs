//! Self-test of the checker that the other tests rely on: it must detect both lost and duplicated
//! rows.

use pgcapture_harness::{Harness, Result};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread")]
async fn the_checker_detects_an_injected_loss_and_an_injected_duplicate() -> Result<()> {
    let harness = Harness::start(PROGRAM).await?;
    let consumer = harness.consumer().await?;
    let mut writer = harness.writer().await?;
    // Every transaction produces at least two changes.
    writer.commits(20).await?;
    writer.stop().await?;
    let good = consumer.compare(&writer, &harness.server).await?;
    assert!(good.arrived > 50, "{good}");

    // Write the same value again. The writer does not record this change, so it looks like a
    // duplicate.
    let again = "UPDATE world_rows SET txn = txn WHERE id = (SELECT min(id) FROM world_rows)";
    harness.server.sql(again).await?;
    let found = consumer
        .compare(&writer, &harness.server)
        .await
        .unwrap_err();
    assert!(found.to_string().contains("1 doubled"), "{found:#}");

    // Changes to an unpublished table never arrive, while the stream continues.
    let publication = "SELECT DISTINCT pubname FROM pg_publication_tables";
    let publication = harness.server.value(publication).await?;
    // Also remove the replica identity, or the node's next poll would publish the table again.
    let unpublish = format!(
        "ALTER PUBLICATION {publication} DROP TABLE world_commits; \
         ALTER TABLE world_commits REPLICA IDENTITY NOTHING"
    );
    harness.server.sql(&unpublish).await?;
    let mut writer = harness.writer().await?;
    writer.stop().await?;
    let found = consumer
        .compare(&writer, &harness.server)
        .await
        .unwrap_err();
    assert!(
        found.to_string().contains(" lost, such as Committed"),
        "{found:#}"
    );
    Ok(())
}

//! Before the other tests are trusted: rows that are missing on the way, and rows that come twice, are
//! found by the same comparison.

use pgcapture_world::{Result, World};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread")]
async fn a_planted_loss_and_a_planted_double_are_found() -> Result<()> {
    let world = World::start(PROGRAM).await?;
    let consumer = world.consumer().await?;
    let mut writer = world.writer().await?;
    // The least that a transaction brings is two changes.
    writer.commits(20).await?;
    writer.stop().await?;
    let good = consumer.compare(&writer, &world.server).await?;
    assert!(good.arrived > 50, "{good}");

    // The same value once more: a change that nobody counts, so it looks like one that came twice.
    let again = "UPDATE world_rows SET txn = txn WHERE id = (SELECT min(id) FROM world_rows)";
    world.server.sql(again).await?;
    let found = consumer.compare(&writer, &world.server).await.unwrap_err();
    assert!(found.to_string().contains("1 doubled"), "{found:#}");

    // What is not published never comes, and the stream goes on.
    let publication = "SELECT pubname FROM pg_publication";
    let publication = world.server.value(publication).await?;
    // Without an identity: the first look of the node would publish it again.
    let unpublish = format!(
        "ALTER PUBLICATION {publication} DROP TABLE world_commits; \
         ALTER TABLE world_commits REPLICA IDENTITY NOTHING"
    );
    world.server.sql(&unpublish).await?;
    let mut writer = world.writer().await?;
    writer.stop().await?;
    let found = consumer.compare(&writer, &world.server).await.unwrap_err();
    assert!(
        found.to_string().contains(" lost, such as Committed"),
        "{found:#}"
    );
    Ok(())
}

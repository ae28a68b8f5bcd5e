//! A source that 0.2 captured into Apache Pulsar, with the broker's own data.
//!
//! The topic has rows 1 to 10 of the table `item`. The consumer `shop/search` has acknowledged the first four. Row 11
//! was committed after the node had stopped.

use pgcapture_harness::{Consumer, Pulsar, Result, check_topic, text};

use super::{
    fixture::{contains_all, expected, server_setup, start_nodes},
    releases::V0_2,
};

/// The ports recorded in the stored state.
const SERVER: u16 = 24_140;
const NODE: [(&str, u16, u16); 1] = [("solo", 24_141, 24_142)];
const BROKER: u16 = 24_143;
const BOOKIE: u16 = 24_144;

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_0_2_wrote_is_read_and_continued() -> Result<()> {
    let Some(setup) = server_setup()? else {
        return Ok(());
    };
    let archive = V0_2.file("topic.tar.xz");
    let Some(pulsar) = Pulsar::setup()
        .start_from_archive(&archive, BROKER, BOOKIE)
        .await?
    else {
        return Ok(());
    };
    let server = setup.start_from_archive(&archive, SERVER).await?;
    let nodes = start_nodes(&archive, &NODE).await?;
    let (node, expected) = (&nodes[0], expected(&archive)?);
    node.until_state("shop", "following").await?;
    let is_same = |status: &_| contains_all(status, &expected["source"]);
    let status = node.until("source show shop", is_same).await?;
    assert_eq!(status["gaps"].as_array().map(Vec::len), Some(0), "{status}");

    let insert = "INSERT INTO item VALUES (12)";
    server.session("shop").await?.sql(insert).await?;
    let consumer = Consumer::of("shop/search").legacy().open(&[node]).await?;
    let ids = consumer.until("the newest row", |got| {
        let changes = got.iter().filter_map(|it| it.message.change.as_ref());
        let ids = changes.filter_map(|change| text(change.new.first()?)?.parse().ok());
        let ids: Vec<i64> = ids.collect();
        (ids.last() == Some(&12)).then_some(ids)
    });
    assert_eq!(ids.await?, Vec::from_iter(5..=12));

    let rows = node.rows("tail shop --from earliest --exit-at-end").await?;
    assert_eq!(rows.len(), 12, "{rows:?}");
    let before = expected["stream"].as_array().expect("rows");
    assert_eq!(before.len(), 10);
    for (now, before) in rows.iter().zip(before) {
        assert!(contains_all(now, before), "{now}, before {before}");
    }
    assert_eq!(check_topic(&pulsar.messages("shop").await?), []);
    Ok(())
}

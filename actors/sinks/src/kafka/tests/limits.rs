//! Topics that are missing or refuse a record.

use pgcapture_engine::sink::event::Body;
use pgcapture_harness::targets::kafka::{Kafka, LIMITED_USER};

use super::fixture::{
    assert_error, assert_ids, committed, connector, id, insert, inserts, open, sasl_target, target,
    try_open,
};
use crate::{
    sink::WriteError,
    testing::{batch, event, name, orders},
};

fn rejected(result: Result<(), WriteError>) -> Vec<(usize, String)> {
    match result {
        Err(WriteError::Rejected { written: 0, events }) => events,
        other => panic!("expected a rejection, got {other:?}"),
    }
}

pub(super) async fn a_missing_topic_is_named(kafka: &Kafka) {
    let checked = connector(&target(kafka, "missing", &[]))
        .check(&[orders()])
        .await;
    assert_eq!(checked, Ok(Vec::new()));
    let replicated = target(kafka, "missing", &[("replication_factor", "3")]);
    let checked = connector(&replicated).check(&[]).await;
    assert_error(checked, "PGC-K05", "replication factor");

    let target = target(kafka, "missing", &[("create_topics", "false")]);
    let position = "missing-pgcapture-position";
    assert_error(try_open(&target).await, "PGC-K07", position);
    kafka.create_topic(position, 1, &[]).await.unwrap();
    assert_error(try_open(&target).await, "PGC-K09", "cleanup.policy=compact");
    let compacted = kafka.configure_topic(position, "cleanup.policy", "compact");
    compacted.await.unwrap();

    let checked = connector(&target).check(&[orders()]).await;
    assert_error(checked, "PGC-K07", "missing.public.orders");
    let written = open(&target).await.sink.write(&inserts(1..=1)).await;
    assert_error(written, "PGC-K07", "missing.public.orders");
    let mut topics = kafka.topics().await.unwrap();
    topics.retain(|topic| topic.starts_with("missing"));
    assert_eq!(topics, [position]);
}

pub(super) async fn an_oversized_row_is_rejected_with_its_whole_batch(kafka: &Kafka) {
    let options = [("max_record_bytes", "20000"), ("compression", "none")];
    let (target, topic) = (target(kafka, "large", &options), "large.public.orders");
    let limit = [("max.message.bytes", "5000")];
    kafka.create_topic(topic, 1, &limit).await.unwrap();
    let mut opened = open(&target).await;
    let notes = [10, 6_000, 10, 30_000].map(|bytes| "x".repeat(bytes));
    let rows = batch((1..).zip(&notes).map(|(id, note)| insert(id, note)));
    let events = rejected(opened.sink.write(&rows).await);
    assert_eq!(events.iter().map(|it| it.0).collect::<Vec<_>>(), [1, 3]);
    assert!(events[0].1.contains("max.message.bytes"), "{events:?}");
    assert!(events[1].1.contains("max_record_bytes"), "{events:?}");

    // Together these rows exceed the topic's limit, but none does alone.
    opened.sink.write(&inserts(10..=200)).await.unwrap();
    assert_ids(kafka, "large", 10..=200).await;
}

pub(super) async fn unreadable_topic_settings_are_learned_from_refusals(kafka: &Kafka) {
    let topic = "blind.public.orders";
    let settings = [("max.message.bytes", "5000"), ("cleanup.policy", "compact")];
    kafka.create_topic(topic, 1, &settings).await.unwrap();
    let operations = ["CREATE", "READ", "WRITE"];
    kafka.allow("TOPIC", "blind", &operations).await.unwrap();
    let allowed = kafka.allow("TRANSACTIONAL_ID", "blind", &["WRITE"]);
    allowed.await.unwrap();
    let mut target = sasl_target(kafka, LIMITED_USER, "blind", "plain");
    target.options.insert("compression".into(), "none".into());
    let mut opened = open(&target).await;

    let large = "x".repeat(6_000);
    let rows = batch([insert(1, "a"), insert(2, &large), insert(3, "b")]);
    let events = rejected(opened.sink.write(&rows).await);
    assert_eq!(events.iter().map(|it| it.0).collect::<Vec<_>>(), [1]);
    opened.sink.write(&inserts(10..=60)).await.unwrap();
    let truncate = batch([event(70, Body::Truncate(name("orders")))]);
    opened.sink.write(&truncate).await.unwrap();
    let found: Vec<_> = committed(kafka, topic, 52).await.iter().map(id).collect();
    assert_eq!(found, (10..=60).map(Some).chain([None]).collect::<Vec<_>>());
}

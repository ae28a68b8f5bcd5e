//! Tests with topics that another client created, writes or reads.

#![expect(
    clippy::large_futures,
    reason = "those of the crate that acts as a third-party client"
)]

use std::ops::RangeInclusive;

use pgcapture_actors::log::{
    ChangeLog as _, LogError, Start,
    pulsar::{PulsarError, PulsarLog, may_write},
};
use pgcapture_engine::checkpoint::{Checkpoint, Epoch};
use pgcapture_harness::Pulsar;
use pulsar::{Producer, ProducerOptions, TokioExecutor, producer::Message};
use serde_json::Value;

use super::broker::{follow, name, open, options, shared, stored, wait_for_stats};
use crate::log::rows::{append_all, checkpoints, collect, commit_lsn, read, transaction};

/// Creates a producer with the `pulsar` crate, independent of our own client.
pub(crate) async fn other_producer(
    pulsar: &Pulsar,
    topic: &str,
    options: ProducerOptions,
) -> Producer<TokioExecutor> {
    let client = pulsar::Pulsar::builder(pulsar.url(), TokioExecutor);
    let client = client.build().await.unwrap();
    let producer = client.producer().with_topic(topic).with_options(options);
    producer.build().await.unwrap()
}

/// Writes transactions in the Go implementation's format.
pub(crate) async fn write_in_go_format(
    pulsar: &Pulsar,
    topic: &str,
    numbers: RangeInclusive<u64>,
    options: ProducerOptions,
) {
    let mut producer = other_producer(pulsar, topic, options).await;
    for number in numbers {
        let mut sent = Vec::new();
        for entry in &transaction(number, 2) {
            let entry = entry.unwrap();
            let message = Message {
                payload: entry.payload.to_vec(),
                partition_key: Some(entry.checkpoint.to_string()),
                ..Message::default()
            };
            sent.push(producer.send_non_blocking(message).await.unwrap());
        }
        for sent in sent {
            sent.await.unwrap();
        }
    }
    producer.close().await.unwrap();
}

fn code(error: Option<LogError>) -> &'static str {
    error.unwrap().error_code().unwrap().code
}

#[tokio::test]
async fn a_topic_that_is_not_a_change_log_is_rejected_and_left_unchanged() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let mut producer = other_producer(pulsar, &topic, ProducerOptions::default()).await;
    producer
        .send_non_blocking("hello")
        .await
        .unwrap()
        .await
        .unwrap();
    drop(producer);
    let rejected = PulsarLog::open(options(&pulsar.topic(&topic))).await.err();
    assert_eq!(code(rejected), "PGC-P06");

    let parted = name();
    let path = format!("/admin/v2/persistent/public/default/{parted}/partitions");
    pulsar.put(&path, 3).await.unwrap();
    let rejected = PulsarLog::open(options(&pulsar.topic(&parted))).await.err();
    assert!(
        matches!(
            rejected,
            Some(LogError::Pulsar(PulsarError::Partitioned {
                partitions: 3,
                ..
            }))
        ),
        "{rejected:?}"
    );
}

#[tokio::test]
async fn a_foreign_producer_is_not_fenced() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let log = open(&pulsar.topic(&topic)).await;
    let ours = options(&pulsar.topic(&topic));
    for access_mode in [0, 1, 1] {
        let options = ProducerOptions {
            access_mode: Some(access_mode),
            ..ProducerOptions::default()
        };
        let mut producer = other_producer(pulsar, &topic, options).await;
        let rejected = log.open_writer(Epoch(1)).await.err();
        assert_eq!(code(rejected), "PGC-P04", "{access_mode}");
        assert_eq!(
            code(may_write(&ours).await.err().map(Into::into)),
            "PGC-P04"
        );
        producer.close().await.unwrap();
        may_write(&ours).await.unwrap();
    }
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, [1], 1).await;
}

/// Another client can fence our producer. It then owns the topic until it disconnects.
#[tokio::test]
async fn a_writer_fenced_by_a_foreign_producer_waits_until_it_disconnects() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let url = pulsar.topic(&topic);
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=3, 1).await;
    let fencing = ProducerOptions {
        access_mode: Some(3),
        ..ProducerOptions::default()
    };
    let mut producer = other_producer(pulsar, &topic, fencing).await;
    let written = async {
        writer.append(transaction(4, 1)).await?;
        writer.flush().await
    };
    written.await.unwrap_err();
    assert_eq!(code(log.open_writer(Epoch(1)).await.err()), "PGC-P04");
    producer.close().await.unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 4..=5, 1).await;
    let whole = checkpoints(1..=5, 1);
    assert_eq!(stored(&url).await, whole);
}

/// The malformed message could be a change that a consumer needs.
#[tokio::test]
async fn a_malformed_message_is_never_skipped() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    write_in_go_format(pulsar, &topic, 1..=2, ProducerOptions::default()).await;
    let mut producer = other_producer(pulsar, &topic, ProducerOptions::default()).await;
    let broken = Message {
        payload: vec![0x1A, 0xFF, 0x01],
        partition_key: Some(Checkpoint::new(commit_lsn(3), 0).to_string()),
        ..Message::default()
    };
    let sent = producer.send_non_blocking(broken).await.unwrap();
    sent.await.unwrap();
    producer.close().await.unwrap();
    assert_eq!(
        code(PulsarLog::open(options(&pulsar.topic(&topic))).await.err()),
        "PGC-P06",
        "the position after a foreign message is unknown"
    );
    write_in_go_format(pulsar, &topic, 4..=5, ProducerOptions::default()).await;
    let log = open(&pulsar.topic(&topic)).await;
    let mut reader = log.open_reader(Start::Earliest).await.unwrap();
    let mut seen = Vec::new();
    let ended = loop {
        match reader.try_next().await {
            Ok(Some(batch)) => collect(&batch, &mut seen),
            ended => break ended,
        }
    };
    assert_eq!(seen, checkpoints(1..=2, 2));
    assert_eq!(code(ended.err()), "PGC-P06");
}

/// The Go implementation writes one message per entry, without our message properties.
#[tokio::test]
async fn a_log_started_by_the_go_implementation_is_continued() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    write_in_go_format(pulsar, &topic, 1..=3, ProducerOptions::default()).await;
    let url = pulsar.topic(&topic);
    let log = open(&url).await;
    let tail = *log.tail().borrow();
    assert_eq!(tail.last, Some(Checkpoint::new(commit_lsn(3), 3)));
    assert_eq!(tail.resume_lsn.0, commit_lsn(3).0 + 8);
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 4..=5, 2).await;
    let log = open(&url).await;
    assert_eq!(read(&*log, Start::Earliest).await, checkpoints(1..=5, 2));
    let after = Start::After(Checkpoint::new(commit_lsn(2), 3));
    assert_eq!(read(&*log, after).await, checkpoints(3..=5, 2));
}

#[tokio::test]
async fn a_topic_that_is_written_elsewhere_is_followed() {
    let Some(pulsar) = shared().await else { return };
    let name = name();
    let url = pulsar.topic(&name);
    let (ours, theirs) = (open(&url).await, follow(&url).await);
    let mut reader = theirs.open_reader(Start::Earliest).await.unwrap();
    let mut writer = ours.open_writer(Epoch(1)).await.unwrap();
    let (mut seen, wanted) = (Vec::new(), checkpoints(1..=30, 2));
    append_all(&mut writer, 1..=30, 2).await;
    while seen.len() < wanted.len() {
        let batch = reader.next().await.unwrap();
        seen.extend(batch.iter().map(|entry| entry.unwrap().checkpoint));
    }
    assert_eq!(seen, wanted);
    assert!(theirs.open_writer(Epoch(9)).await.is_err());

    // A log that only follows the topic must not remove the writer's retention subscription.
    let is_held = |stats: &Value| stats["subscriptions"].get("pgcapture:log").is_some();
    wait_for_stats(pulsar, &name, "stats", is_held).await;
    theirs.release_topic().await.unwrap();
    let stats = format!("/admin/v2/persistent/public/default/{name}/stats");
    assert!(is_held(&pulsar.get(&stats).await.unwrap()));
}

//! Tests with entries that the broker has removed. A reader must get an error if and only if it has
//! missed an entry.

#![expect(
    clippy::large_futures,
    reason = "the futures of the `pulsar` crate, which stands in for the Go program"
)]

use std::{ops::RangeInclusive, path::Path, sync::Arc};

use pgcapture_actors::log::{
    ChangeLog as _, LogError, Start,
    pulsar::{PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::checkpoint::{Checkpoint, Epoch};
use pgcapture_harness::{Pulsar, until};
use pulsar::{ProducerOptions, producer::Message};
use serde_json::Value;

use super::{
    broker::{name, open, options, shared},
    foreign::{other_producer, write_in_go_format},
};
use crate::log::rows::{append_all, checkpoints, collect, commit_lsn, transaction};

/// Removes all entries by whole ledgers, as retention, a TTL or an evicting quota would.
async fn remove_all(pulsar: &Pulsar, topic: &str) {
    let path = format!("/admin/v2/persistent/public/default/{topic}");
    let unload = format!("{path}/unload");
    pulsar.put(&unload, Value::Null).await.unwrap();
    let truncate = async || {
        pulsar.delete(&format!("{path}/truncate")).await?;
        pulsar.get(&format!("{path}/internalStats")).await
    };
    until("an empty topic", async || {
        let stats = truncate().await.map_err(|error| error.to_string())?;
        let is_empty = stats["numberOfEntries"] == 0;
        is_empty.then_some(()).ok_or(stats.to_string())
    })
    .await
    .unwrap();
}

/// Reads all entries after transaction `number`. If entries were removed, returns the earliest
/// available checkpoint as the error.
async fn read_after(log: &PulsarLog, number: u64) -> Result<Vec<Checkpoint>, Checkpoint> {
    let start = Start::After(Checkpoint::new(commit_lsn(number), 3));
    let read = async {
        let (mut reader, mut seen) = (log.open_reader(start).await?, Vec::new());
        while let Some(batch) = reader.try_next().await? {
            collect(&batch, &mut seen);
        }
        Ok(seen)
    };
    match read.await {
        Err(LogError::Removed { earliest, .. }) => Err(earliest),
        read => Ok(read.unwrap()),
    }
}

const fn begin(number: u64) -> Checkpoint {
    Checkpoint::new(commit_lsn(number), 0)
}

async fn write_as_go(pulsar: &Pulsar, topic: &str, numbers: RangeInclusive<u64>) {
    write_in_go_format(pulsar, topic, numbers, ProducerOptions::default()).await;
}

/// Follows a topic without a cache, so that every read goes to the broker.
async fn follow(url: &str, notes: Option<&Path>) -> Arc<PulsarLog> {
    let options = PulsarLogOptions {
        is_followed: true,
        tail_cache_bytes: 0,
        notes_directory: notes.map(Path::to_owned),
        ..options(url)
    };
    PulsarLog::open(options).await.unwrap()
}

async fn until_end(log: &PulsarLog, number: u64) {
    let (mut tail, last) = (log.tail(), checkpoints([number], 2).pop());
    tail.wait_for(|tail| tail.last == last).await.unwrap();
}

#[tokio::test]
async fn losses_in_a_go_topic_are_reported_while_running_and_after_a_restart() {
    let Some(pulsar) = shared().await else { return };
    let (topic, notes) = (name(), tempfile::tempdir().unwrap());
    let url = pulsar.topic(&topic);
    let running = follow(&url, Some(notes.path())).await;
    write_as_go(pulsar, &topic, 1..=3).await;
    until_end(&running, 3).await;
    remove_all(pulsar, &topic).await;
    running.close().await;
    for log in [&running, &follow(&url, Some(notes.path())).await] {
        assert!(read_after(log, 2).await.unwrap_err() > begin(3));
        assert_eq!(read_after(log, 3).await, Ok(Vec::new()));
    }

    write_as_go(pulsar, &topic, 4..=5).await;
    until_end(&running, 5).await;
    let restarted = follow(&url, Some(notes.path())).await;
    for log in [&running, &restarted] {
        assert_eq!(read_after(log, 2).await, Err(begin(4)));
        assert_eq!(read_after(log, 3).await, Ok(checkpoints(4..=5, 2)));
    }
    // Without a notes directory there is no evidence of a loss, so a reader that was caught up gets
    // no error.
    let fresh = follow(&url, None).await;
    assert_eq!(read_after(&fresh, 3).await, Ok(checkpoints(4..=5, 2)));
}

#[tokio::test]
async fn without_notes_a_go_topic_starting_mid_transaction_is_reported_as_a_loss() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let mut producer = other_producer(pulsar, &topic, ProducerOptions::default()).await;
    for entry in transaction(4, 2).iter().skip(2) {
        let entry = entry.unwrap();
        let message = Message {
            payload: entry.payload.to_vec(),
            partition_key: Some(entry.checkpoint.to_string()),
            ..Message::default()
        };
        let sent = producer.send_non_blocking(message).await.unwrap();
        sent.await.unwrap();
    }
    let log = follow(&pulsar.topic(&topic), None).await;
    let first = Checkpoint::new(commit_lsn(4), 2);
    assert_eq!(read_after(&log, 3).await, Err(first));
}

#[tokio::test]
async fn our_topic_keeps_its_end_when_every_message_is_removed() {
    let Some(pulsar) = shared().await else { return };
    let (topic, notes) = (name(), tempfile::tempdir().unwrap());
    let url = pulsar.topic(&topic);
    let with_notes = PulsarLogOptions {
        notes_directory: Some(notes.path().to_owned()),
        ..options(&url)
    };
    let log = PulsarLog::open(with_notes.clone()).await.unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=3, 2).await;
    let end = writer.flush().await.unwrap().origin();
    drop(writer);
    log.close().await;

    remove_all(pulsar, &topic).await;
    let by_state_topic = open(&url).await;
    remove_all(pulsar, &format!("{topic}-pgcapture-state")).await;
    let by_notes = PulsarLog::open(with_notes).await.unwrap();
    for log in [&by_state_topic, &by_notes] {
        assert_eq!(log.tail().borrow().origin(), end);
        assert!(read_after(log, 2).await.unwrap_err() > begin(3));
        assert_eq!(read_after(log, 3).await, Ok(Vec::new()));
    }
    let mut writer = by_notes.open_writer(Epoch(2)).await.unwrap();
    append_all(&mut writer, [4], 2).await;
    let log = open(&url).await;
    assert_eq!(read_after(&log, 2).await, Err(begin(4)));
    assert_eq!(read_after(&log, 3).await, Ok(checkpoints([4], 2)));
}

#[tokio::test]
async fn the_state_topic_proves_a_loss_after_the_go_program_has_taken_over() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let url = pulsar.topic(&topic);
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=3, 2).await;
    writer.flush().await.unwrap();
    drop(writer);
    log.close().await;
    remove_all(pulsar, &topic).await;
    write_as_go(pulsar, &topic, 4..=5).await;
    let log = follow(&url, None).await;
    assert_eq!(read_after(&log, 2).await, Err(begin(4)));
    assert_eq!(read_after(&log, 3).await, Ok(checkpoints(4..=5, 2)));
}

/// Release 0.2 could leave a missing range inside a topic when the broker rejected an entry.
#[tokio::test]
async fn a_missing_range_inside_a_topic_reports_the_position_after_it() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    write_as_go(pulsar, &topic, 1..=2).await;
    let mut producer = other_producer(pulsar, &topic, ProducerOptions::default()).await;
    let mut after = Checkpoint::new(commit_lsn(3), 3);
    for entry in &transaction(4, 2) {
        let entry = entry.unwrap();
        let properties = [
            ("epoch", "1".to_owned()),
            ("resume", commit_lsn(4).to_string()),
            ("time", "4000".to_owned()),
            ("offset", "900".to_owned()),
            ("after", after.to_string()),
        ];
        let message = Message {
            payload: entry.payload.to_vec(),
            partition_key: Some(entry.checkpoint.to_string()),
            properties: properties
                .map(|(key, value)| (format!("pgcapture.{key}"), value))
                .into(),
            ..Message::default()
        };
        let sent = producer.send_non_blocking(message).await.unwrap();
        sent.await.unwrap();
        after = entry.checkpoint;
    }
    let log = open(&pulsar.topic(&topic)).await;
    assert_eq!(read_after(&log, 1).await, Err(begin(4)));
    assert_eq!(read_after(&log, 3).await, Ok(checkpoints([4], 2)));
}

//! Tests with a bookie that stalls and a bookie whose disk is full.

#![expect(
    clippy::large_futures,
    reason = "those of the crate that stands for an earlier writer"
)]

use std::sync::Arc;

use pgcapture_actors::log::{
    ChangeLog as _, LogHealth, LogWriter,
    pulsar::{PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::checkpoint::Epoch;
use pgcapture_harness::{Disk, Pulsar, check_topic, until};
use pulsar::{ProducerOptions, TokioExecutor, producer::Message};
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use super::{
    broker::{OWNER, open, options, stored, wait_for_stats},
    faults::write,
};
use crate::log::rows::{append_all, checkpoints, transaction};

/// All scenarios share one test, because starting a cluster takes longer than running them.
#[tokio::test]
async fn a_failing_bookie_loses_and_duplicates_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Disk::mount(folder.path(), "256m").unwrap();
    let Some(pulsar) = Pulsar::setup()
        .ledgers_in(folder.path())
        .bookie_session(Pulsar::START_TIMEOUT)
        .start()
        .await
        .unwrap()
    else {
        return;
    };
    pulsar.keep_everything("public/default").await.unwrap();
    waits_for_room(&pulsar, &disk).await;
    finds_late_entries_of_a_lost_producer(&pulsar).await;
    finds_late_entries_of_a_fenced_producer(&pulsar).await;
    finds_late_entries_behind_an_abandoned_claim(&pulsar).await;
}

async fn assert_topic_contents(pulsar: &Pulsar, topic: &str, count: u64) {
    assert_eq!(check_topic(&pulsar.messages(topic).await.unwrap()), []);
    assert_eq!(
        stored(&pulsar.topic(topic)).await,
        checkpoints(1..=count, 1)
    );
}

async fn waits_for_room(pulsar: &Pulsar, disk: &Disk) {
    let log = open(&pulsar.topic("full")).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, [1], 1).await;
    disk.fill().unwrap();
    let mut number = 1;
    let rejected = until("the bookie to refuse", async || {
        number += 1;
        writer.append(transaction(number, 1)).await.unwrap();
        writer
            .flush()
            .await
            .err()
            .ok_or_else(|| "it stores".to_owned())
    });
    rejected.await.unwrap();
    assert!(matches!(*log.health().borrow(), LogHealth::Blocked { .. }));
    disk.empty().unwrap();
    write(&log, Epoch(1), 1..=number + 3).await;
    assert_topic_contents(pulsar, "full", number + 3).await;
}

/// Freezes the bookie and sends a transaction as a previous writer. Shutting down the returned
/// runtime closes that writer's connection.
async fn send_to_stopped_bookie(pulsar: &Pulsar, topic: &str) -> Runtime {
    // Creating the state topic and its subscription needs the bookie.
    let state = format!("/admin/v2/persistent/public/default/{topic}-pgcapture-state");
    let subscription = format!("{state}/subscription/pgcapture:log");
    pulsar.put(&subscription, Value::Null).await.unwrap();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let (runtime, url, name) = (runtime.unwrap(), pulsar.url(), topic.to_owned());
    let connect = runtime.spawn(async move {
        let client = pulsar::Pulsar::builder(url, TokioExecutor);
        let client = client.build().await.unwrap();
        let exclusive = ProducerOptions {
            access_mode: Some(1),
            ..ProducerOptions::default()
        };
        let earlier = client.producer().with_topic(name).with_options(exclusive);
        earlier.with_name(format!("{OWNER}/1")).build().await
    });
    let mut earlier = connect.await.unwrap().unwrap();
    pulsar.freeze_bookie().await.unwrap();
    runtime.spawn(async move {
        for entry in &transaction(1, 1) {
            let entry = entry.unwrap();
            let message = Message {
                payload: entry.payload.to_vec(),
                partition_key: Some(entry.checkpoint.to_string()),
                ..Message::default()
            };
            drop(earlier.send_non_blocking(message).await.unwrap());
        }
        std::future::pending::<()>().await;
    });
    wait_for_pending_adds(pulsar, topic, 3).await;
    runtime
}

/// Opens a writer that reads the end of the topic before the bookie resumes.
async fn take_over(pulsar: &Pulsar, log: &PulsarLog, topic: &str) -> Box<dyn LogWriter> {
    let resume = async {
        wait_for_pending_adds(pulsar, &format!("{topic}-pgcapture-state"), 1).await;
        pulsar.resume_bookie().unwrap();
    };
    tokio::join!(log.open_writer(Epoch(2)), resume).0.unwrap()
}

async fn finds_late_entries_of_a_lost_producer(pulsar: &Pulsar) {
    let (topic, log) = ("lost", open(&pulsar.topic("lost")).await);
    let earlier = send_to_stopped_bookie(pulsar, topic).await;
    earlier.shutdown_background();
    wait_for_stats(pulsar, topic, "stats", |it| it["publishers"][0].is_null()).await;
    let mut writer = take_over(pulsar, &log, topic).await;
    assert_eq!(log.tail().borrow().last, None);
    writer.append(transaction(1, 1)).await.unwrap();
    let rejected = writer.flush().await.unwrap_err().to_string();
    assert!(rejected.contains("arrived late"), "{rejected}");
    write(&log, Epoch(2), 1..=3).await;
    assert_topic_contents(pulsar, topic, 3).await;
}

async fn finds_late_entries_of_a_fenced_producer(pulsar: &Pulsar) {
    let (topic, log) = ("fenced", open(&pulsar.topic("fenced")).await);
    let earlier = send_to_stopped_bookie(pulsar, topic).await;
    let mut writer = take_over(pulsar, &log, topic).await;
    earlier.shutdown_background();
    assert_eq!(log.tail().borrow().last, checkpoints([1], 1).pop());
    append_all(&mut writer, 2..=3, 1).await;
    assert_topic_contents(pulsar, topic, 3).await;
}

/// A writer without a state topic starts by writing a claim, a record of where it found the topic's end. Here the
/// writer dies while its claim is in flight, so the topic ends with an outdated claim.
async fn finds_late_entries_behind_an_abandoned_claim(pulsar: &Pulsar) {
    let (topic, url) = ("claimed", pulsar.topic("claimed"));
    let beside_old_nodes = PulsarLogOptions {
        state_topic: Arc::new(false),
        ..options(&url)
    };
    let log = PulsarLog::open(beside_old_nodes).await.unwrap();
    let earlier = send_to_stopped_bookie(pulsar, topic).await;
    tokio::select! {
        opened = log.open_writer(Epoch(2)) => panic!("opened without a bookie: {:?}", opened.err()),
        () = wait_for_pending_adds(pulsar, topic, 4) => (),
    }
    earlier.shutdown_background();
    pulsar.resume_bookie().unwrap();
    wait_for_pending_adds(pulsar, topic, 0).await;
    write(&*open(&url).await, Epoch(3), 1..=3).await;
    assert_topic_contents(pulsar, topic, 3).await;
}

/// Waits until `count` entries are in flight to the bookie.
async fn wait_for_pending_adds(pulsar: &Pulsar, topic: &str, count: u64) {
    let is_so = |stats: &Value| stats["pendingAddEntriesCount"] == count;
    wait_for_stats(pulsar, topic, "internalStats", is_so).await;
}

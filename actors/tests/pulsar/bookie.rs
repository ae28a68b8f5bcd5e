//! A bookie that stalls, and one whose disk is full.

#![expect(
    clippy::large_futures,
    reason = "those of the crate that stands for an earlier writer"
)]

use pgcapture_actors::log::{ChangeLog as _, LogHealth};
use pgcapture_engine::checkpoint::Epoch;
use pgcapture_world::{Disk, Pulsar, judge_topic, until};
use pulsar::{ProducerOptions, TokioExecutor, producer::Message};
use rustix::process::Signal;
use serde_json::Value;

use super::{
    broker::{OWNER, open, stored, until_shown},
    faults::write,
};
use crate::log::rows::{append_all, checkpoints, transaction};

/// One test, since the start of a cluster takes longer than all of it.
#[tokio::test]
async fn a_bookie_in_trouble_loses_and_doubles_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Disk::over(folder.path(), "256m").unwrap();
    let Some(pulsar) = Pulsar::setup()
        .ledgers_in(folder.path())
        .start()
        .await
        .unwrap()
    else {
        return;
    };
    pulsar.keep_everything("public/default").await.unwrap();
    waits_for_room(&pulsar, &disk).await;
    finds_what_was_on_its_way(&pulsar, "heir-lives", true).await;
    finds_what_was_on_its_way(&pulsar, "heir-dies", false).await;
}

async fn holds(pulsar: &Pulsar, topic: &str, count: u64) {
    assert_eq!(judge_topic(&pulsar.messages(topic).await.unwrap()), []);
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
    let refused = until("the bookie to refuse", async || {
        number += 1;
        writer.append(transaction(number, 1)).await.unwrap();
        writer
            .flush()
            .await
            .err()
            .ok_or_else(|| "it stores".to_owned())
    });
    refused.await.unwrap();
    assert!(matches!(*log.health().borrow(), LogHealth::Blocked { .. }));
    disk.empty().unwrap();
    write(&log, Epoch(1), 1..=number + 3).await;
    holds(pulsar, "full", number + 3).await;
}

/// The broker has a transaction of an earlier writer that the bookie has not stored when the next one asks for the end.
async fn finds_what_was_on_its_way(pulsar: &Pulsar, topic: &str, heir_lives: bool) {
    let log = open(&pulsar.topic(topic)).await;
    let client = pulsar::Pulsar::builder(pulsar.url(), TokioExecutor);
    let client = client.build().await.unwrap();
    let exclusive = ProducerOptions {
        access_mode: Some(1),
        ..ProducerOptions::default()
    };
    let earlier = client.producer().with_topic(topic).with_options(exclusive);
    let mut earlier = earlier
        .with_name(format!("{OWNER}/1"))
        .build()
        .await
        .unwrap();
    pulsar.signal_bookie(Signal::STOP).unwrap();
    for entry in &transaction(1, 1) {
        let entry = entry.unwrap();
        let message = Message {
            payload: entry.payload.to_vec(),
            partition_key: Some(entry.checkpoint.to_string()),
            ..Message::default()
        };
        drop(earlier.send_non_blocking(message).await.unwrap());
    }
    on_their_way(pulsar, topic, 3).await;
    // A producer that is still connected is fenced, and waited for. A lost one is noticed at the first write.
    let takeover = async {
        let mut writer = log.open_writer(Epoch(2)).await?;
        if log.tail().borrow().last.is_none() {
            writer.append(transaction(1, 1)).await?;
        }
        writer.flush().await
    };
    let mut takeover = Box::pin(takeover);
    tokio::select! {
        ended = &mut takeover => panic!("ended without a bookie: {ended:?}"),
        () = on_their_way(pulsar, topic, 4) => (),
    }
    pulsar.signal_bookie(Signal::CONT).unwrap();
    if heir_lives {
        assert_eq!(takeover.await.unwrap().last, checkpoints([1], 1).pop());
    } else {
        drop(takeover);
        on_their_way(pulsar, topic, 0).await;
    }
    write(&*open(&pulsar.topic(topic)).await, Epoch(3), 1..=3).await;
    holds(pulsar, topic, 3).await;
}

/// Waits until so many entries are on their way to the bookie.
async fn on_their_way(pulsar: &Pulsar, topic: &str, count: u64) {
    let is_so = |stats: &Value| stats["pendingAddEntriesCount"] == count;
    until_shown(pulsar, topic, "internalStats", is_so).await;
}

//! Tests of what another process reads from a topic, and of which entries the broker retains.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use pgcapture_actors::log::{ChangeLog as _, LogError, Start, embedded::Consumers};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    delivery::ledger::Cursor,
    log::batch::Batch,
    lsn::Lsn,
    slot::confirm::Origin,
};
use pgcapture_harness::{TIMEOUT, until, until_within};
use serde_json::Value;

use super::broker::{follow, name, namespace, open, open_for, shared, stored, wait_for_stats};
use crate::log::rows::{
    append_all, assert_removed, checkpoints, commit_lsn, commit_time, read, transaction,
};

#[tokio::test]
async fn another_process_resumes_at_the_end_of_the_topic() {
    let Some(pulsar) = shared().await else { return };
    let url = pulsar.topic(&name());
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=40, 2).await;
    let progress = Batch::progress(Lsn(7_000), commit_time(40));
    writer.append(progress).await.unwrap();
    let tail = writer.flush().await.unwrap();
    drop((writer, log));

    let log = open(&url).await;
    assert_eq!(*log.tail().borrow(), tail);
    let first = Checkpoint::new(commit_lsn(1), 0);
    assert_eq!(log.extent().earliest, Some(first));
    let middle = Checkpoint::new(commit_lsn(20), 1);
    let after: Vec<_> = checkpoints(20..=40, 2)
        .into_iter()
        .filter(|at| *at > middle)
        .collect();
    assert_eq!(read(&*log, Start::Earliest).await, checkpoints(1..=40, 2));
    assert_eq!(read(&*log, Start::After(middle)).await, after);
    assert_eq!(
        read(&*log, Start::AtLsn(commit_lsn(39))).await,
        checkpoints(39..=40, 2)
    );
    assert_eq!(
        read(&*log, Start::AtTime(commit_time(40))).await,
        checkpoints([40], 2)
    );
    let before_the_first = read(&*log, Start::AtLsn(Lsn(50))).await;
    assert_eq!(before_the_first, checkpoints(1..=40, 2));
    let nothing = read(&*log, Start::AtTime(pgcapture_actors::clock::now())).await;
    assert_eq!(nothing, []);

    let mut writer = log.open_writer(Epoch(2)).await.unwrap();
    let rejected = writer.append(transaction(40, 2)).await;
    assert!(
        matches!(rejected, Err(LogError::OutOfOrder { .. })),
        "{rejected:?}"
    );
    let mut writer = log.open_writer(Epoch(2)).await.unwrap();
    append_all(&mut writer, 71..=80, 2).await;
    let whole = checkpoints((1..=40).chain(71..=80), 2);
    assert_eq!(stored(&url).await, whole);
}

#[tokio::test]
async fn a_log_reset_is_visible_to_other_processes() {
    let Some(pulsar) = shared().await else { return };
    let url = pulsar.topic(&name());
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    let followed = follow(&url).await;
    let mut reader = followed.open_reader(Start::Earliest).await.unwrap();
    append_all(&mut writer, [1], 1).await;
    reader.next().await.unwrap();
    let origin = Origin {
        previous: Some(Checkpoint::new(commit_lsn(9), u32::MAX)),
        resume_lsn: commit_lsn(10),
    };
    writer.reset(origin).await.unwrap();
    append_all(&mut writer, 10..=12, 1).await;
    // A reader that follows the topic must not skip from the first transaction to the tenth.
    let reported = reader.next().await;
    assert!(
        matches!(reported, Err(LogError::Removed { .. })),
        "{reported:?}"
    );

    let log = open(&url).await;
    assert_eq!(read(&*log, Start::Earliest).await, checkpoints(10..=12, 1));
    assert_removed(&*log, Start::AtLsn(commit_lsn(3))).await;
}

/// Entries removed from a topic externally must be reported, never skipped silently.
#[tokio::test]
async fn removed_entries_are_reported() {
    let Some(pulsar) = shared().await else { return };
    let name = name();
    let url = pulsar.topic(&name);
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=3, 1).await;
    drop((writer, log));
    // The broker removes only closed ledgers. Unloading the topic closes the current one.
    let topic = format!("/admin/v2/persistent/public/default/{name}");
    let unload = format!("{topic}/unload");
    pulsar.put(&unload, Value::Null).await.unwrap();
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(2)).await.unwrap();
    append_all(&mut writer, 5..=6, 1).await;
    let truncate = format!("{topic}/truncate");
    pulsar.delete(&truncate).await.unwrap();
    let log = open(&url).await;
    assert_eq!(read(&*log, Start::Earliest).await, checkpoints(5..=6, 1));
    for start in [
        Start::AtLsn(commit_lsn(1)),
        Start::After(Checkpoint::new(commit_lsn(2), 0)),
    ] {
        assert_removed(&*log, start).await;
    }
}

/// Consumers whose positions the test sets.
#[derive(Debug, Default)]
pub(crate) struct Readers(Mutex<BTreeMap<String, Checkpoint>>);

impl Readers {
    /// Marks consumer `name` as done with transaction `number`, assuming one row per transaction.
    pub(crate) fn set(&self, name: &str, number: u64) {
        self.set_to(name, Checkpoint::new(commit_lsn(number), 2));
    }

    pub(crate) fn set_to(&self, name: &str, done: Checkpoint) {
        self.0.lock().unwrap().insert(name.to_owned(), done);
    }
}

impl Consumers for Readers {
    fn consumed_through(&self, _: &str) -> Option<Checkpoint> {
        self.0.lock().unwrap().values().min().copied()
    }

    fn cursors(&self, _: &str) -> Option<Vec<(String, Arc<Cursor>)>> {
        let cursor = |(name, low_watermark): (&String, &Checkpoint)| {
            let cursor = Cursor {
                low_watermark: *low_watermark,
                acked_above: Vec::new(),
            };
            (name.clone(), Arc::new(cursor))
        };
        Some(self.0.lock().unwrap().iter().map(cursor).collect())
    }
}

/// A backlog quota blocks the writer until consumers have freed space.
#[tokio::test]
async fn the_writer_waits_while_the_backlog_quota_is_exceeded() {
    let Some(pulsar) = shared().await else { return };
    let space = namespace(pulsar).await;
    let path = format!("/admin/v2/namespaces/{space}");
    let quota = serde_json::json!({"limitSize": 20_000, "policy": "producer_exception"});
    let set = format!("{path}/backlogQuota");
    pulsar.post(&set, quota).await.unwrap();
    let readers = Arc::new(Readers::default());
    readers.set("mail", 0);
    let url = format!("{}/{space}/shop", pulsar.url());
    let log = open_for(&url, Arc::<Readers>::clone(&readers)).await;
    let last = || log.tail().borrow().last.map_or(0, |last| last.lsn.0 / 100);
    let rejected = loop {
        let mut writer = match log.open_writer(Epoch(1)).await {
            Ok(writer) => writer,
            Err(rejected) => break rejected,
        };
        let mut next = last() + 1;
        while writer.append(transaction(next, 9)).await.is_ok() && writer.flush().await.is_ok() {
            next += 1;
        }
    };
    assert_eq!(rejected.error_code().unwrap().code, "PGC-P05", "{rejected}");
    readers.set("mail", last());
    let opened = until("room", async || {
        let opened = log.open_writer(Epoch(1)).await;
        opened.map_err(|error| error.to_string())
    });
    let mut writer = opened.await.unwrap();
    append_all(&mut writer, [last() + 1], 9).await;
    let whole = checkpoints(1..=last(), 9);
    assert_eq!(read(&*log, Start::Earliest).await, whole);
}

#[tokio::test]
async fn the_broker_shows_the_position_of_each_consumer() {
    let Some(pulsar) = shared().await else { return };
    let name = name();
    let readers = Arc::new(Readers::default());
    readers.set("mail", 1);
    readers.set("search", 3);
    let log = open_for(&pulsar.topic(&name), Arc::<Readers>::clone(&readers)).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    for number in 1..=3 {
        append_all(&mut writer, [number], 1).await;
    }
    let backlogs = async |wanted: &[(&str, u64)]| {
        let is_so = |stats: &Value| {
            let subscriptions = &stats["subscriptions"];
            let is_all = subscriptions.as_object().map(|all| all.len()) == Some(wanted.len());
            is_all
                && wanted
                    .iter()
                    .all(|(name, count)| subscriptions[*name]["msgBacklog"] == *count)
        };
        wait_for_stats(pulsar, &name, "stats", is_so).await;
    };
    // The backlog is counted in topic entries. Here each transaction is one entry.
    backlogs(&[("mail", 2), ("pgcapture:log", 2), ("search", 0)]).await;
    readers.set("mail", 3);
    backlogs(&[("mail", 0), ("pgcapture:log", 0), ("search", 0)]).await;
    readers.0.lock().unwrap().remove("search");
    backlogs(&[("mail", 0), ("pgcapture:log", 0)]).await;
}

/// Set `PGCAPTURE_SUBSCRIPTIONS=10000` for the full-size test, which takes the broker minutes.
#[tokio::test]
async fn many_idle_consumers_each_have_a_subscription_and_no_connection() {
    let Some(pulsar) = shared().await else { return };
    let count = std::env::var("PGCAPTURE_SUBSCRIPTIONS").map_or(100, |it| it.parse().unwrap());
    let (name, readers) = (name(), Arc::new(Readers::default()));
    (0..count).for_each(|number| readers.set(&format!("c{number}"), 0));
    let log = open_for(&pulsar.topic(&name), readers).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    let topic = format!("/admin/v2/persistent/public/default/{name}");
    // Subscriptions are created in name order.
    let last = format!("{topic}/subscription/pgcapture:log/properties");
    let is_made = async || pulsar.get(&last).await.map_err(|error| error.to_string());
    until_within("the last subscription", 10 * TIMEOUT, is_made)
        .await
        .unwrap();
    append_all(&mut writer, 1..=3, 1).await;
    let stats = pulsar.get(&format!("{topic}/stats")).await.unwrap();
    let all = stats["subscriptions"].as_object().unwrap().iter();
    let idle = all.filter(|(name, it)| {
        name.starts_with('c') && it["msgBacklog"] != 0 && it["consumers"][0].is_null()
    });
    assert_eq!(idle.count(), count);
    assert_eq!(read(&*log, Start::Earliest).await, checkpoints(1..=3, 1));
}

//! Restarts, competing writers and crashes.

use pgcapture_engine::checkpoint::Epoch;
use pgcapture_harness::{targets::kafka::Kafka, until};

use super::fixture::{
    assert_error, assert_ids, committed, connector, inserts, open, target, try_open,
};
use crate::{
    kafka::{client::TIMEOUT, config::Config, worker},
    testing::{at, orders},
};

/// With this topic limit each record needs its own request, so a large batch takes about a minute.
const SLOW: (&str, &str) = ("max.message.bytes", "500");
const SLOW_ROWS: i64 = 20_000;

async fn await_uncommitted(kafka: &Kafka, topic: &str, count: usize) {
    let appeared = until("uncommitted records", async || {
        let found = kafka.read_uncommitted(topic).await.unwrap().len();
        (found >= count).then_some(()).ok_or(found.to_string())
    });
    appeared.await.unwrap();
}

pub(super) async fn a_reopened_sink_continues_and_fences_its_predecessor(kafka: &Kafka) {
    let old = target(kafka, "reopen", &[]);
    let mut first = open(&old).await;
    assert_eq!(first.position, None);
    first.sink.write(&inserts(1..=3)).await.unwrap();

    let mut new = old.clone();
    new.writer.epoch = Epoch(2);
    let mut second = open(&new).await;
    assert_eq!(second.position, Some(at(3, 1)));
    assert_error(first.sink.write(&inserts(4..=9)).await, "PGC-K11", "");
    second.sink.write(&inserts(4..=5)).await.unwrap();

    // Neither the old instance nor a check fences the new one.
    assert_error(try_open(&old).await, "PGC-K11", "epoch 2");
    assert_eq!(connector(&old).check(&[orders()]).await, Ok(Vec::new()));
    second.sink.write(&inserts(6..=6)).await.unwrap();

    drop(second);
    drop(open(&new).await);
    assert_eq!(open(&new).await.position, Some(at(6, 1)));
    assert_ids(kafka, "reopen", 1..=6).await;
}

pub(super) async fn a_second_sink_needs_a_takeover(kafka: &Kafka) {
    let ours = target(kafka, "second", &[]);
    let mut theirs = ours.clone();
    theirs.writer.id = "other".to_owned();
    let mut running = open(&ours).await;
    committed(kafka, "second-pgcapture-position", 1).await;
    assert_error(connector(&theirs).check(&[]).await, "PGC-K10", "events");
    assert_error(try_open(&theirs).await, "PGC-K10", "events");
    running.sink.write(&inserts(1..=2)).await.unwrap();

    theirs.writer.takes_over = true;
    let mut successor = open(&theirs).await;
    assert_eq!(successor.position, None);
    assert_error(running.sink.write(&inserts(3..=4)).await, "PGC-K11", "");
    successor.sink.write(&inserts(7..=7)).await.unwrap();
    assert_error(try_open(&ours).await, "PGC-K10", "other");
    successor.sink.write(&inserts(8..=8)).await.unwrap();
    assert_ids(kafka, "second", [1, 2, 7, 8]).await;
}

pub(super) async fn a_dropped_write_commits_nothing(kafka: &Kafka) {
    let (target, topic) = (target(kafka, "dropped", &[]), "dropped.public.orders");
    kafka.create_topic(topic, 1, &[SLOW]).await.unwrap();
    let (mut opened, batch) = (open(&target).await, inserts(1..=SLOW_ROWS));
    tokio::select! {
        result = opened.sink.write(&batch) => panic!("the write ended: {result:?}"),
        () = await_uncommitted(kafka, topic, 1) => {}
    }
    drop(opened);
    let mut opened = open(&target).await;
    assert_eq!(opened.position, None);
    opened.sink.write(&inserts(1..=2)).await.unwrap();
    assert_ids(kafka, "dropped", 1..=2).await;
}

pub(super) async fn a_killed_broker_loses_and_repeats_nothing(kafka: &mut Kafka) {
    let (target, topic) = (target(kafka, "killed", &[]), "killed.public.orders");
    kafka.create_topic(topic, 1, &[SLOW]).await.unwrap();
    let (mut opened, batch) = (open(&target).await, inserts(3..=SLOW_ROWS));
    opened.sink.write(&inserts(1..=2)).await.unwrap();
    let (result, ()) = tokio::join!(opened.sink.write(&batch), async {
        await_uncommitted(kafka, topic, 3).await;
        kafka.kill().await.unwrap();
    });
    assert_error(result, "PGC-K05", "");
    assert_error(try_open(&target).await, "PGC-K05", "Connection refused");

    kafka.restart().await.unwrap();
    let raised = kafka.configure_topic(topic, SLOW.0, "1000000");
    raised.await.unwrap();
    let mut opened = open(&target).await;
    assert_eq!(opened.position, Some(at(2, 1)));
    opened.sink.write(&batch).await.unwrap();
    assert_ids(kafka, "killed", 1..=SLOW_ROWS).await;
}

pub(super) async fn a_commit_does_not_wait_for_the_linger(kafka: &Kafka) {
    let mut config = Config::parse(target(kafka, "linger", &[])).unwrap();
    // A write that waited this long would time out.
    config.linger_ms = u32::try_from(TIMEOUT.as_millis() * 3 / 2).unwrap();
    let repairs = std::sync::Arc::new(crate::testing::RecordedRepairs::default());
    let mut opened = worker::open(config.into(), repairs).await.unwrap();
    opened.sink.write(&inserts(1..=3)).await.unwrap();
    assert_eq!(committed(kafka, "linger.public.orders", 3).await.len(), 3);
}

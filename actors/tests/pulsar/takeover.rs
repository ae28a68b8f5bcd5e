//! Tests of consumers that migrate from the Go implementation's gateway and back.

#![expect(
    clippy::large_futures,
    reason = "those of the crate that acts as a third-party client"
)]

use std::{collections::BTreeSet, sync::Arc};

use futures_util::TryStreamExt as _;
use pgcapture_actors::log::{
    Start,
    pulsar::{PulsarError, PulsarLog, PulsarLogOptions, inherited_cursor, remove_subscription},
};
use pgcapture_engine::{checkpoint::Checkpoint, delivery::ledger::Cursor};
use pgcapture_harness::{Pulsar, until};
use pulsar::{
    Consumer, ConsumerOptions, ProducerOptions, SubType, TokioExecutor, consumer::InitialPosition,
};
use serde_json::Value;

use super::{
    broker::{name, options, shared, wait_for_stats},
    broker_retention::Readers,
    foreign::write_in_go_format,
};
use crate::log::rows::{commit_lsn, read};

/// Number of messages in a transaction with two rows.
const MESSAGES: u32 = 4;

/// Connects to a subscription as the Go gateway does.
async fn gateway(pulsar: &Pulsar, topic: &str, name: &str) -> Consumer<Vec<u8>, TokioExecutor> {
    let client = pulsar::Pulsar::builder(pulsar.url(), TokioExecutor);
    let client = client.build().await.unwrap();
    let options = ConsumerOptions::default().with_initial_position(InitialPosition::Earliest);
    let consumer = client.consumer().with_topic(topic).with_options(options);
    let consumer = consumer.with_subscription(name);
    let consumer = consumer.with_subscription_type(SubType::Shared);
    consumer.build().await.unwrap()
}

/// Reads `count` transactions, each one topic entry, and acknowledges those in `done`.
async fn deliver(consumer: &mut Consumer<Vec<u8>, TokioExecutor>, count: u64, done: &[u64]) {
    loop {
        let message = consumer.try_next().await.unwrap().unwrap();
        let at: Checkpoint = message.key().unwrap().parse().unwrap();
        let number = at.lsn.0 / 100;
        // Acknowledge the whole entry after its last message.
        let is_last = at.seq + 1 == MESSAGES;
        if is_last && done.contains(&number) {
            consumer.ack(&message).await.unwrap();
        }
        if is_last && number == count {
            return;
        }
    }
}

/// Waits until the subscription's backlog is `entries`, which shows that the broker has processed
/// the acknowledgements.
pub(crate) async fn wait_for_backlog(
    pulsar: &Pulsar,
    topic: &str,
    subscription: &str,
    entries: usize,
) {
    let is_so = |it: &Value| it["subscriptions"][subscription]["msgBacklog"] == entries;
    wait_for_stats(pulsar, topic, "stats", is_so).await;
}

/// Creates a topic in the Go implementation's format, with one transaction per entry.
async fn written(pulsar: &Pulsar, count: u64) -> String {
    let name = name();
    let options = ProducerOptions {
        batch_size: Some(MESSAGES),
        ..ProducerOptions::default()
    };
    write_in_go_format(pulsar, &name, 1..=count, options).await;
    name
}

/// Returns the numbers of the transactions that `cursor` has not acknowledged.
async fn unacked_transactions(log: &PulsarLog, cursor: &Cursor) -> BTreeSet<u64> {
    let entries = read(log, Start::After(cursor.low_watermark)).await;
    let is_done = |at: &Checkpoint| {
        let mut runs = cursor.acked_above.iter();
        runs.any(|(first, last)| first <= at && at <= last)
    };
    let open = entries.into_iter().filter(|at| !is_done(at));
    open.map(|at| at.lsn.0 / 100).collect()
}

#[tokio::test]
async fn a_consumer_resumes_where_another_gateway_stopped() {
    let Some(pulsar) = shared().await else { return };
    let topic = written(pulsar, 12).await;
    let options = options(&pulsar.topic(&topic));
    let log = PulsarLog::open(options.clone()).await.unwrap();
    assert_eq!(inherited_cursor(&options, "mail").await.unwrap(), None);

    for (name, done, open) in [
        ("some", vec![1, 2, 3, 6, 7, 9], vec![4, 5, 8, 10, 11, 12]),
        ("but-one", vec![1, 2, 4, 5, 6, 7, 8, 9, 10, 11, 12], vec![3]),
        ("none", vec![], (1..=12).collect()),
        ("all", (1..=12).collect(), vec![]),
    ] {
        let mut other = gateway(pulsar, &topic, name).await;
        deliver(&mut other, 12, &done).await;
        // The takeover is rejected while the other gateway's consumers are connected.
        let rejected = inherited_cursor(&options, name).await;
        assert!(
            matches!(rejected, Err(PulsarError::SubscriptionBusy { .. })),
            "{rejected:?}"
        );
        wait_for_backlog(pulsar, &topic, name, open.len()).await;
        drop(other);
        let cursor = until("the other gateway to leave", async || {
            let taken = inherited_cursor(&options, name).await;
            taken.map_err(|error| error.to_string())
        });
        let cursor = cursor.await.unwrap().unwrap();
        assert_eq!(
            unacked_transactions(&log, &cursor).await,
            open.into_iter().collect(),
            "{name}: {cursor:?}"
        );
    }

    remove_subscription(&options, "some").await.unwrap();
    assert_eq!(inherited_cursor(&options, "some").await.unwrap(), None);
}

/// A Java consumer with batch-index acknowledgements leaves a batch partly acknowledged.
#[tokio::test]
async fn acknowledged_messages_of_a_batch_are_not_repeated() {
    let Some(pulsar) = shared().await else { return };
    let topic = written(pulsar, 3).await;
    let path = format!("/admin/v2/persistent/public/default/{topic}");
    let last = pulsar.get(&format!("{path}/lastMessageId")).await.unwrap();
    let subscription = format!("{path}/subscription/mail");
    pulsar.put(&subscription, Value::Null).await.unwrap();
    let position = serde_json::json!({"ledgerId": last["ledgerId"], "entryId": 1, "batchIndex": 2});
    let reset = format!("{subscription}/resetcursor");
    pulsar.post(&reset, position).await.unwrap();
    let cursor = inherited_cursor(&options(&pulsar.topic(&topic)), "mail").await;
    let low_watermark = Checkpoint::new(commit_lsn(2), 1);
    assert_eq!(cursor.unwrap().unwrap().low_watermark, low_watermark);
}

#[tokio::test]
async fn two_gateways_serve_a_subscription_in_turn() {
    let Some(pulsar) = shared().await else { return };
    let topic = written(pulsar, 3).await;
    let gateway = async || {
        let readers = Arc::new(Readers::default());
        readers.set("mail", 0);
        let options = PulsarLogOptions {
            is_followed: true,
            consumers: Arc::<Readers>::clone(&readers),
            ..options(&pulsar.topic(&topic))
        };
        (PulsarLog::open(options).await.unwrap(), readers)
    };
    let ((first, readers), (second, _)) = (gateway().await, gateway().await);
    let lease = first.lease("mail").await.unwrap();
    assert_eq!(lease.handed_over, None);
    let rejected = second.lease("mail").await;
    assert!(
        matches!(rejected, Err(PulsarError::SubscriptionBusy { .. })),
        "{rejected:?}"
    );

    read(&*first, Start::Earliest).await;
    // One past the Commit of the second transaction.
    readers.set_to("mail", Checkpoint::new(commit_lsn(2), MESSAGES));
    drop(lease);
    let lease = until("the first gateway to release it", async || {
        second.lease("mail").await.map_err(|it| it.to_string())
    });
    let cursor = lease.await.unwrap().handed_over.unwrap();
    assert_eq!(unacked_transactions(&second, &cursor).await, [3].into());
}

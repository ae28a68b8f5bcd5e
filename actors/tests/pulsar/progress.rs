//! Tests of the state topic, which makes progress durable without a message in the data topic.
//! Progress must survive the broker's policies.

use std::sync::Arc;

use pgcapture_actors::log::{
    ChangeLog as _, LogWriter, Start, Tail,
    pulsar::{PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::{checkpoint::Epoch, log::batch::Batch, lsn::Lsn};
use pgcapture_harness::{Pulsar, until};
use pgcapture_proto::pgcapture::message::Type;
use serde_json::{Value, json};

use super::{
    broker::{
        follow, name, namespace, open, open_for, options, shared, wait_for_stats, warnings_of,
    },
    broker_retention::Readers,
    faults::write,
};
use crate::log::rows::{append_all, checkpoints, commit_time, read};

async fn advance(writer: &mut Box<dyn LogWriter>, lsn: u64) -> Tail {
    let progress = Batch::progress(Lsn(lsn), commit_time(2));
    writer.append(progress).await.unwrap();
    writer.flush().await.unwrap()
}

async fn keepalives(pulsar: &Pulsar, topic: &str) -> usize {
    let messages = pulsar.messages(topic).await.unwrap().into_iter();
    messages
        .filter(|it| matches!(it.content, Type::KeepAlive(_)))
        .count()
}

#[tokio::test]
async fn progress_reaches_other_processes_without_a_message_in_the_data_topic() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let url = pulsar.topic(&topic);
    let followed = follow(&url).await;
    for (epoch, number) in [(1, 1), (2, 2)] {
        let log = open(&url).await;
        let mut writer = log.open_writer(Epoch(epoch)).await.unwrap();
        append_all(&mut writer, [number], 1).await;
        let tail = advance(&mut writer, number * 100 + 50).await;
        assert_eq!(*open(&url).await.tail().borrow(), tail);
    }
    let mut tail = followed.tail();
    let is_there = |tail: &Tail| tail.resume_lsn == Lsn(250);
    let last = tail.wait_for(is_there).await.unwrap().last;
    assert_eq!(last, checkpoints([2], 1).pop());
    assert_eq!(pulsar.messages(&topic).await.unwrap().len(), 6);
}

#[tokio::test]
async fn progress_stays_in_the_data_topic_while_old_nodes_may_take_over() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let url = pulsar.topic(&topic);
    let beside_old_nodes = PulsarLogOptions {
        state_topic: Arc::new(false),
        ..options(&url)
    };
    let log = PulsarLog::open(beside_old_nodes).await.unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=2, 1).await;
    let tail = advance(&mut writer, 250).await;
    assert_eq!(keepalives(pulsar, &topic).await, 2, "a claim and a record");

    let log = open(&url).await;
    assert_eq!(*log.tail().borrow(), tail);
    let mut writer = log.open_writer(Epoch(2)).await.unwrap();
    advance(&mut writer, 290).await;
    append_all(&mut writer, [3], 1).await;
    assert_eq!(keepalives(pulsar, &topic).await, 2);
    assert_eq!(read(&*log, Start::Earliest).await, checkpoints(1..=3, 1));
}

#[tokio::test]
async fn a_state_topic_that_cannot_be_created_is_reported_and_loses_nothing() {
    let Some(pulsar) = shared().await else { return };
    let space = namespace(pulsar).await;
    let closed = json!({"allowAutoTopicCreation": false});
    let path = format!("/admin/v2/namespaces/{space}/autoTopicCreation");
    pulsar.post(&path, closed).await.unwrap();
    let topic = format!("/admin/v2/persistent/{space}/shop");
    pulsar.put(&topic, Value::Null).await.unwrap();
    let url = format!("{}/{space}/shop", pulsar.url());
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=2, 1).await;
    let tail = advance(&mut writer, 250).await;
    assert_eq!(warnings_of(&log), ["PGC-P12"]);
    assert_eq!(*open(&url).await.tail().borrow(), tail);

    let state = format!("{topic}-pgcapture-state");
    pulsar.put(&state, Value::Null).await.unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    assert_eq!(writer.flush().await.unwrap(), tail);
    assert_eq!(warnings_of(&log), [""; 0]);
}

/// The broker computes backlog age from closed ledgers, so the test unloads the topics.
#[tokio::test]
async fn a_backlog_quota_by_age_does_not_stop_an_idle_writer_or_its_successor() {
    let Some(pulsar) = shared().await else { return };
    let space = namespace(pulsar).await;
    let url = format!("{}/{space}/shop", pulsar.url());
    let readers = Arc::new(Readers::default());
    readers.set("mail", 2);
    let log = open_for(&url, Arc::<Readers>::clone(&readers)).await;
    write(&log, Epoch(1), 1..=2).await;
    drop(log);
    let quota = json!({"limitSize": -1, "limitTime": 1, "policy": "producer_request_hold"});
    let path = format!("/admin/v2/namespaces/{space}/backlogQuota?backlogQuotaType=message_age");
    pulsar.post(&path, quota).await.unwrap();
    for topic in ["shop", "shop-pgcapture-state"] {
        let path = format!("/admin/v2/persistent/{space}/{topic}");
        let unload = format!("{path}/unload");
        pulsar.put(&unload, Value::Null).await.unwrap();
    }
    let stats = format!("/admin/v2/persistent/{space}/shop-pgcapture-state/stats");
    until("the quota to be exceeded", async || {
        let stats = pulsar.get(&stats).await.map_err(|it| it.to_string())?;
        let age = stats["oldestBacklogMessageAgeSeconds"].as_i64();
        (age > Some(1)).then_some(()).ok_or(stats.to_string())
    })
    .await
    .unwrap();
    let log = open_for(&url, readers).await;
    assert_eq!(log.tail().borrow().last, checkpoints([2], 1).pop());
    write(&log, Epoch(2), 1..=3).await;
    assert_eq!(log.tail().borrow().last, checkpoints([3], 1).pop());
}

#[tokio::test]
async fn closing_moves_the_subscriptions_and_removes_our_own() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let readers = Arc::new(Readers::default());
    readers.set("mail", 0);
    let log = open_for(&pulsar.topic(&topic), Arc::<Readers>::clone(&readers)).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    append_all(&mut writer, 1..=3, 1).await;
    let is_held = |stats: &Value| stats["subscriptions"].get("pgcapture:log").is_some();
    wait_for_stats(pulsar, &topic, "stats", is_held).await;
    readers.set("mail", 3);
    log.close().await;
    let stats = format!("/admin/v2/persistent/public/default/{topic}/stats");
    let stats = pulsar.get(&stats).await.unwrap();
    assert_eq!(stats["subscriptions"]["mail"]["msgBacklog"], 0, "{stats}");
    assert!(!is_held(&stats), "{stats}");
}

#[tokio::test]
async fn a_subscription_that_cannot_be_created_is_reported_until_it_can() {
    let Some(pulsar) = shared().await else { return };
    let space = namespace(pulsar).await;
    let readers = Arc::new(Readers::default());
    let url = format!("{}/{space}/shop", pulsar.url());
    let log = open_for(&url, Arc::<Readers>::clone(&readers)).await;
    let policy = format!("/admin/v2/namespaces/{space}/autoSubscriptionCreation");
    let closed = json!({"allowAutoSubscriptionCreation": false});
    pulsar.post(&policy, closed).await.unwrap();
    readers.set("mail", 0);
    let has = async |wanted: &[&str]| {
        let is_so = async || {
            let found = warnings_of(&log);
            (found == wanted).then_some(()).ok_or(format!("{found:?}"))
        };
        until("the warnings", is_so).await.unwrap();
    };
    has(&["PGC-P11"]).await;
    pulsar.delete(&policy).await.unwrap();
    has(&[]).await;
}

//! Shortcuts that the scenarios share.

use std::{ops::RangeInclusive, sync::Arc};

use pgcapture_engine::sink::{
    error::SinkError,
    event::{Batch, Event, Operation},
    settings::Format,
};
use pgcapture_harness::{
    targets::kafka::{Kafka, PASSWORD, Record},
    until,
};
use serde_json::Value;

use crate::{
    kafka::KIND,
    sink::{Connector, Opened, Target, WriteError},
    testing::{self, RecordedRepairs, batch, int8, orders, row, text},
};

pub(super) fn target(kafka: &Kafka, prefix: &str, options: &[(&str, &str)]) -> Target {
    testing::target(&kafka.url(prefix), Format::Json, options)
}

pub(super) fn with_secret(mut target: Target, name: &str, content: &str) -> Target {
    target.secrets.0.insert(name.to_owned(), content.to_owned());
    target
}

pub(super) fn sasl_target(kafka: &Kafka, user: &str, prefix: &str, mechanism: &str) -> Target {
    let url = kafka.sasl_url(user, prefix);
    let target = testing::target(&url, Format::Json, &[("sasl", mechanism)]);
    let target = with_secret(target, "password", PASSWORD);
    with_secret(target, "tls_ca", &kafka.broker.certificate)
}

pub(super) fn connector(target: &Target) -> Box<dyn Connector> {
    (KIND.configure)(target.clone()).unwrap()
}

pub(super) async fn try_open(target: &Target) -> Result<Opened, SinkError> {
    let repairs = Arc::new(RecordedRepairs::default());
    connector(target).open(repairs).await
}

pub(super) async fn open(target: &Target) -> Opened {
    let opened = try_open(target).await;
    opened.unwrap_or_else(|error| panic!("{}: {error:?}", target.url))
}

/// An insert into `orders` whose LSN is its key.
pub(super) fn insert(id: i64, note: &str) -> Event {
    let cells = vec![int8(id), text(note)];
    row(id.cast_unsigned(), &orders(), Operation::Insert, cells)
}

pub(super) fn inserts(ids: RangeInclusive<i64>) -> Arc<Batch> {
    batch(ids.map(|id| insert(id, "note")))
}

/// Waits for at least `count` committed records, and returns all.
pub(super) async fn committed(kafka: &Kafka, topic: &str, count: usize) -> Vec<Record> {
    let records = until(topic, async || {
        let records = kafka.read(topic).await.unwrap();
        match records.len() >= count {
            true => Ok(records),
            false => Err(format!("{} records", records.len())),
        }
    });
    records.await.unwrap()
}

pub(super) fn id(record: &Record) -> Option<i64> {
    let key: Value = serde_json::from_str(record.key.as_ref()?).unwrap();
    key["id"].as_i64()
}

pub(super) fn operation(record: &Record) -> String {
    let Some(value) = &record.value else {
        return "tombstone".to_owned();
    };
    let value: Value = serde_json::from_str(value).unwrap();
    value["op"].as_str().unwrap().to_owned()
}

/// Asserts that the committed records of `orders` have exactly these keys, in this order.
pub(super) async fn assert_ids(kafka: &Kafka, prefix: &str, ids: impl IntoIterator<Item = i64>) {
    let expected: Vec<_> = ids.into_iter().map(Some).collect();
    let records = committed(kafka, &format!("{prefix}.public.orders"), expected.len()).await;
    let found: Vec<_> = records.iter().map(id).collect();
    assert_eq!(found, expected, "{prefix}");
}

#[track_caller]
pub(super) fn assert_error<T>(result: Result<T, impl Into<WriteError>>, code: &str, words: &str) {
    match result.map(drop).map_err(Into::into) {
        Err(WriteError::Failed(error)) => {
            assert_eq!(error.code.code, code, "{error}");
            assert!(error.message.contains(words), "{error}");
            assert!(!error.message.contains(PASSWORD), "{error}");
        }
        other => panic!("expected {code}, got {other:?}"),
    }
}

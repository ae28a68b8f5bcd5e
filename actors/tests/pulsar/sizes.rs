//! Tests with batches and rows that exceed the broker's maximum message size.

use pgcapture_actors::log::{ChangeLog as _, Start};
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::batch::{Batch, BatchBuilder, EntryKind},
    lsn::Lsn,
};
use pgcapture_harness::until;
use pgcapture_proto::pgcapture::{Change, Field, Message, field, message::Type};
use prost::Message as _;
use rand::Rng as _;

use super::broker::{name, open, shared, stored};
use crate::log::rows::{commit_lsn, commit_time, transaction};

/// Builds an unfinished transaction with one incompressible row for each of `lengths`.
fn rows(number: u64, lengths: &[usize]) -> Batch {
    let mut builder = BatchBuilder::default();
    let lsn = commit_lsn(number);
    for (seq, length) in (1..).zip(lengths) {
        let mut value = vec![0; *length];
        rand::rng().fill_bytes(&mut value);
        let change = Change {
            table: "blobs".to_owned(),
            new: vec![Field {
                name: "data".to_owned(),
                value: Some(field::Value::Binary(value.into())),
                ..Field::default()
            }],
            ..Change::default()
        };
        let message = Message {
            r#type: Some(Type::Change(change)),
        };
        let checkpoint = Checkpoint::new(lsn, seq);
        builder.push(checkpoint, EntryKind::Change, &message.encode_to_vec());
    }
    builder.finish(lsn, commit_time(number))
}

#[tokio::test]
async fn oversized_batches_and_rows_are_stored_intact() {
    let Some(pulsar) = shared().await else { return };
    let url = pulsar.topic(&name());
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    // The broker's limit is 5 MiB. Exceed it with many rows together and with a single row.
    let wanted = [
        rows(1, &[1 << 20; 12]),
        rows(2, &[12 << 20]),
        rows(3, &[100, 6 << 20, 100]),
        transaction(4, 1),
    ];
    for batch in &wanted {
        writer.append(batch.clone()).await.unwrap();
    }
    let tail = writer.flush().await.unwrap();
    assert_eq!(tail.resume_lsn, Lsn(commit_lsn(4).0 + 8));
    let wanted: Vec<u8> = wanted
        .iter()
        .flat_map(|batch| batch.entries.to_vec())
        .collect();
    let log = open(&url).await;
    let mut reader = log.open_reader(Start::Earliest).await.unwrap();
    let mut got = Vec::new();
    while let Some(batch) = reader.try_next().await.unwrap() {
        got.extend_from_slice(&batch.entries);
    }
    assert!(got == wanted, "{} bytes of {}", got.len(), wanted.len());
}

/// If a writer dies between two chunks of a row, the partial row must be ignored.
#[tokio::test]
async fn a_topic_may_end_with_a_chunk_of_a_row() {
    let Some(pulsar) = shared().await else { return };
    let url = pulsar.topic(&name());
    let log = open(&url).await;
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    writer.append(transaction(1, 1)).await.unwrap();
    writer.flush().await.unwrap();
    writer.append(rows(2, &[12 << 20])).await.unwrap();
    writer.flush().await.unwrap();
    let log = open(&url).await;
    let tail = *log.tail().borrow();
    assert_eq!(tail.last, Some(Checkpoint::new(commit_lsn(2), 1)));
    assert_eq!(
        tail.resume_lsn,
        commit_lsn(2),
        "the transaction is sent again"
    );
}

/// The broker does not announce a per-topic limit. It rejects the oversized entry but would store
/// the following ones.
#[tokio::test]
async fn an_entry_above_the_topic_size_limit_leaves_no_missing_range() {
    let Some(pulsar) = shared().await else { return };
    let topic = name();
    let url = pulsar.topic(&topic);
    let log = open(&url).await;
    let limit = format!("/admin/v2/persistent/public/default/{topic}/maxMessageSize");
    pulsar.post(&limit, 20_000).await.unwrap();
    until("the limit to apply", async || {
        let found = pulsar.get(&limit).await.map_err(|it| it.to_string())?;
        (found == 20_000).then_some(()).ok_or(found.to_string())
    })
    .await
    .unwrap();
    let mut writer = log.open_writer(Epoch(1)).await.unwrap();
    let mut wanted = vec![rows(1, &[300_000]), rows(2, &[9_000; 40])];
    wanted.extend((3..40).map(|number| transaction(number, 2)));
    for batch in &wanted {
        writer.append(batch.clone()).await.unwrap();
    }
    writer.flush().await.unwrap();
    let wanted = wanted.iter().flatten().map(|it| it.unwrap().checkpoint);
    assert_eq!(stored(&url).await, Vec::from_iter(wanted));
}

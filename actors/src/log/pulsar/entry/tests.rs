//! Tests for encoding and decoding Pulsar entries, both ours and those of the Go implementation.

use pgcapture_proto::pgcapture::{Change, Message, message};
use proptest::prelude::*;

use super::*;

/// Builds a transaction with one row for each pair of table and operation.
fn transaction(lsn: u64, rows: &[(&str, i32)]) -> Batch {
    let mut builder = BatchBuilder::default();
    let mut seq = 0;
    let mut push = |kind, inner| {
        let message = Message {
            r#type: Some(inner),
        };
        let checkpoint = Checkpoint::new(Lsn(lsn), seq);
        builder.push(checkpoint, kind, &message.encode_to_vec());
        seq += 1;
    };
    let begin = Begin {
        final_lsn: lsn,
        commit_time: 77,
        ..Begin::default()
    };
    push(EntryKind::Begin, message::Type::Begin(begin));
    for (table, op) in rows {
        let change = Change {
            op: *op,
            schema: "public".to_owned(),
            table: (*table).to_owned(),
            ..Change::default()
        };
        push(EntryKind::Change, message::Type::Change(change));
    }
    let commit = Commit {
        commit_lsn: lsn,
        end_lsn: lsn + 8,
        commit_time: 77,
    };
    push(EntryKind::Commit, message::Type::Commit(commit));
    builder.finish(Lsn(lsn + 8), PgTime(77))
}

fn label() -> Label {
    Label {
        epoch: Epoch(3),
        after: Some(Checkpoint::new(Lsn(90), 4)),
        resume_lsn: Lsn(500),
        commit_time: PgTime(77),
        offset: 1_234,
        last_removed: Some((Checkpoint::new(Lsn(7), 0), PgTime(5))),
    }
}

fn decode(metadata: &MessageMetadata, payload: Vec<u8>, passed: Option<Checkpoint>) -> Stored {
    let mut decoder = Decoder::new().unwrap();
    decoder.decode(metadata, payload.into(), passed).unwrap()
}

#[test]
fn an_entry_round_trips() {
    let batch = transaction(100, &[("a", 0), ("a", 0), ("a", 2), ("b", 1)]);
    let (metadata, payload) = Encoder::new().unwrap().batch(&batch, &label()).unwrap();
    assert_eq!(metadata.partition_key.as_deref(), Some("0/64|0"));
    let stored = decode(&metadata, payload, None);
    assert_eq!(stored.label, Some(label()));
    assert_eq!(stored.batch.entries, batch.entries);
    assert_eq!(
        stored.batch.resume_lsn,
        Lsn(500),
        "the resume LSN must come from the label"
    );
}

/// The Go implementation writes the same messages, but no label.
#[test]
fn an_entry_from_another_producer_is_decoded_without_a_label() {
    let batch = transaction(100, &[("a", 0)]);
    let (metadata, payload) = Encoder::new().unwrap().batch(&batch, &label()).unwrap();
    let metadata = MessageMetadata {
        properties: Vec::new(),
        ..metadata
    };
    let stored = decode(&metadata, payload.clone(), None);
    assert_eq!((stored.label, &stored.batch), (None, &batch));
    let rest = decode(&metadata, payload, Some(Checkpoint::new(Lsn(100), 1)));
    assert_eq!(
        rest.batch.span,
        Some((Checkpoint::new(Lsn(100), 2), Checkpoint::new(Lsn(100), 2)))
    );
}

#[test]
fn messages_name_table_and_operation() {
    let batch = transaction(100, &[("a", 0), ("b", 2)]);
    let mut encoder = Encoder::new().unwrap();
    let (_, payload) = encoder.batch(&batch, &label()).unwrap();
    let size = encoder.plain.len();
    let mut plain: Bytes = Decompressor::new()
        .unwrap()
        .decompress(&payload, size)
        .unwrap()
        .into();
    let mut named = Vec::new();
    while !plain.is_empty() {
        let metadata = take_part(&mut plain).unwrap();
        let (_, size) = single_metadata(&metadata).unwrap();
        let metadata: pulsar::proto::SingleMessageMetadata =
            pulsar_prost::Message::decode(metadata).unwrap();
        let values = metadata
            .properties
            .iter()
            .map(|it| format!("{}={}", it.key, it.value));
        named.push(values.collect::<Vec<_>>().join(" "));
        drop(plain.split_to(size));
    }
    let wanted = [
        "",
        "table=public.a operation=INSERT",
        "table=public.b operation=DELETE",
        "",
    ];
    assert_eq!(named, wanted);
}

#[test]
fn a_message_that_is_not_a_change_log_entry_is_an_error() {
    let mut decoder = Decoder::new().unwrap();
    let key = |key: &str| MessageMetadata {
        partition_key: Some(key.to_owned()),
        ..MessageMetadata::default()
    };
    for (metadata, payload) in [
        (MessageMetadata::default(), &b"hello"[..]),
        (key("0/64|1"), b"hello"),
        (key("0/64|1"), b""),
        (key("customer-7"), &KEEP_ALIVE),
        (key("0/64|1"), &[0x1A, 9, 1]),
    ] {
        let decoded = decoder.decode(&metadata, Bytes::copy_from_slice(payload), None);
        assert!(
            matches!(decoded, Err(PulsarError::Foreign(_))),
            "{payload:?}"
        );
    }
}

proptest! {
    #[test]
    fn keys_match_the_printed_checkpoints(lsn: u64, seqs: Vec<u32>) {
        let mut key = Key::default();
        for seq in seqs {
            let checkpoint = Checkpoint::new(Lsn(lsn), seq);
            let printed = checkpoint.to_string();
            prop_assert_eq!(key.of(checkpoint), printed.as_bytes());
            prop_assert_eq!(printed.parse(), Ok(checkpoint));
        }
    }

    #[test]
    fn corrupt_bytes_never_panic(bytes: Vec<u8>, count in 0..5) {
        let metadata = MessageMetadata {
            num_messages_in_batch: Some(count),
            ..MessageMetadata::default()
        };
        drop(Decoder::new().unwrap().decode(&metadata, bytes.into(), None));
    }
}

//! Tests that the encoder matches prost for any chunk boundaries, and rejects invalid COPY data.

use pgcapture_proto::pgcapture::{Change, Field, Message, change::Operation, field, message::Type};
use proptest::{collection::vec, prelude::*, sample::Index};
use prost::Message as _;

use super::*;
use crate::decode::{
    charset::Charset,
    transcode::{Shape, Transcoder},
};

const ROW_BYTES_MAX: usize = 1 << 20;

type Value = Option<Vec<u8>>;

fn label() -> TableName {
    TableName {
        schema: "shop".to_owned(),
        table: "orders".to_owned(),
    }
}

fn column(name: &str, form: ValueForm) -> RowColumn {
    RowColumn {
        name: name.to_owned(),
        type_oid: 23,
        form,
        is_key: name == "id",
    }
}

fn header() -> Vec<u8> {
    [SIGNATURE.as_slice(), &[0; 8]].concat()
}

fn tuple(values: &[Value]) -> Vec<u8> {
    let mut bytes = i16::try_from(values.len()).unwrap().to_be_bytes().to_vec();
    for value in values {
        let length = value
            .as_ref()
            .map_or(-1, |value| i32::try_from(value.len()).unwrap());
        bytes.extend(length.to_be_bytes());
        bytes.extend(value.iter().flatten());
    }
    bytes
}

fn copy(rows: &[Vec<Value>]) -> Vec<u8> {
    let rows = rows.iter().flat_map(|row| tuple(row));
    header()
        .into_iter()
        .chain(rows)
        .chain([0xff, 0xff])
        .collect()
}

fn message(columns: &[RowColumn], row: &[Value]) -> Message {
    let field = |(column, value): (&RowColumn, &Value)| Field {
        name: column.name.clone(),
        oid: column.type_oid,
        value: value.clone().map(|value| match column.form {
            ValueForm::Binary => field::Value::Binary(value.into()),
            ValueForm::Text => field::Value::Text(String::from_utf8(value).unwrap()),
        }),
        key: column.is_key,
    };
    let TableName { schema, table } = label();
    let change = Change {
        op: Operation::Update as i32,
        schema,
        table,
        new: columns.iter().zip(row).map(field).collect(),
        ..Change::default()
    };
    Message {
        r#type: Some(Type::Change(change)),
    }
}

/// Feeds `bytes`, split at the offsets in `cuts`, and returns the batches.
fn encode(
    encoder: &mut RowEncoder,
    bytes: &[u8],
    cuts: &[usize],
) -> Result<Vec<EncodedRows>, CopyRowError> {
    let mut batches = Vec::new();
    let mut start = 0;
    for end in cuts.iter().copied().chain([bytes.len()]) {
        let mut chunk = &bytes[start..end];
        loop {
            let used = encoder.feed(chunk)?;
            chunk = &chunk[used..];
            if encoder.is_full() {
                batches.extend(encoder.take());
            } else if chunk.is_empty() {
                break;
            }
        }
        start = end;
    }
    batches.extend(encoder.take());
    Ok(batches)
}

fn messages(batches: &[EncodedRows]) -> Vec<Vec<u8>> {
    let mut messages = Vec::new();
    for batch in batches {
        let mut end = 0;
        for (start, length) in batch
            .rows
            .iter()
            .map(|(start, length)| (*start as usize, *length as usize))
        {
            assert_eq!(start, end, "rows are contiguous");
            end = start + length;
            messages.push(batch.bytes[start..end].to_vec());
        }
        assert_eq!(end, batch.bytes.len());
        assert!(batch.rows.len() <= 1_024);
        assert!(batch.rows.len() == 1 || batch.bytes.len() <= 256 * 1024);
    }
    messages
}

fn a_column() -> impl Strategy<Value = RowColumn> {
    let form = prop_oneof![Just(ValueForm::Binary), Just(ValueForm::Text)];
    ("[a-zä_]{1,140}", any::<u32>(), form, any::<bool>()).prop_map(
        |(name, type_oid, form, is_key)| RowColumn {
            name,
            type_oid,
            form,
            is_key,
        },
    )
}

fn a_value() -> impl Strategy<Value = Value> {
    prop_oneof![
        1 => Just(None),
        6 => "\\PC{0,40}".prop_map(|text| Some(text.into_bytes())),
        1 => "\\PC{50,200}".prop_map(|text| Some(text.into_bytes())),
        1 => (3_900_usize..4_200).prop_map(|count| Some(vec![b'y'; count])),
        1 => Just(Some(vec![b'x'; 40_000])),
    ]
}

proptest! {
    #[test]
    fn prost_decodes_the_rows_for_any_chunk_boundaries(
        columns in vec(a_column(), 0..6),
        values in vec(vec(a_value(), 6), 0..30),
        cuts in vec(any::<Index>(), 0..40),
    ) {
        let rows: Vec<Vec<Value>> = values.iter().map(|row| row[..columns.len()].to_vec()).collect();
        let bytes = copy(&rows);
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len() + 1)).collect();
        cuts.sort_unstable();
        let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
        let batches = encode(&mut encoder, &bytes, &cuts).unwrap();
        prop_assert!(encoder.is_done());
        let expected: Vec<_> = rows.iter().map(|row| message(&columns, row)).collect();
        let encoded = messages(&batches);
        let lengths: Vec<_> = expected.iter().map(Message::encoded_len).collect();
        prop_assert_eq!(encoded.iter().map(Vec::len).collect::<Vec<_>>(), lengths);
        let read: Vec<_> = encoded.iter().map(|row| Message::decode(&row[..]).unwrap()).collect();
        prop_assert_eq!(read, expected);
    }

    #[test]
    fn corrupt_input_yields_an_error_or_complete_rows(
        rows in vec(vec(a_value(), 3), 1..5),
        offset in any::<Index>(),
        replacement in any::<u8>(),
    ) {
        let columns = ["a", "b", "c"].map(|name| column(name, ValueForm::Binary));
        let mut bytes = copy(&rows);
        let offset = offset.index(bytes.len());
        bytes[offset] = replacement;
        let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
        for message in messages(&encode(&mut encoder, &bytes, &[]).unwrap_or_default()) {
            prop_assert!(Message::decode(&message[..]).is_ok());
        }
    }
}

#[test]
fn byte_by_byte_input_works_and_a_truncated_copy_is_an_error() {
    let columns = [column("id", ValueForm::Binary)];
    let bytes = copy(&[vec![Some(vec![1])], vec![None]]);
    let cuts: Vec<usize> = (0..bytes.len()).collect();
    let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
    assert_eq!(
        messages(&encode(&mut encoder, &bytes, &cuts).unwrap()).len(),
        2
    );
    encoder.finish().unwrap();
    for end in 0..bytes.len() {
        let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
        encode(&mut encoder, &bytes[..end], &[]).unwrap();
        assert_eq!(
            encoder.finish(),
            Err(CopyRowError::Truncated),
            "after {end} bytes"
        );
    }
}

#[test]
fn cursor_rows_encode_like_copy_rows() {
    let columns = [column("id", ValueForm::Binary)];
    let rows: Vec<Vec<Value>> = vec![vec![Some(vec![1])], vec![None]];
    let mut encoder = RowEncoder::of_rows(&label(), &columns, ROW_BYTES_MAX);
    let bytes: Vec<u8> = rows.iter().flat_map(|row| tuple(row)).collect();
    let batches = encode(&mut encoder, &bytes, &[]).unwrap();
    let mut of_copy = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
    assert_eq!(batches, encode(&mut of_copy, &copy(&rows), &[]).unwrap());
    assert_eq!(
        encoder.finish(),
        Err(CopyRowError::Truncated),
        "end_rows was not called"
    );
    encoder.end_rows().unwrap();
    encoder.finish().unwrap();
    let mut cut = RowEncoder::of_rows(&label(), &columns, ROW_BYTES_MAX);
    cut.feed(&bytes[..3]).unwrap();
    assert_eq!(cut.end_rows(), Err(CopyRowError::Truncated));
    let mut of_copy = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
    assert_eq!(
        of_copy.end_rows(),
        Err(CopyRowError::Truncated),
        "it has a header"
    );
}

#[test]
fn batches_are_full_at_1024_rows_or_256_kib_and_a_larger_row_goes_alone() {
    let columns = [column("v", ValueForm::Binary)];
    let rows = |bytes: usize, count: usize| vec![vec![Some(vec![7; bytes])]; count];
    let sizes = |rows: Vec<Vec<Value>>| -> Vec<usize> {
        let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
        let batches = encode(&mut encoder, &copy(&rows), &[]).unwrap();
        messages(&batches);
        batches.iter().map(|batch| batch.rows.len()).collect()
    };
    assert_eq!(sizes(rows(4, 2_500)), [1_024, 1_024, 452]);
    assert_eq!(sizes(rows(100_000, 5)), [2, 2, 1]);
    assert_eq!(
        sizes([rows(4, 2), rows(300_000, 1), rows(4, 2)].concat()),
        [2, 1, 2]
    );
    assert_eq!(sizes(Vec::new()), [0; 0]);
}

#[test]
fn a_batch_preallocates_the_size_of_the_previous_batch() {
    let columns = [column("v", ValueForm::Binary)];
    let value = vec![7; 60];
    let bytes = copy(&vec![vec![Some(value.clone())]; 2_049]);
    let last_row = 2 + 4 + value.len() + 2;
    let (first, last) = bytes.split_at(bytes.len() - last_row);
    let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
    let batches = encode(&mut encoder, first, &[]).unwrap();
    assert_eq!(batches.len(), 2);
    let length = batches[1].bytes.len();
    assert!(
        length < BUFFER_BYTES && length > BUFFER_BYTES / 3,
        "{length}"
    );
    assert!(
        encoder.buffer.capacity() < length,
        "two have no room for a third"
    );
    encoder.feed(last).unwrap();
    assert!(encoder.buffer.capacity() >= length);
    // An oversized row must not inflate the buffers of later batches.
    let huge = [vec![Some(vec![7; 900_000])], vec![Some(value)]];
    let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
    let batches = encode(&mut encoder, &copy(&huge), &[]).unwrap();
    assert_eq!(batches.len(), 2);
    assert!(encoder.buffer.capacity() <= BUFFER_BYTES);
}

#[test]
fn invalid_copy_data_is_rejected() {
    let columns = [column("a", ValueForm::Text), column("b", ValueForm::Binary)];
    let rejected = |bytes: &[u8]| {
        let mut encoder = RowEncoder::new(&label(), &columns, 1_000);
        encode(&mut encoder, bytes, &[]).unwrap_err()
    };
    assert_eq!(rejected(b"PGCOPY\n\xff\r\r\0"), CopyRowError::Header);
    let with_oids = [SIGNATURE.as_slice(), &[0, 1, 0, 0, 0, 0, 0, 0]].concat();
    assert_eq!(rejected(&with_oids), CopyRowError::Header);
    let expected = 2;
    let found = 1;
    assert_eq!(
        rejected(&copy(&[vec![None]])),
        CopyRowError::ColumnCount { expected, found }
    );
    let negative = [header(), vec![0, 2, 0xff, 0xff, 0xff, 0xfe]].concat();
    let column = "a".to_owned();
    assert_eq!(
        rejected(&negative),
        CopyRowError::Length { column, length: -2 }
    );
    let large = copy(&[vec![None, Some(vec![1; 1_000])]]);
    assert!(matches!(
        rejected(&large),
        CopyRowError::TooLarge { limit: 1_000, .. }
    ));
    // The row is rejected from its announced length, before its data arrives.
    let announced = [
        header(),
        vec![0, 2, 0xff, 0xff, 0xff, 0xff, 0x7f, 0xff, 0xff, 0xff],
    ]
    .concat();
    assert!(matches!(
        rejected(&announced),
        CopyRowError::TooLarge { .. }
    ));
    let more = [copy(&[]), vec![0]].concat();
    assert_eq!(rejected(&more), CopyRowError::AfterTrailer { bytes: 1 });
}

#[test]
fn a_header_may_have_an_extension() {
    let bytes = [
        SIGNATURE.as_slice(),
        &[0, 0, 0, 0, 0, 0, 0, 3, 9, 9, 9],
        &[0, 0],
        &[0xff, 0xff],
    ]
    .concat();
    let mut encoder = RowEncoder::new(&label(), &[], ROW_BYTES_MAX);
    let batches = encode(&mut encoder, &bytes, &[5, 21]).unwrap();
    assert_eq!(messages(&batches).len(), 1);
    encoder.finish().unwrap();
}

#[test]
fn non_utf8_text_is_sent_as_raw_bytes() {
    let columns = [column("a", ValueForm::Text)];
    for bytes in [vec![b'c', 0xe9], vec![0xe9; 200], vec![0xe9; 9_000]] {
        let mut encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
        let row = copy(&[vec![Some(bytes.clone())]]);
        let batches = encode(&mut encoder, &row, &[]).unwrap();
        let sent = &messages(&batches)[0];
        let expected = message(&[column("a", ValueForm::Binary)], &[Some(bytes)]);
        assert_eq!(Message::decode(&sent[..]).unwrap(), expected);
    }
}

#[test]
fn text_is_converted_to_utf8_for_any_chunk_boundaries() {
    let columns = [column("a", ValueForm::Binary), column("b", ValueForm::Text)];
    let shapes = || [(23, Shape::Text)].into_iter().collect();
    let in_win1252 = vec![Some(b"caf\xe9".to_vec()), Some(b"\x80".to_vec())];
    let in_utf8 = [Some("café".into()), Some("€".into())];
    let bytes = copy(&vec![in_win1252; 3]);
    for cuts in [vec![], (0..bytes.len()).collect()] {
        let transcoder = Transcoder::new(Charset::of("WIN1252"), shapes());
        let encoder = RowEncoder::new(&label(), &columns, ROW_BYTES_MAX);
        let mut encoder = encoder.with_transcoder(transcoder, &columns);
        let batches = encode(&mut encoder, &bytes, &cuts).unwrap();
        let rows = messages(&batches);
        assert_eq!(rows.len(), 3);
        for row in rows {
            assert_eq!(
                Message::decode(&row[..]).unwrap(),
                message(&columns, &in_utf8)
            );
        }
    }
}

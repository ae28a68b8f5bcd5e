//! Unit tests for each rule of the decoder.

use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes,
    decode::decoder::{DecodeError, Decoder, DecoderOptions},
    log::batch::{BATCH_BYTES_TARGET, BATCH_ENTRIES_MAX, Batch, EntryKind},
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{Change, Field, LogicalMessage, Truncate, field};
use prost::Message as _;

use crate::server::{self, Column, Value};

const OPTIONS: DecoderOptions = DecoderOptions {
    row_bytes_max: 1 << 20,
};

fn decoder() -> Decoder {
    Decoder::new(OPTIONS, None, Lsn::ZERO)
}

fn orders() -> Vec<u8> {
    let column = |name: &str, is_key, type_oid| Column {
        is_key,
        name: name.to_owned(),
        type_oid,
    };
    let columns = [column("id", true, 23), column("note", false, 25)];
    server::relation(7, "shop", "orders", b'd', &columns)
}

fn number(value: u8) -> Value {
    Value::Binary(vec![0, 0, 0, value])
}

fn text(value: &str) -> Value {
    Value::Text(value.as_bytes().to_vec())
}

fn insert(id: u8) -> Vec<u8> {
    server::insert(7, &[number(id), text("new")])
}

/// Builds one transaction of INSERTs, preceded by the Relation message.
fn transaction(lsn: u64, rows: u8) -> Vec<Vec<u8>> {
    let mut messages = vec![server::begin(lsn, 5, 6), orders()];
    messages.extend((1..=rows).map(insert));
    messages.push(server::commit(lsn, lsn + 8, 5));
    messages
}

fn feed(decoder: &mut Decoder, messages: &[Vec<u8>]) {
    for message in messages {
        decoder.decode(message).unwrap();
    }
}

/// Returns the kind and checkpoint of each entry in a batch.
fn entries(batch: &Batch) -> Vec<(EntryKind, u64, u32)> {
    let entry = |entry: pgcapture_engine::log::batch::Entry<'_>| {
        (entry.kind, entry.checkpoint.lsn.0, entry.checkpoint.seq)
    };
    batch.iter().map(|each| entry(each.unwrap())).collect()
}

fn only_change(batch: &Batch) -> Change {
    let mut changes = batch
        .iter()
        .map(Result::unwrap)
        .filter(|entry| entry.kind == EntryKind::Change);
    let change = Change::decode(changes.next().unwrap().inner().unwrap()).unwrap();
    assert_eq!(changes.next(), None);
    change
}

fn text_field(name: &str, oid: u32, value: Option<field::Value>) -> Field {
    Field {
        name: name.to_owned(),
        oid,
        value,
        key: name == "id",
    }
}

#[test]
fn sequence_numbers_run_from_begin_at_zero_through_changes_to_commit() {
    let mut decoder = decoder();
    feed(&mut decoder, &transaction(100, 2));
    let batch = decoder.take().unwrap();
    assert_eq!(
        entries(&batch),
        [
            (EntryKind::Begin, 100, 0),
            (EntryKind::Change, 100, 1),
            (EntryKind::Change, 100, 2),
            (EntryKind::Commit, 100, 3),
        ]
    );
    assert_eq!((batch.resume_lsn, batch.commit_time), (Lsn(108), PgTime(5)));
    assert_eq!(decoder.take(), None);
    assert_eq!(decoder.counters().insert_count, 2);
    assert_eq!(decoder.counters().transaction_count, 1);
}

#[test]
fn a_batch_inside_a_transaction_resumes_at_that_transaction() {
    let mut decoder = decoder();
    feed(&mut decoder, &transaction(100, 1));
    assert!(decoder.is_quiet() != decoder.take().is_some());
    feed(&mut decoder, &transaction(200, 3)[..3]);
    assert!(decoder.is_in_transaction() && !decoder.is_quiet());
    assert_eq!(decoder.take().unwrap().resume_lsn, Lsn(200));
    assert!(!decoder.is_quiet(), "a transaction is open");
    feed(&mut decoder, &transaction(200, 3)[3..]);
    assert_eq!(decoder.take().unwrap().resume_lsn, Lsn(208));
    assert!(decoder.is_quiet());
}

#[test]
fn entries_already_in_the_log_are_skipped_even_mid_transaction() {
    let tail = Checkpoint::new(Lsn(200), 2);
    let mut decoder = Decoder::new(OPTIONS, Some(tail), Lsn(200));
    feed(&mut decoder, &transaction(100, 1));
    feed(&mut decoder, &transaction(200, 3));
    let batch = decoder.take().unwrap();
    assert_eq!(
        entries(&batch),
        [(EntryKind::Change, 200, 3), (EntryKind::Commit, 200, 4)]
    );
    assert_eq!(decoder.counters().dropped_count, 6);
    assert_eq!(decoder.counters().insert_count, 1);
}

#[test]
fn a_log_of_the_go_implementation_is_resumed_by_its_row_count() {
    let messages = [
        server::begin(100, 5, 6),
        orders(),
        server::truncate(&[7], 0),
        insert(1),
        insert(2),
        server::truncate(&[7], 0),
        insert(3),
        server::commit(100, 108, 5),
    ];
    // The Go implementation numbers the second row 2 and omits both TRUNCATEs.
    let mut decoder = Decoder::new(OPTIONS, Some(Checkpoint::new(Lsn(100), 2)), Lsn(100));
    decoder = decoder.after_legacy_log();
    feed(&mut decoder, &messages);
    let wanted = [
        (EntryKind::Truncate, 100, 4),
        (EntryKind::Change, 100, 5),
        (EntryKind::Commit, 100, 6),
    ];
    assert_eq!(entries(&decoder.take().unwrap()), wanted);
    // The new entries have the normal numbering, so resuming after them needs no special handling.
    let mut again = Decoder::new(OPTIONS, Some(Checkpoint::new(Lsn(100), 5)), Lsn(100));
    feed(&mut again, &messages);
    assert_eq!(entries(&again.take().unwrap()), wanted[2..]);
    // The next transaction numbers all changes, including TRUNCATE.
    let next = [
        server::begin(200, 5, 6),
        server::truncate(&[7], 0),
        server::commit(200, 208, 5),
    ];
    feed(&mut decoder, &next);
    assert_eq!(entries(&decoder.take().unwrap()).len(), 3);
}

#[test]
fn a_restarted_stream_repeats_nothing() {
    let mut decoder = decoder();
    feed(&mut decoder, &transaction(100, 3)[..4]);
    decoder.restart_stream();
    let row_without_relation = &[server::begin(100, 5, 6), insert(1), insert(2), insert(3)];
    assert!(matches!(
        row_without_relation
            .iter()
            .try_for_each(|message| decoder.decode(message)),
        Err(DecodeError::UnknownRelation { id: 7, .. })
    ));
    decoder.restart_stream();
    feed(&mut decoder, &transaction(100, 3));
    let seqs: Vec<_> = entries(&decoder.take().unwrap())
        .into_iter()
        .map(|(_, _, seq)| seq)
        .collect();
    assert_eq!(seqs, [0, 1, 2, 3, 4]);
}

#[test]
fn an_empty_transaction_emits_no_entry_but_advances_the_resume_lsn() {
    let mut decoder = decoder();
    feed(
        &mut decoder,
        &[server::begin(100, 5, 6), server::commit(100, 108, 5)],
    );
    assert_eq!(decoder.take(), None);
    assert_eq!(decoder.resume_lsn(), Lsn(108));
    assert_eq!(decoder.counters().empty_transaction_count, 1);
}

#[test]
fn unchanged_toast_columns_are_listed_separately_and_nulls_are_kept() {
    let mut decoder = decoder();
    let update = server::update(7, None, &[Value::Null, Value::Unchanged]);
    feed(&mut decoder, &[server::begin(100, 5, 6), orders(), update]);
    let change = only_change(&decoder.take().unwrap());
    assert_eq!(change.new, [text_field("id", 23, None)]);
    assert_eq!(
        (change.unchanged, change.old),
        (vec!["note".to_owned()], vec![])
    );
}

#[test]
fn unchanged_toast_is_filled_from_a_full_old_row_but_not_from_a_key() {
    let new = [number(2), Value::Unchanged];
    let old = [number(1), text("large")];
    for (kind, filled) in [(b'O', 2), (b'K', 1)] {
        let mut decoder = decoder();
        let update = server::update(7, Some((kind, &old)), &new);
        feed(&mut decoder, &[server::begin(100, 5, 6), orders(), update]);
        let change = only_change(&decoder.take().unwrap());
        assert_eq!(
            (change.new.len(), change.unchanged.len()),
            (filled, 2 - filled)
        );
        let large = Some(field::Value::Text("large".to_owned()));
        assert_eq!(change.old[1], text_field("note", 25, large));
        assert_eq!(change.new.get(1), (filled == 2).then(|| &change.old[1]));
    }
}

#[test]
fn old_rows_leave_null_out() {
    let mut decoder = decoder();
    let delete = server::delete(7, b'K', &[number(1), Value::Null]);
    feed(&mut decoder, &[server::begin(100, 5, 6), orders(), delete]);
    let change = only_change(&decoder.take().unwrap());
    assert_eq!((change.op, change.new.len(), change.old.len()), (2, 0, 1));
}

#[test]
fn a_relation_changed_mid_transaction_applies_to_later_rows() {
    let mut decoder = decoder();
    let column = Column {
        is_key: true,
        name: "number".to_owned(),
        type_oid: 20,
    };
    let altered = server::relation(7, "shop", "orders", b'd', &[column]);
    let after = server::insert(7, &[number(2)]);
    feed(
        &mut decoder,
        &[
            server::begin(100, 5, 6),
            orders(),
            insert(1),
            altered,
            after,
        ],
    );
    let batch = decoder.take().unwrap();
    let names: Vec<Vec<_>> = batch
        .iter()
        .skip(1)
        .map(|entry| Change::decode(entry.unwrap().inner().unwrap()).unwrap())
        .map(|change| change.new.into_iter().map(|field| field.name).collect())
        .collect();
    assert_eq!(names, [vec!["id", "note"], vec!["number"]]);
}

#[test]
fn truncate_names_every_relation_and_counts_as_one_change() {
    let mut decoder = decoder();
    feed(
        &mut decoder,
        &[
            server::begin(100, 5, 6),
            orders(),
            server::truncate(&[7, 7], 3),
            insert(1),
        ],
    );
    let batch = decoder.take().unwrap();
    let truncate = batch.iter().nth(1).unwrap().unwrap();
    let truncate = Truncate::decode(truncate.inner().unwrap()).unwrap();
    assert_eq!(truncate.relations.len(), 2);
    assert_eq!(truncate.relations[0].table, "orders");
    assert!(truncate.cascade && truncate.restart_identity);
    assert_eq!(entries(&batch)[2], (EntryKind::Change, 100, 2));
}

#[test]
fn a_non_transactional_message_has_its_own_checkpoint() {
    let mut decoder = decoder();
    feed(&mut decoder, &transaction(100, 1));
    feed(
        &mut decoder,
        &[
            server::logical(false, 150, "mark", b"low"),
            server::logical(false, 90, "mark", b"again"),
            server::begin(200, 5, 6),
            server::logical(true, 180, "mark", &[0xff]),
            server::commit(200, 208, 5),
        ],
    );
    let batch = decoder.take().unwrap();
    assert_eq!(
        entries(&batch)[3..],
        [
            (EntryKind::Logical, 149, 1),
            (EntryKind::Begin, 200, 0),
            (EntryKind::Logical, 200, 1),
            (EntryKind::Commit, 200, 2),
        ]
    );
    let message = batch.iter().nth(3).unwrap().unwrap();
    let message = LogicalMessage::decode(message.inner().unwrap()).unwrap();
    assert_eq!((message.lsn, &*message.content), (150, &b"low"[..]));
    assert_eq!(decoder.counters().dropped_count, 1, "the one before 100");
}

#[test]
fn a_transaction_that_commits_right_after_a_message_is_not_lost() {
    let mut decoder = decoder();
    let message = server::logical(false, 200, "mark", b"inside");
    decoder.decode(&message).unwrap();
    feed(&mut decoder, &transaction(200, 1));
    let batch = decoder.take().unwrap();
    assert_eq!(
        entries(&batch),
        [
            (EntryKind::Logical, 199, 1),
            (EntryKind::Begin, 200, 0),
            (EntryKind::Change, 200, 1),
            (EntryKind::Commit, 200, 2),
        ]
    );
    assert_eq!(decoder.counters().dropped_count, 0);
}

#[test]
fn origin_and_type_messages_leave_no_entry() {
    let mut decoder = decoder();
    let origin = [b"O".as_slice(), &[0; 8], b"upstream\0"].concat();
    let type_name = b"Y\0\0\x40\0public\0mood\0".to_vec();
    let mut messages = transaction(100, 1);
    messages.insert(1, type_name);
    messages.insert(1, origin);
    feed(&mut decoder, &messages);
    assert_eq!(decoder.take().unwrap().entry_count, 3);
}

#[test]
fn a_batch_never_holds_more_than_its_limit() {
    let mut decoder = decoder();
    feed(&mut decoder, &[server::begin(100, 5, 6), orders()]);
    let mut row_count = 0;
    while !decoder.is_full() {
        decoder.decode(&insert(1)).unwrap();
        row_count += 1;
    }
    let batch = decoder.take().unwrap();
    assert!(row_count > 1_000 && batch.entry_count <= BATCH_ENTRIES_MAX);
    assert_eq!(batch.change_count, row_count);
    assert!(!decoder.is_full());
}

#[test]
fn a_deferred_begin_does_not_overfill_a_batch() {
    let mut decoder = decoder();
    // Each transaction has three entries. The 342nd transaction's change would add its pending
    // Begin as entry 1,024.
    for message in (1..500).flat_map(|number| transaction(number * 100, 1)) {
        decoder.decode(&message).unwrap();
        if decoder.is_full() {
            let batch = decoder.take().unwrap();
            assert!(
                batch.entry_count <= BATCH_ENTRIES_MAX,
                "{}",
                batch.entry_count
            );
        }
    }
}

#[test]
fn a_long_transaction_needs_only_one_batch_of_memory() {
    let mut decoder = decoder();
    feed(&mut decoder, &[server::begin(100, 5, 6), orders()]);
    let (mut change_count, row) = (0_u32, insert(1));
    for _ in 0..1_000_000 {
        decoder.decode(&row).unwrap();
        if decoder.is_full() {
            let batch = decoder.take().unwrap();
            assert!(batch.entries.len() <= BATCH_BYTES_TARGET + row.len());
            change_count += batch.change_count;
        }
    }
    feed(&mut decoder, &[server::commit(100, 108, 5)]);
    let last = decoder.take().unwrap();
    assert_eq!(change_count + last.change_count, 1_000_000);
    assert_eq!(last.span.unwrap().1, Checkpoint::new(Lsn(100), 1_000_001));
}

#[test]
fn the_error_for_an_oversized_row_names_its_table() {
    let options = DecoderOptions { row_bytes_max: 100 };
    let mut decoder = Decoder::new(options, None, Lsn::ZERO);
    feed(
        &mut decoder,
        &[server::begin(100, 5, 6), orders(), insert(1)],
    );
    let wide = server::insert(7, &[number(2), text(&"x".repeat(200))]);
    let error = decoder.decode(&wide).unwrap_err();
    assert!(error.is_permanent());
    let rendered = error.to_string();
    assert!(rendered.contains("shop.orders"), "{rendered}");
    assert_eq!(error.error_code().code, "PGC-S41");
    let batch = decoder.take().unwrap();
    assert_eq!(batch.entry_count, 2, "what came before can be taken");
    let large = server::logical(true, 99, "p", &[0; 101]);
    assert!(matches!(
        decoder.decode(&large),
        Err(DecodeError::MessageTooLarge {
            bytes: 101,
            limit: 100,
            ..
        })
    ));
}

#[test]
fn non_utf8_text_is_sent_as_raw_bytes() {
    let mut decoder = decoder();
    feed(&mut decoder, &[server::begin(100, 5, 6), orders()]);
    // Cover the encoder's paths for small and for large values.
    for bytes in [vec![b'c', 0xe9], vec![0xe9; 20_000]] {
        let row = server::insert(7, &[number(1), Value::Text(bytes.clone())]);
        decoder.decode(&row).unwrap();
        let batch = decoder.take().unwrap();
        let value = only_change(&batch).new[1].value.clone();
        assert_eq!(value, Some(field::Value::Binary(bytes.into())));
    }
}

#[test]
fn non_utf8_names_are_escaped() {
    let mut decoder = decoder();
    let orders = orders();
    let table = orders
        .windows(6)
        .position(|bytes| bytes == b"orders")
        .unwrap();
    let mut odd = orders.clone();
    odd[table] = 0xf6;
    feed(&mut decoder, &[server::begin(100, 5, 6), odd, insert(1)]);
    let batch = decoder.take().unwrap();
    assert_eq!(only_change(&batch).table, "\\xF6rders");
}

#[test]
fn protocol_violations_are_typed_errors_with_a_known_code() {
    let begin = server::begin(100, 5, 6);
    let commit = server::commit(100, 108, 5);
    let cases: Vec<(Vec<Vec<u8>>, &str)> = vec![
        (vec![vec![b'?']], "malformed pgoutput message"),
        (vec![insert(1)], "received a row outside a transaction"),
        (
            vec![commit.clone()],
            "received a Commit outside a transaction",
        ),
        (
            vec![server::truncate(&[7], 0)],
            "received a Truncate outside",
        ),
        (
            vec![server::logical(true, 1, "", b"")],
            "received a transactional message outside",
        ),
        (
            vec![begin.clone(), server::logical(false, 1, "", b"")],
            "message inside transaction",
        ),
        (vec![begin.clone(), begin.clone()], "begins inside"),
        (
            vec![begin.clone(), server::commit(99, 108, 5)],
            "the commit of",
        ),
        (
            vec![begin.clone(), commit.clone(), begin.clone()],
            "arrived out of order, after",
        ),
        (vec![begin.clone(), insert(1)], "was not described"),
        (
            vec![begin.clone(), server::truncate(&[9], 0)],
            "was not described",
        ),
        (
            vec![begin, orders(), server::insert(7, &[number(1)])],
            "cannot be encoded",
        ),
    ];
    for (messages, expected) in cases {
        let mut decoder = decoder();
        let error = messages
            .iter()
            .try_for_each(|message| decoder.decode(message))
            .unwrap_err();
        let rendered = error.to_string();
        assert!(rendered.contains(expected), "{rendered}");
        assert!(!error.is_permanent(), "{rendered}");
        assert_eq!(
            codes::find(error.error_code().code),
            Some(error.error_code())
        );
        // A diagnostic prints the code before the message.
        assert!(!rendered.contains(error.error_code().code), "{rendered}");
    }
}

//! Tests of `Filter` on entries encoded by prost.

use pgcapture_proto::pgcapture::{Change, Field, Message, Relation, message};

use super::*;
use crate::{checkpoint::Checkpoint, lsn::Lsn};

fn encode(message: message::Type) -> Vec<u8> {
    Message {
        r#type: Some(message),
    }
    .encode_to_vec()
}

fn change(operation: i32, schema: &str, table: &str) -> Vec<u8> {
    encode(message::Type::Change(Change {
        op: operation,
        schema: schema.to_owned(),
        table: table.to_owned(),
        new: vec![Field {
            name: "id".to_owned(),
            ..Field::default()
        }],
        ..Change::default()
    }))
}

fn entry(payload: &[u8]) -> Entry<'_> {
    Entry {
        checkpoint: Checkpoint::new(Lsn(1), 1),
        kind: EntryKind::from_tag(payload[0]).unwrap(),
        payload,
    }
}

fn wants(filter: &mut Filter, payload: &[u8]) -> bool {
    filter.wants(&entry(payload)).unwrap()
}

fn patterns(texts: &[&str]) -> Vec<TablePattern> {
    texts
        .iter()
        .map(|text| TablePattern::parse(text).unwrap())
        .collect()
}

#[test]
fn a_filter_without_options_delivers_changes_only() {
    let mut filter = Filter::new(CaptureOptions::default());
    assert!(wants(&mut filter, &change(0, "public", "orders")));
    assert!(wants(&mut filter, &change(2, "pgcapture", "ddl_logs")));
    assert!(!wants(&mut filter, &change(1, "pgcapture", "sources")));
    assert!(wants(&mut filter, &change(1, "public", "sources")));
    for other in [
        message::Type::Begin(Default::default()),
        message::Type::Commit(Default::default()),
        message::Type::KeepAlive(Default::default()),
        message::Type::Truncate(Default::default()),
        message::Type::Logical(Default::default()),
        message::Type::Gap(Default::default()),
    ] {
        assert!(!wants(&mut filter, &encode(other)));
    }
}

#[test]
fn the_regex_matches_only_the_table_name() {
    let mut filter = Filter::new(CaptureOptions {
        table_regex: Some(go_regex::compile("^ord").unwrap()),
        ..CaptureOptions::default()
    });
    for _ in 0..2 {
        assert!(wants(&mut filter, &change(0, "public", "orders")));
        assert!(!wants(&mut filter, &change(0, "ord", "items")));
        assert!(!wants(&mut filter, &change(0, "", "")));
    }
}

/// Builds a `ddl_logs` change with the given columns: those of our event triggers or those of the
/// extension.
fn ddl(columns: &[&str]) -> Vec<u8> {
    let column = |name: &&str| Field {
        name: (*name).to_owned(),
        ..Field::default()
    };
    encode(message::Type::Change(Change {
        schema: "pgcapture".to_owned(),
        table: "ddl_logs".to_owned(),
        new: columns.iter().map(column).collect(),
        ..Change::default()
    }))
}

#[test]
fn replica_notices_are_not_delivered_to_consumers() {
    let head = [1_u32, 0, 25, 1, 1, 6].map(u32::to_be_bytes).concat();
    let tags = Field {
        name: "tags".to_owned(),
        value: Some(pgcapture_proto::pgcapture::field::Value::Binary(
            [head.as_slice(), b"NOTICE"].concat().into(),
        )),
        ..Field::default()
    };
    let path = Field {
        name: "search_path".to_owned(),
        ..Field::default()
    };
    let notice = encode(message::Type::Change(Change {
        schema: "pgcapture".to_owned(),
        table: "ddl_logs".to_owned(),
        new: vec![tags, path],
        ..Change::default()
    }));
    let mut filter = Filter::new(CaptureOptions {
        with_ddl: true,
        ..CaptureOptions::default()
    });
    assert!(!wants(&mut filter, &notice));
    assert!(wants(&mut filter, &ddl(&["tags", "search_path"])));
}

#[test]
fn ddl_recorded_by_pgcapture_is_delivered_only_on_request() {
    let of_extension = ddl(&["id", "query", "tags", "activity"]);
    let ours = ddl(&["id", "query", "tags", "activity", "search_path"]);
    let gets = |options: CaptureOptions| {
        let mut filter = Filter::new(options);
        [&of_extension, &ours].map(|payload| wants(&mut filter, payload))
    };
    let regex = |text| CaptureOptions {
        table_regex: Some(go_regex::compile(text).unwrap()),
        ..CaptureOptions::default()
    };
    let tables = |text| CaptureOptions {
        tables: patterns(&[text]),
        ..CaptureOptions::default()
    };
    assert_eq!(gets(CaptureOptions::default()), [true, false]);
    assert_eq!(gets(regex("l")), [true, false]);
    assert_eq!(gets(regex("^(orders|ddl_logs)$")), [true, true]);
    assert_eq!(gets(tables("*.*")), [true, false]);
    assert_eq!(gets(tables("pgcapture.ddl_logs")), [true, true]);
    assert_eq!(gets(tables("public.*")), [false, false]);
    let requested = CaptureOptions {
        with_ddl: true,
        ..tables("public.*")
    };
    assert_eq!(gets(requested), [true, true]);
}

#[test]
fn names_with_the_same_concatenation_are_distinguished() {
    let mut filter = Filter::new(CaptureOptions {
        tables: patterns(&["a.bc"]),
        ..CaptureOptions::default()
    });
    assert!(wants(&mut filter, &change(0, "a", "bc")));
    assert!(!wants(&mut filter, &change(0, "ab", "c")));
}

#[test]
fn lists_and_operations_narrow_further() {
    let parameters = prost_types::Struct {
        fields: [(
            "Operations".to_owned(),
            prost_types::Value {
                kind: Some(prost_types::value::Kind::StringValue("DELETE".to_owned())),
            },
        )]
        .into(),
    };
    let (mut options, _) = CaptureOptions::parse(&parameters).unwrap();
    options.tables = patterns(&["public.*", "shop.ord*s"]);
    options.exclude_tables = patterns(&["*.audit_*"]);
    options.with_truncate = true;
    let mut filter = Filter::new(options);
    assert!(wants(&mut filter, &change(2, "public", "x")));
    assert!(!wants(&mut filter, &change(0, "public", "x")));
    assert!(wants(&mut filter, &change(2, "shop", "orders")));
    assert!(!wants(&mut filter, &change(2, "shop", "order")));
    assert!(!wants(&mut filter, &change(2, "public", "audit_1")));
    let truncate = |schema: &str| {
        encode(message::Type::Truncate(Truncate {
            relations: vec![Relation {
                schema: schema.to_owned(),
                table: "t".to_owned(),
            }],
            ..Truncate::default()
        }))
    };
    assert!(wants(&mut filter, &truncate("public")));
    assert!(!wants(&mut filter, &truncate("other")));
}

#[test]
fn the_filter_cache_is_bounded_and_stays_correct() {
    let mut filter = Filter::new(CaptureOptions {
        tables: patterns(&["public.*0"]),
        ..CaptureOptions::default()
    });
    for number in 0..2 * CACHED_TABLES_MAX {
        let payload = change(0, "public", &format!("t{number}"));
        assert_eq!(wants(&mut filter, &payload), number % 10 == 0);
        assert!(filter.cache.len() <= CACHED_TABLES_MAX);
    }
}

#[test]
fn truncated_changes_are_rejected_without_panicking() {
    let whole = change(1, "public", "orders");
    let inner = entry(&whole).inner().unwrap();
    for length in 0..inner.len() {
        // Truncation after the table name is not detected here. The change log's checksums detect
        // it.
        let peeked = peek_change(&inner[..length]);
        assert!(peeked.is_err() || peeked.is_ok_and(|peek| peek.operation <= 1));
    }
    assert_eq!(peek_change(&inner[..6]), Err(MalformedBatch));
}

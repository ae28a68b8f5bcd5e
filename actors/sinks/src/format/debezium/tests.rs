//! Tests of the behaviour that Debezium's recorded output cannot show.

mod comparison;
mod encoding;
mod facts;
mod stream;

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pgcapture_engine::sink::{
    cells::Cell,
    event::{Body, Event, Operation},
    table::Column,
};
use pgcapture_harness::{EDGE_VALUES, Result, Server};
use serde_json::{Value, json};

use self::encoding::{encode, encoder};
use crate::{
    format::Encoder,
    testing::{at, column, event, int8, name, orders, row, table, text},
};

fn parsed(encoder: &mut Box<dyn Encoder>, event: &Event) -> Value {
    serde_json::from_str(&encode(encoder, event).unwrap().value).unwrap()
}

/// An insert into a table with the key `id` and one more column.
fn insert(column: Column, cell: Cell) -> Event {
    let table = table("t", vec![orders().columns[0].clone(), column]);
    row(1, &Arc::new(table), Operation::Insert, vec![int8(1), cell])
}

/// Returns whether `JsonConverter` can read `value` with `schema`.
fn fits(schema: &Value, value: &Value) -> bool {
    let is_below = |bits: u32| {
        value
            .as_i64()
            .is_some_and(|it| matches!(it >> bits, 0 | -1))
    };
    match schema["type"].as_str().unwrap() {
        _ if value.is_null() => schema["optional"] == true,
        "boolean" => value.is_boolean(),
        "int16" => is_below(15),
        "int32" => is_below(31),
        "int64" => is_below(63),
        "float" | "double" => {
            value.is_f64() || matches!(value.as_str(), Some("NaN" | "Infinity" | "-Infinity"))
        }
        "string" => value.is_string(),
        "bytes" => value.as_str().is_some_and(|it| STANDARD.decode(it).is_ok()),
        "array" => (value.as_array().unwrap().iter()).all(|item| fits(&schema["items"], item)),
        _ => (schema["fields"].as_array().unwrap().iter())
            .all(|field| fits(field, value.get(field["field"].as_str().unwrap()).unwrap())),
    }
}

#[tokio::test]
async fn edge_values_fit_their_schemas_or_are_rejected() -> Result<()> {
    let server = Server::start().await?;
    let session = server.session("postgres").await?;
    for statement in stream::PREPARE.into_iter().chain([EDGE_VALUES]) {
        session.sql(statement).await?;
    }
    for is_binary in [true, false] {
        let events = stream::events(&session, is_binary).await?;
        assert!(events.len() > 200);
        let (mut encoder, mut rejected) = (encoder(true), BTreeSet::new());
        for event in &events {
            let table = event.table().unwrap().table.as_str();
            let Ok(record) = encode(&mut encoder, event) else {
                rejected.insert(table);
                continue;
            };
            let value: Value = serde_json::from_str(&record.value)?;
            assert!(fits(&value["schema"], &value["payload"]), "{table}");
            if table == "of box" && !value["payload"]["after"]["v"].is_null() {
                let boxes = json!(["(1,1),(-1,-1)", null]);
                assert_eq!(value["payload"]["after"]["a"], boxes);
            }
        }
        let expected = ["of int4[]", "of interval", "of numeric", "of timestamp"];
        assert_eq!(rejected, expected.into());
    }
    Ok(())
}

#[test]
fn the_source_block_follows_each_events_position_and_time() {
    let mut encoder = encoder(false);
    let cells = || vec![int8(1), text("a")];
    let first = row(500, &orders(), Operation::Insert, cells());
    let mut second = first.clone();
    second.version = at(500, 2);
    let mut third = row(600, &orders(), Operation::Update, cells());
    third.transaction_id = None;
    let dumped = row(600, &orders(), Operation::Read, cells());
    let (commit, now) = (1_896_076_800_000_i64, 1_896_076_801_000_i64);
    for (event, expected) in [
        (first, json!([r#"["500","1"]"#, 500, 700, "false", commit])),
        (second, json!([r#"["500","2"]"#, 500, 700, "false", commit])),
        (third, json!([r#"["600","1"]"#, 600, null, "false", commit])),
        (dumped, json!([r#"["600","0"]"#, 600, null, "true", now])),
    ] {
        let value = parsed(&mut encoder, &event);
        let source = &value["source"];
        let names = ["sequence", "lsn", "txId", "snapshot", "ts_ms"];
        assert_eq!(json!(names.map(|name| &source[name])), expected);
        for (block, millis) in [(source, expected[4].as_i64().unwrap()), (&value, now)] {
            let times = ["ts_ms", "ts_us", "ts_ns"].map(|name| &block[name]);
            assert_eq!(times, [millis, millis * 1_000, millis * 1_000_000]);
        }
    }
}

#[test]
fn the_end_of_a_resync_is_a_message() {
    let end = event(0x1A, Body::DumpEnd(name("orders")));
    let value = parsed(&mut encoder(true), &end);
    assert!(fits(&value["schema"], &value["payload"]));
    let message = &value["payload"]["message"];
    assert_eq!(value["payload"]["op"], "m");
    assert_eq!(message["prefix"], "pgcapture.resync");
    let content = STANDARD.decode(message["content"].as_str().unwrap());
    assert_eq!(
        String::from_utf8(content.unwrap()).unwrap(),
        r#"{"schema":"public","table":"orders","version":"000000000000001a00000000"}"#
    );
}

#[test]
fn events_without_rows_need_no_known_table() {
    let mut encoder = encoder(true);
    let value = parsed(&mut encoder, &event(1, Body::Truncate(name("orders"))));
    assert!(fits(&value["schema"], &value["payload"]));
    assert_eq!(value["schema"]["name"], "shop.public.orders.Envelope");
    let schema = encode(&mut encoder, &event(1, Body::Schema(orders())));
    assert_eq!(schema.unwrap().value, "");
}

#[test]
fn a_null_in_a_not_null_column_makes_the_field_optional_for_that_event() {
    let mut encoder = encoder(true);
    let mut note = column("note", 2, 25);
    note.is_not_null = true;
    for (cell, is_optional) in [(Cell::Null, true), (text("a"), false)] {
        let value = parsed(&mut encoder, &insert(note.clone(), cell));
        let fields = &value["schema"]["fields"][1]["fields"];
        assert_eq!(fields[0]["optional"], is_optional);
        assert_eq!(fields[1]["optional"], is_optional);
        assert_eq!(value["payload"]["after"]["note"].is_null(), is_optional);
    }
}

#[test]
fn a_key_with_null_is_rejected_if_it_has_a_schema() {
    let event = row(1, &orders(), Operation::Insert, vec![Cell::Null, text("a")]);
    assert!(encode(&mut encoder(true), &event).is_err());
    assert!(encode(&mut encoder(false), &event).is_ok());
}

#[test]
fn a_changed_table_gets_a_new_layout() {
    let mut encoder = encoder(false);
    for (event, after) in [
        (
            insert(column("a", 2, 25), text("x")),
            json!({"id": 1, "a": "x"}),
        ),
        (
            insert(column("b", 2, 20), int8(2)),
            json!({"id": 1, "b": 2}),
        ),
        (
            insert(column("c", 0, 0), Cell::Absent),
            json!({"id": 1, "c": "__debezium_unavailable_value"}),
        ),
    ] {
        assert_eq!(parsed(&mut encoder, &event)["after"], after);
    }
}

#[test]
fn values_are_rejected_instead_of_rounded_or_invented() {
    let typed = |oid, type_modifier| Column {
        type_modifier,
        ..column("v", 2, oid)
    };
    let numeric_5_1 = typed(1700, (5 << 16 | 1) + 4);
    let keyless = row(1, &orders(), Operation::Delete, vec![Cell::Absent; 2]);
    for (event, reason) in [
        (insert(numeric_5_1, Cell::Text(b"1.25")), "more digits"),
        (insert(typed(1114, 3), int8(1)), "more digits"),
        (insert(typed(23, -1), int8(1)), "invalid"),
        (insert(typed(790, -1), text("abc")), "invalid"),
        (keyless, "column \"id\" has a value that PostgreSQL did not"),
    ] {
        let error = encode(&mut encoder(false), &event).unwrap_err();
        assert!(error.0.contains(reason), "{}", error.0);
    }
}

proptest::proptest! {
    #[test]
    fn decimals_are_the_shortest_twos_complement(number: i128, shift in 0..128_u32) {
        let number = number >> shift;
        let mut decimal = column("v", 2, 1700);
        decimal.type_modifier = (40 << 16) + 4;
        let event = insert(decimal, Cell::Text(number.to_string().into_bytes().leak()));
        let length = (128 - (number ^ (number >> 127)).leading_zeros()) as usize / 8 + 1;
        let expected = STANDARD.encode(&number.to_be_bytes()[16 - length..]);
        assert_eq!(parsed(&mut encoder(false), &event)["after"]["v"], expected);
    }

    #[test]
    fn strings_and_floats_round_trip(string: String, number: f64) {
        let (quoted, mut digits) = (super::jackson::quoted(&string), String::new());
        super::jackson::float(number, &mut digits);
        assert_eq!(serde_json::from_str::<String>(&quoted).unwrap(), string);
        assert_eq!(digits.parse::<f64>().unwrap().to_bits(), number.to_bits());
    }
}

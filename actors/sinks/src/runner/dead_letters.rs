//! Converts rejected events into rows of the table `pgcapture.dead_letters`.

use std::sync::Arc;

use pgcapture_engine::{
    dump::TableName,
    sink::{
        cells::{Cell, Cells},
        event::{Batch, Body, DeadLetter, Event, Operation, Row},
        table::{Column, Exactness, TEXT_OID, Table},
    },
};

use crate::format::json::Json;

const JSON_OID: u32 = 114;

pub(super) fn table() -> Arc<Table> {
    let columns = [
        ("sink", TEXT_OID, "text"),
        ("reason", TEXT_OID, "text"),
        ("event", JSON_OID, "json"),
    ];
    let columns = columns
        .into_iter()
        .zip(1..)
        .map(|((name, oid, type_name), number)| Column {
            name: name.to_owned(),
            number,
            type_oid: oid,
            type_name: type_name.to_owned(),
            base_type_oid: oid,
            type_modifier: -1,
            ..Column::default()
        });
    Arc::new(Table {
        name: TableName {
            schema: "pgcapture".to_owned(),
            table: "dead_letters".to_owned(),
        },
        oid: 0,
        last_number: 0,
        columns: columns.collect(),
        key: Vec::new(),
        has_full_identity: false,
        exactness: Exactness::Exact,
        types: Arc::default(),
    })
}

/// Returns a batch without a position, so that its destination never skips it.
pub(super) fn batch(table: &Arc<Table>, sink: &str, letters: &[DeadLetter]) -> Batch {
    let mut encoder = Json::default();
    let events = letters.iter().map(|letter| {
        let mut json = String::new();
        encoder.write(&letter.event, &mut json);
        let cells = [sink.to_owned(), letter.reason.clone(), json];
        Event {
            body: Body::Row(Row {
                table: Arc::clone(table),
                operation: Operation::Insert,
                new: cells.iter().map(|it| Cell::Binary(it.as_bytes())).collect(),
                old: Cells::default(),
                is_key_change: false,
            }),
            ..letter.event
        }
    });
    Batch {
        events: events.collect(),
        position: None,
    }
}

//! Turns the changes of a real PostgreSQL server into sink events.

use std::{collections::HashMap, sync::Arc};

use bytes::{Buf as _, Bytes};
use pgcapture_engine::{
    delivery::schemas::parse_catalog,
    sink::{
        cells::Cell,
        event::{Body, Event, Operation, Row},
        table::Table,
    },
};
use pgcapture_harness::{Result, Session};
use pgcapture_proto::admin::v1::TypeLayout;
use pgcapture_values::Types;

use crate::testing::{event, key_change};

const SCHEMAS: &str = include_str!("../../../../../src/postgres/ddl/schemas.sql");

/// Run these one at a time, before the changes.
pub(super) const PREPARE: [&str; 2] = [
    "CREATE PUBLICATION everything FOR ALL TABLES",
    "SELECT pg_create_logical_replication_slot('test', 'pgoutput')",
];

type Tables = HashMap<u32, Arc<Table>>;

async fn tables(session: &Session) -> Result<Tables> {
    let layouts = "SELECT t.oid, typtype::text, coalesce(proname::text, ''), \
        coalesce(rngsubtype, typbasetype) FROM pg_type t LEFT JOIN pg_proc p ON p.oid = typsend \
        LEFT JOIN pg_range ON t.oid IN (rngtypid, rngmultitypid) WHERE t.oid >= 16384";
    let rows = session.client.query(layouts, &[]).await?;
    let mut types = Types::default();
    types.add_layouts(rows.iter().map(|row| TypeLayout {
        oid: row.get(0),
        kind: row.get(1),
        send: row.get(2),
        made_of: row.get(3),
    }));
    let types = Arc::new(types);
    let query = format!(
        "WITH subject (id) AS (SELECT relid FROM pg_stat_user_tables) \
         SELECT jsonb_agg(description) FROM ({SCHEMAS}) described"
    );
    let schemas = parse_catalog(&session.value(&query).await?)?;
    let table = |schema| Arc::new(Table::new(schema, Arc::clone(&types)));
    Ok(schemas.iter().map(|it| (it.oid, table(it))).collect())
}

/// Returns all changes since [`PREPARE`], with values in binary or in text format.
pub(super) async fn events(session: &Session, is_binary: bool) -> Result<Vec<Event>> {
    let tables = tables(session).await?;
    let query = format!(
        "SELECT data FROM pg_logical_slot_peek_binary_changes('test', NULL, NULL, \
         'proto_version', '1', 'publication_names', 'everything', 'messages', 'true', \
         'binary', '{is_binary}')"
    );
    let rows = session.client.query(&query, &[]).await?;
    let messages = rows.iter().map(|row| Bytes::from(row.get::<_, Vec<u8>>(0)));
    Ok(messages.flat_map(|it| decode(&tables, it)).collect())
}

/// Decodes one message of `pgoutput`.
fn decode(tables: &Tables, mut message: Bytes) -> Vec<Event> {
    let operation = match message.get_u8() {
        b'I' => Operation::Insert,
        b'U' => Operation::Update,
        b'D' => Operation::Delete,
        b'T' => {
            let name = tables[&message.slice(5..).get_u32()].name.clone();
            return vec![event(1, Body::Truncate(name))];
        }
        b'M' => {
            let text = message.slice(9..);
            let end = text.iter().position(|byte| *byte == 0).unwrap();
            let prefix = String::from_utf8(text[..end].to_vec()).unwrap();
            let content = text.slice(end + 5..);
            return vec![event(1, Body::Message { prefix, content })];
        }
        _ => return Vec::new(),
    };
    let table = Arc::clone(&tables[&message.get_u32()]);
    let (mut old, mut new) = (Vec::new(), Vec::new());
    while message.has_remaining() {
        match message.get_u8() {
            b'N' => new = tuple(&mut message, &Cell::Null),
            b'O' => old = tuple(&mut message, &Cell::Null),
            _ => old = tuple(&mut message, &Cell::Absent),
        }
    }
    // As in the engine, an unchanged TOASTed value is taken from the old row.
    for (cell, known) in new.iter_mut().zip(&old) {
        if *cell == Cell::Absent {
            *cell = *known;
        }
    }
    if !old.is_empty() && !new.is_empty() && table.key.iter().any(|at| old[*at] != new[*at]) {
        return key_change(1, &table, &old, &new).into();
    }
    let row = Row {
        table,
        operation,
        new: new.into_iter().collect(),
        old: old.into_iter().collect(),
        is_key_change: false,
    };
    vec![event(1, Body::Row(row))]
}

fn tuple(message: &mut Bytes, null: &Cell<'static>) -> Vec<Cell<'static>> {
    let count = message.get_u16();
    let cell = |_| {
        let format = match message.get_u8() {
            b'n' => return *null,
            b'u' => return Cell::Absent,
            b't' => Cell::Text,
            _ => Cell::Binary,
        };
        let length = message.get_u32() as usize;
        format(message.split_to(length).to_vec().leak())
    };
    (0..count).map(cell).collect()
}

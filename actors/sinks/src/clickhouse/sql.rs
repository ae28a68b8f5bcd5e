//! The statements for storage tables and their views.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pgcapture_engine::sink::{
    cells::Cell,
    table::{Column, Table},
};

use super::{
    layout::{Layout, Slot, storage_name, view_name},
    types::{Scalar, Type, take_length},
    value::{ValueEncoder, Years},
};

/// By default ClickHouse acknowledges an insert, and replaces merged parts, before they are synced.
pub(super) const DURABLE: &str =
    "SETTINGS fsync_after_insert = 1, fsync_part_directory = 1, min_rows_to_fsync_after_merge = 1";

/// The prefix of a view's comment. The storage table's ID, a space and the layout's revision follow.
pub(super) const VIEW_COMMENT: &str = "pgcapture view ";

/// The columns after the slots. A deleted row with `_is_incomplete` stands for a row that the sink
/// could not write, because an unchanged value was unknown.
const COPY_COLUMNS: [(&str, &str); 3] = [
    ("_version", "UInt128"),
    ("_is_deleted", "UInt8"),
    ("_is_incomplete", "UInt8"),
];

/// The columns after the slots of a log. `_ordinal` separates the entries that have one version.
const LOG_COLUMNS: [(&str, &str); 3] = [
    ("_version", "UInt128"),
    ("_ordinal", "UInt64"),
    ("_operation", "LowCardinality(String)"),
];

fn quoted(text: &str, quote: char) -> String {
    let mut out = String::from(quote);
    for character in text.chars() {
        if character == quote || character == '\\' {
            out.push('\\');
        }
        out.push(character);
    }
    out.push(quote);
    out
}

pub(super) fn identifier(name: &str) -> String {
    quoted(name, '`')
}

pub(super) fn literal(text: &str) -> String {
    quoted(text, '\'')
}

pub(super) fn qualified(database: &str, table: &str) -> String {
    format!("{}.{}", identifier(database), identifier(table))
}

pub(super) fn storage(database: &str, layout: &Layout) -> String {
    qualified(database, &storage_name(layout.id))
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    items.into_iter().collect::<Vec<_>>().join(", ")
}

fn slot_name(slot: &Slot) -> String {
    format!("c{}", slot.id)
}

fn definition(slot: &Slot) -> String {
    format!("c{} {}", slot.id, slot.target)
}

fn key(layout: &Layout) -> String {
    list(layout.key_slots().map(slot_name))
}

fn version(number: u128) -> String {
    format!("toUInt128('{number}')")
}

/// Returns the name and type of each column, in the order of an encoded row.
pub(super) fn columns(layout: &Layout) -> Vec<(String, String)> {
    let own = if layout.is_log() {
        LOG_COLUMNS
    } else {
        COPY_COLUMNS
    };
    let own = own.map(|(name, kind)| (name.to_owned(), kind.to_owned()));
    let slots = layout
        .row_slots()
        .map(|slot| (slot_name(slot), slot.target.to_string()));
    slots.chain(own).collect()
}

/// Returns the constraint that marks a layout's revision.
///
/// Each change of a storage table drops the constraint of the revision that it was planned for. A delayed statement,
/// arriving after its own retry or from a replaced instance, therefore fails instead of undoing later changes.
fn guard(layout: &Layout) -> String {
    format!("CONSTRAINT revision_{}", layout.revision)
}

pub(super) fn create(database: &str, layout: &Layout, comment: &str) -> String {
    let columns = list(
        columns(layout)
            .iter()
            .map(|(name, kind)| format!("{name} {kind}")),
    );
    let engine = match layout.is_log() {
        true => "ReplacingMergeTree ORDER BY (_version, _ordinal)".to_owned(),
        false => format!(
            "ReplacingMergeTree(_version, _is_deleted) ORDER BY ({})",
            key(layout)
        ),
    };
    let (table, comment) = (storage(database, layout), literal(comment));
    let guard = guard(layout);
    format!(
        "CREATE TABLE {table} ({columns}, {guard} ASSUME 1) ENGINE = {engine} {DURABLE} COMMENT {comment}"
    )
}

/// Returns the one statement that changes a storage table's columns and its comment.
pub(super) fn alter(
    database: &str,
    (before, after): (&Layout, &Layout),
    defaults: &BTreeMap<u32, String>,
    comment: &str,
) -> String {
    let mut actions = Vec::new();
    for slot in &after.slots {
        let column = definition(slot);
        match (before.slot(slot.id), defaults.get(&slot.id)) {
            (Some(old), _) if old.target == slot.target => {}
            (Some(_), _) => actions.push(format!("MODIFY COLUMN {column}")),
            (None, Some(value)) => actions.push(format!("ADD COLUMN {column} DEFAULT {value}")),
            (None, None) => actions.push(format!("ADD COLUMN {column}")),
        }
    }
    // No resync could restore the entries of a log.
    let dropped = before
        .slots
        .iter()
        .filter(|it| after.slot(it.id).is_none() && !after.is_log());
    actions.extend(dropped.map(|slot| format!("DROP COLUMN c{}", slot.id)));
    actions.push(format!(
        "DROP {}, ADD {} ASSUME 1",
        guard(before),
        guard(after)
    ));
    actions.push(format!("MODIFY COMMENT {}", literal(comment)));
    format!("ALTER TABLE {} {}", storage(database, after), list(actions))
}

pub(super) fn drop_table(database: &str, name: &str) -> String {
    let table = qualified(database, name);
    format!("DROP TABLE IF EXISTS {table} SETTINGS max_table_size_to_drop = 0")
}

/// Returns the query for the rows that the view shows, from a clone of the storage table. They have
/// the columns of an encoded row, without the version and the flags.
pub(super) fn current_rows(clone: &str, layout: &Layout) -> String {
    let (columns, min) = (
        list(layout.row_slots().map(slot_name)),
        version(layout.min_version),
    );
    format!("SELECT {columns} FROM {clone} FINAL WHERE _version >= {min}")
}

/// Returns the query for the text of each column of a key, which is in the format `RowBinary`.
pub(super) fn key_texts(layout: &Layout, mut key: &[u8]) -> Option<String> {
    let texts = layout.key_slots().map(|slot| {
        let value = scalar_constant(slot.target.scalar, &mut key)?;
        Some(match slot.target.scalar == Scalar::Bytes {
            true => format!(r"concat('\\x', lower(hex({value})))"),
            false => format!("toValidUTF8(toString({value}))"),
        })
    });
    let texts: Vec<_> = texts.collect::<Option<_>>()?;
    Some(format!("SELECT [{}]", list(texts)))
}

pub(super) fn view_comment(layout: &Layout) -> String {
    format!("{VIEW_COMMENT}{} {}", layout.id, layout.revision)
}

pub(super) fn view(database: &str, layout: &Layout) -> String {
    // The inner query uses only the sink's own column names, so no alias can shadow one of its columns.
    let alias = |slot: &Slot| {
        format!(
            "_pgcapture_rows._pgcapture_{} AS {}",
            slot.id,
            identifier(&slot.source.name)
        )
    };
    let mut outer: Vec<_> = layout.slots.iter().map(alias).collect();
    let rename = |slot: &Slot| format!("c{0} AS _pgcapture_{0}", slot.id);
    let mut inner: Vec<_> = layout.slots.iter().map(rename).collect();
    if layout.is_log() {
        for name in ["operation", "version"] {
            inner.push(format!("_{name} AS _pgcapture_{name}"));
            outer.push(format!("_pgcapture_{name}"));
        }
    }
    let filter = match layout.min_version {
        0 => String::new(),
        min => format!(" WHERE _version >= {}", version(min)),
    };
    format!(
        "CREATE OR REPLACE VIEW {} AS (SELECT {} FROM (SELECT {} FROM {} FINAL{filter}) \
         AS _pgcapture_rows) COMMENT {}",
        qualified(database, &view_name(&layout.name)),
        list(outer),
        list(inner),
        storage(database, layout),
        literal(&view_comment(layout)),
    )
}

pub(super) fn insert(database: &str, layout: &Layout) -> String {
    format!(
        "INSERT INTO {} FORMAT RowBinaryWithNamesAndTypes",
        storage(database, layout)
    )
}

/// Returns the query for the latest version of some rows, whose keys are in the format `RowBinary`.
///
/// The keys are one string, because a list is slow to parse, and the table function `format` needs
/// a global privilege.
pub(super) fn latest_rows(database: &str, layout: &Layout, keys: &[&[u8]]) -> String {
    let mut text = String::new();
    for mut key in keys.iter().copied() {
        for slot in layout.key_slots() {
            STANDARD.encode_string(
                slot.target.scalar.take(&mut key).unwrap_or_default(),
                &mut text,
            );
            text.push(':');
        }
        text.push(',');
    }
    text.pop();
    let part = |(slot, at): (&Slot, u32)| {
        decoded(
            slot.target.scalar,
            &format!("splitByChar(':', packed)[{at}]"),
        )
    };
    let parts = list(layout.key_slots().zip(1..).map(part));
    let columns = list(columns(layout).into_iter().map(|(name, _)| name));
    let (table, key) = (storage(database, layout), key(layout));
    let min = version(layout.min_version);
    format!(
        "SELECT {columns} FROM {table} WHERE ({key}) IN \
         (SELECT {parts} FROM (SELECT arrayJoin(splitByChar(',', '{text}')) AS packed)) \
         AND _version >= {min} ORDER BY _version DESC LIMIT 1 BY {key}"
    )
}

/// Returns a query that has a row if the storage table has rows that no longer exist.
pub(super) fn any_obsolete(database: &str, layout: &Layout) -> String {
    let (table, min) = (storage(database, layout), version(layout.min_version));
    format!("SELECT 1 FROM {table} WHERE _version < {min} LIMIT 1")
}

/// Returns a query that has a row if anything was written since the last dump or truncation.
pub(super) fn any_current(database: &str, layout: &Layout) -> String {
    let (table, min) = (storage(database, layout), version(layout.min_version));
    format!("SELECT 1 FROM {table} WHERE _version >= {min} LIMIT 1")
}

pub(super) fn delete_obsolete(database: &str, layout: &Layout) -> String {
    let (table, min) = (storage(database, layout), version(layout.min_version));
    format!("ALTER TABLE {table} DELETE WHERE _version < {min}")
}

/// Returns a query that has a row if the latest version of some row is incomplete.
pub(super) fn any_incomplete(database: &str, layout: &Layout) -> String {
    let (table, key) = (storage(database, layout), key(layout));
    format!(
        "SELECT 1 FROM {table} WHERE ({key}) IN (SELECT {key} FROM {table} WHERE _is_incomplete) \
         GROUP BY {key} HAVING argMax(_is_incomplete, (_version, _is_incomplete)) LIMIT 1"
    )
}

/// Returns the SQL for a value in PostgreSQL's text format, or `None` if `target` cannot hold it.
pub(super) fn constant(
    table: &Table,
    column: &Column,
    target: Type,
    text: &str,
    years: Years,
) -> Option<String> {
    let (cell, mut encoded) = (Cell::Text(text.as_bytes()), Vec::new());
    ValueEncoder::new(years)
        .put(&table.types, column, target, cell, &mut encoded)
        .ok()?;
    let input = &mut encoded.as_slice();
    if !target.is_array {
        return scalar_constant(target.scalar, input);
    }
    let elements = (0..take_length(input)?).map(|_| match input.split_off_first()? {
        0 => scalar_constant(target.scalar, input),
        _ => Some("NULL".to_owned()),
    });
    let elements: Vec<_> = elements.collect::<Option<_>>()?;
    let array = Type {
        is_nullable: false,
        ..target
    };
    Some(format!("CAST([{}] AS {array})", list(elements)))
}

fn scalar_constant(scalar: Scalar, input: &mut &[u8]) -> Option<String> {
    let base64 = literal(&STANDARD.encode(scalar.take(input)?));
    Some(decoded(scalar, &base64))
}

/// Returns the SQL for a value, given the SQL for its bytes in Base64. Values are passed as bytes,
/// because ClickHouse rounds when it parses some numbers.
fn decoded(scalar: Scalar, base64: &str) -> String {
    let bytes = format!("base64Decode({base64})");
    let plain = Type {
        scalar,
        is_array: false,
        is_nullable: false,
    };
    match scalar {
        Scalar::Bytes | Scalar::Label | Scalar::Text => bytes,
        Scalar::Bool => format!("toBool(reinterpretAsUInt8({bytes}))"),
        Scalar::Date => format!("toDate32('1970-01-01') + reinterpretAsInt32({bytes})"),
        Scalar::Timestamp => {
            format!("fromUnixTimestamp64Micro(reinterpretAsInt64({bytes}), 'UTC')")
        }
        Scalar::Uuid => format!("reinterpretAsUUID({bytes})"),
        Scalar::Int16
        | Scalar::Int32
        | Scalar::Int64
        | Scalar::UInt32
        | Scalar::Float32
        | Scalar::Float64
        | Scalar::Decimal(..) => format!("reinterpret({bytes}, '{plain}')"),
    }
}

//! The columns that are neither integers nor text, and their conversion to one text form.
//!
//! Each target encodes these types differently. The conversions follow the documentation, and use
//! no code of the product.

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use pgcapture_harness::Rows;
use serde_json::Value;

/// The SQL dialect of the source or of a target's client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Postgres,
    ClickHouse,
    DuckDb,
}

/// The format of a JSON event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Json,
    Debezium,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Type {
    /// Compared with four decimal places.
    Numeric,
    /// Compared as microseconds since 1970.
    Timestamp,
    Boolean,
    Uuid,
    /// Compared as compact JSON.
    Jsonb,
    /// Compared in hexadecimal.
    Bytea,
    /// Compared as compact JSON.
    Array,
}

struct Column {
    name: &'static str,
    kind: Type,
    sql_type: &'static str,
    /// An expression for a random value.
    value: &'static str,
}

const COLUMNS: [Column; 7] = [
    Column {
        name: "amount",
        kind: Type::Numeric,
        sql_type: "numeric(24,4)",
        value: "(random() - 0.5)::numeric * 10::numeric ^ (random() * 19)::int",
    },
    Column {
        name: "seen_at",
        kind: Type::Timestamp,
        sql_type: "timestamptz",
        value: "to_timestamp((random() - 0.5) * 4e9)",
    },
    Column {
        name: "is_open",
        kind: Type::Boolean,
        sql_type: "boolean",
        value: "random() < 0.5",
    },
    Column {
        name: "token",
        kind: Type::Uuid,
        sql_type: "uuid",
        value: "md5(random()::text)::uuid",
    },
    Column {
        name: "details",
        kind: Type::Jsonb,
        sql_type: "jsonb",
        value: r#"jsonb_build_object('a', (random() * 1e6)::int, 'b', ARRAY[E'é"\\\n', NULL])"#,
    },
    Column {
        name: "payload",
        kind: Type::Bytea,
        sql_type: "bytea",
        value: "substr(decode(md5(random()::text), 'hex'), 1, (random() * 16)::int)",
    },
    Column {
        name: "tags",
        kind: Type::Array,
        sql_type: "text[]",
        value: r#"(ARRAY[left(md5(random()::text), 6), NULL, 'é, "{', ''])[1:(random() * 4)::int]"#,
    },
];

/// Returns the column definitions for `CREATE TABLE`.
pub(super) fn definitions() -> String {
    join(|column| format!("{} {}", column.name, column.sql_type))
}

pub(super) fn names() -> String {
    join(|column| column.name.to_owned())
}

/// Returns expressions for random values, of which one in ten is NULL.
pub(super) fn values() -> String {
    join(|column| format!("CASE WHEN random() < 0.9 THEN {} END", column.value))
}

fn join(text: impl Fn(&Column) -> String) -> String {
    COLUMNS.each_ref().map(text).join(", ")
}

fn type_of(name: &str) -> Option<Type> {
    let column = COLUMNS.iter().find(|column| column.name == name);
    column.map(|column| column.kind)
}

/// Returns the select list for the columns `names`. Pass the query's result to [`normalize`].
pub(super) fn select_list(names: &[String], dialect: Dialect) -> String {
    let expression = |name: &String| match (type_of(name), dialect) {
        (Some(Type::Numeric), Dialect::ClickHouse) => format!("toDecimalString({name}, 4)"),
        (Some(Type::Timestamp), Dialect::Postgres) => {
            format!("(extract(epoch FROM {name}) * 1000000)::bigint")
        }
        (Some(Type::Timestamp), Dialect::ClickHouse) => format!("toUnixTimestamp64Micro({name})"),
        (Some(Type::Timestamp), Dialect::DuckDb) => format!("epoch_us({name})"),
        (Some(Type::Boolean), Dialect::Postgres) => format!("{name}::text"),
        (Some(Type::Bytea), Dialect::Postgres) => format!("encode({name}, 'hex')"),
        (Some(Type::Bytea), _) => format!("lower(hex({name}))"),
        (Some(Type::Array), Dialect::ClickHouse) => format!("toJSONString({name})"),
        (Some(Type::Array), _) => format!("to_json({name})"),
        _ => name.clone(),
    };
    names.iter().map(expression).collect::<Vec<_>>().join(", ")
}

/// Removes the differences in white space and escapes from the JSON in a query's result.
pub fn normalize(names: &[String], mut rows: Rows) -> Result<Rows> {
    for (index, name) in names.iter().enumerate() {
        if matches!(type_of(name), Some(Type::Jsonb | Type::Array)) {
            let values = rows.iter_mut().filter_map(|row| row.get_mut(index));
            for text in values.flatten() {
                *text = compact(text).with_context(|| format!("{name} is {text}"))?;
            }
        }
    }
    Ok(rows)
}

/// Converts the value of the column `name` in an event. Returns `None` for NULL.
pub fn decode(name: &str, value: &Value, format: Format) -> Result<Option<String>> {
    let text = match (type_of(name), value) {
        (_, Value::Null) => return Ok(None),
        (None, Value::String(text)) => text.clone(),
        (None, value) => value.to_string(),
        (Some(kind), value) => {
            decode_typed(kind, value, format).with_context(|| format!("{name} is {value}"))?
        }
    };
    Ok(Some(text))
}

fn decode_typed(kind: Type, value: &Value, format: Format) -> Result<String> {
    let text = || value.as_str().context("expected a string");
    Ok(match (kind, format) {
        (Type::Numeric, Format::Json) | (Type::Uuid, _) => text()?.to_owned(),
        (Type::Numeric, Format::Debezium) => decimal(&STANDARD.decode(text()?)?)?,
        (Type::Timestamp, _) => {
            let time: jiff::Timestamp = text()?.parse()?;
            time.as_microsecond().to_string()
        }
        (Type::Boolean, _) => value.as_bool().context("expected a boolean")?.to_string(),
        (Type::Jsonb, Format::Json) | (Type::Array, _) => value.to_string(),
        (Type::Jsonb, Format::Debezium) => compact(text()?)?,
        (Type::Bytea, Format::Json) => {
            let digits = text()?.strip_prefix("\\x");
            digits.context("expected \\x")?.to_owned()
        }
        (Type::Bytea, Format::Debezium) => {
            let bytes = STANDARD.decode(text()?)?;
            let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
            digits.collect::<Vec<_>>().concat()
        }
    })
}

fn compact(json: &str) -> Result<String> {
    Ok(serde_json::from_str::<Value>(json)?.to_string())
}

/// Formats a big-endian two's complement integer with the scale 4.
fn decimal(bytes: &[u8]) -> Result<String> {
    let (first, rest) = bytes.split_first().context("expected at least one byte")?;
    ensure!(bytes.len() <= 16, "expected at most 16 bytes");
    let first = i128::from(i8::from_be_bytes([*first]));
    let rest = rest.iter();
    let unscaled = rest.fold(first, |number, byte| (number << 8) | i128::from(*byte));
    let (sign, size) = (if unscaled < 0 { "-" } else { "" }, unscaled.unsigned_abs());
    Ok(format!("{sign}{}.{:04}", size / 10_000, size % 10_000))
}

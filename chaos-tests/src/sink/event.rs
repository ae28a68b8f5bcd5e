//! Decodes what a target's client has read, as `docs/sink-formats.md`, `docs/sink-kafka.md` and
//! `docs/sink-files.md` describe it. Every table has the key `id`.

use anyhow::{Context as _, Result, bail};
use pgcapture_harness::targets::kafka::Record;
use serde_json::Value;

use super::{
    columns::{self, Format},
    rows::Cell,
};

const DEBEZIUM_UNCHANGED: &str = "__debezium_unavailable_value";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Op {
    Insert,
    Update,
    Delete,
    Read,
    Truncate,
    Resync,
    /// A Kafka record without a value. It removes its key regardless of versions.
    Tombstone,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub op: Op,
    pub version: u128,
    /// The Kafka partition, or 0 for other targets.
    pub partition: i64,
    /// The row's key, or 0 in an event that concerns the whole table.
    pub key: i64,
    /// The previous key, in the insert of a key change.
    pub old_key: Option<i64>,
    pub cells: Vec<(String, Cell)>,
}

impl Event {
    /// Returns an event without values.
    #[must_use]
    pub const fn new(op: Op, version: u128, key: i64) -> Self {
        Self {
            op,
            version,
            partition: 0,
            key,
            old_key: None,
            cells: Vec::new(),
        }
    }

    /// Decodes `op`, `version` and the key as the JSON and Parquet formats write them.
    pub fn of_fields(op: &str, version: &str, key: Option<i64>) -> Result<Self> {
        let op = match op {
            "insert" => Op::Insert,
            "update" => Op::Update,
            "delete" => Op::Delete,
            "read" => Op::Read,
            "truncate" => Op::Truncate,
            "resync" => Op::Resync,
            other => bail!("unknown op {other:?}"),
        };
        Self::with_key(op, version, key)
    }

    /// Decodes an event of the format `json`.
    pub fn of_json(json: &Value) -> Result<Self> {
        let text = |name| json.get(name).and_then(Value::as_str).unwrap_or_default();
        let id = |path| json.pointer(path).and_then(Value::as_i64);
        let mut event = Self::of_fields(text("op"), text("version"), id("/key/id"))?;
        event.old_key = id("/old/id").filter(|_| event.op == Op::Insert);
        event.cells = cells(json.get("new"), Format::Json)?;
        let unchanged = json.get("unchanged").and_then(Value::as_array);
        let unchanged = unchanged.into_iter().flatten().filter_map(Value::as_str);
        let unchanged = unchanged.map(|name| (name.to_owned(), Cell::Absent));
        event.cells.extend(unchanged);
        Ok(event)
    }

    /// Decodes a Kafka record in Debezium's format without the schema part.
    pub fn of_debezium(record: &Record) -> Result<Self> {
        let id = |key: &String| serde_json::from_str::<Value>(key).ok()?.get("id")?.as_i64();
        let (key, partition) = (record.key.as_ref().and_then(id), record.partition);
        let Some(value) = &record.value else {
            let event = Self::new(Op::Tombstone, 0, key.context("a tombstone has no key")?);
            return Ok(Self { partition, ..event });
        };
        let value: Value = serde_json::from_str(value)?;
        let op = match value.get("op").and_then(Value::as_str) {
            Some("c") => Op::Insert,
            Some("u") => Op::Update,
            Some("d") => Op::Delete,
            Some("r") => Op::Read,
            Some("t") => Op::Truncate,
            other => bail!("unknown op {other:?}"),
        };
        let version = record.headers.get("pgcapture.version");
        let mut event = Self::with_key(op, version.context("no version header")?, key)?;
        event.partition = partition;
        event.old_key = record.headers.get("__debezium.oldkey").and_then(id);
        event.cells = cells(value.get("after"), Format::Debezium)?;
        for (_, cell) in &mut event.cells {
            if matches!(cell, Cell::Text(text) if **text == *DEBEZIUM_UNCHANGED) {
                *cell = Cell::Absent;
            }
        }
        Ok(event)
    }

    fn with_key(op: Op, version: &str, key: Option<i64>) -> Result<Self> {
        let number = u128::from_str_radix(version, 16).ok();
        let number = number.filter(|_| version.len() == 24);
        let key = key.or(matches!(op, Op::Truncate | Op::Resync).then_some(0));
        Ok(Self::new(
            op,
            number.with_context(|| format!("invalid version {version:?}"))?,
            key.with_context(|| format!("{op:?} {version} has no key"))?,
        ))
    }
}

fn cells(row: Option<&Value>, format: Format) -> Result<Vec<(String, Cell)>> {
    let row = row.and_then(Value::as_object).into_iter().flatten();
    row.map(|(name, value)| {
        let text = columns::decode(name, value, format)?;
        Ok((name.clone(), Cell::of(text.as_deref())))
    })
    .collect()
}

//! A message received by the test consumer, with accessors for tests.

use std::{collections::BTreeMap, time::Instant};

use pgcapture_proto::pgcapture::{CaptureMessage, Change, Field, change::Operation, field};

use crate::{
    checker::{Delivery, Item},
    history::Event,
};

/// OIDs of the types that `text` decodes, besides integers. Other types are shown as hexadecimal
/// bytes.
const BOOL: u32 = 16;
const TEXTS: [u32; 7] = [18, 19, 25, 114, 1042, 1043, 142];

/// A message and the session that delivered it.
#[derive(Clone, Debug)]
pub struct Message {
    pub message: CaptureMessage,
    /// The consumer's session number, starting at 1.
    pub session: u32,
    /// The time of receipt.
    pub at: Instant,
}

impl Message {
    /// Returns the change if it belongs to `table`, in any schema.
    #[must_use]
    pub fn change(&self, table: &str) -> Option<&Change> {
        let change = self.message.change.as_ref();
        change.filter(|change| change.table == table)
    }

    /// Returns the new row if this change wrote one to `table`, as a map from column name to text
    /// value.
    #[must_use]
    pub fn row(&self, table: &str) -> Option<BTreeMap<String, Option<String>>> {
        let change = self.change(table).filter(|change| !change.new.is_empty())?;
        let columns = change.new.iter();
        Some(
            columns
                .map(|field| (field.name.clone(), text(field)))
                .collect(),
        )
    }

    /// Returns the marker number if this message is a marker.
    pub(super) fn mark(&self, prefix: &str) -> Option<u64> {
        let logical = self.message.logical.as_ref();
        let mark = logical.filter(|logical| logical.prefix == prefix)?;
        std::str::from_utf8(&mark.content).ok()?.parse().ok()
    }

    /// Converts the message to checker input. Returns `None` unless it is a gap or a change to the
    /// writer's tables.
    pub(super) fn as_delivery(&self) -> Option<Delivery> {
        let session = self.session;
        let item = match &self.message.change {
            Some(change) => Item::Change(event(change)?),
            None if self.message.gap.is_some() => Item::Declared,
            None => return None,
        };
        Some(Delivery { item, session })
    }
}

/// Converts a change to an `Event`, if it belongs to one of the writer's tables.
fn event(change: &Change) -> Option<Event> {
    let number = |fields: &[Field], name: &str| {
        let field = fields.iter().find(|field| field.name == name)?;
        text(field)?.parse().ok()
    };
    match (change.table.as_str(), change.op()) {
        ("world_rows", Operation::Delete) => {
            let key = number(&change.old, "id")?;
            Some(Event::Deleted { key })
        }
        ("world_rows", Operation::Insert | Operation::Update) => {
            let (key, by) = (number(&change.new, "id")?, number(&change.new, "txn")?);
            Some(Event::Written { key, by })
        }
        ("world_commits", _) => {
            let by = number(&change.new, "id")?;
            Some(Event::Committed { by })
        }
        _ => None,
    }
}

/// Formats a value as text. Integers, booleans and strings are decoded, and other types are shown
/// as `\x` followed by hexadecimal bytes.
#[must_use]
pub fn text(field: &Field) -> Option<String> {
    let bytes = match field.value.as_ref()? {
        field::Value::Text(text) => return Some(text.clone()),
        field::Value::Binary(bytes) => bytes,
    };
    let number = match (field.oid, bytes.as_ref()) {
        (20, bytes) => bytes.try_into().ok().map(i64::from_be_bytes),
        (21, bytes) => bytes.try_into().ok().map(i16::from_be_bytes).map(i64::from),
        (23, bytes) => bytes.try_into().ok().map(i32::from_be_bytes).map(i64::from),
        _ => None,
    };
    if let Some(number) = number {
        return Some(number.to_string());
    }
    if field.oid == BOOL {
        return Some((bytes.as_ref() == [1]).to_string());
    }
    let readable = std::str::from_utf8(bytes).ok();
    let hexadecimal = || {
        let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
        format!("\\x{}", digits.collect::<String>())
    };
    let readable = readable.filter(|_| TEXTS.contains(&field.oid));
    Some(readable.map_or_else(hexadecimal, str::to_owned))
}

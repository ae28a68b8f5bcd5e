//! Restores the column defaults that pgoutput in PostgreSQL 14 omits from a partition's old row.
//!
//! A row written before a column was added with a default does not store that column. pgoutput 14
//! reads a partition's row with the root table's definition, which lacks these defaults, and sends
//! NULL. That NULL is indistinguishable from a stored NULL. The `test_decoding` plugin reads the
//! same WAL record with the partition's definition, so its output distinguishes the two cases.

use std::collections::BTreeMap;

use bytes::BufMut as _;

use crate::decode::pgoutput::{ColumnValue, Message, Tuple};

/// A column that older rows of some partitions do not store.
#[derive(Clone, Debug, Default)]
pub struct ColumnDefault {
    /// The column name, quoted for SQL.
    pub quoted_name: String,
    /// The column's value in those rows, keyed by quoted partition name.
    pub values: BTreeMap<String, DefaultValue>,
}

/// A value in the form in which pgoutput would send it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DefaultValue {
    /// The result of the type's send function.
    Binary(Vec<u8>),
    /// The result of the type's output function.
    Text(String),
}

/// The `ColumnDefault` entries of one partitioned table, by column name.
pub type Defaults = BTreeMap<String, ColumnDefault>;

/// An old row as `test_decoding` prints it.
#[derive(Debug, PartialEq, Eq)]
pub struct PrintedRow<'a> {
    partition: &'a str,
    /// The quoted names of the columns that are not NULL.
    columns: Vec<&'a str>,
}

impl<'a> PrintedRow<'a> {
    /// Parses the line of an UPDATE or DELETE from which all string literals were removed.
    #[must_use]
    pub fn parse(line: &'a str) -> Option<Self> {
        let (partition, rest) = split_unquoted(line.strip_prefix("table ")?, ": ")?;
        let update = rest.strip_prefix("UPDATE: old-key:");
        let mut rest = update
            .or_else(|| rest.strip_prefix("DELETE:"))?
            .trim_start();
        let mut columns = Vec::new();
        while !rest.is_empty() && !rest.starts_with("new-tuple:") {
            let (name, typed) = split_unquoted(rest, "[")?;
            let (_, value) = split_unquoted(typed, "]:")?;
            columns.push(name);
            rest = value.split_once(' ').map_or("", |(_, next)| next);
        }
        Some(Self { partition, columns })
    }
}

/// Splits at the first separator outside double quotes.
fn split_unquoted<'a>(text: &'a str, separator: &str) -> Option<(&'a str, &'a str)> {
    let mut splits = text
        .match_indices(separator)
        .filter_map(|(at, _)| text.split_at_checked(at));
    let (before, rest) =
        splits.find(|(before, _)| before.matches('"').count().is_multiple_of(2))?;
    Some((before, rest.strip_prefix(separator)?))
}

/// An UPDATE or DELETE whose old row has NULL in a column with a default.
#[derive(Debug)]
pub struct AmbiguousRow<'a> {
    message: &'a [u8],
    old: Tuple<'a>,
    /// The NULL columns that have a default, by column index.
    nulls: BTreeMap<usize, &'a ColumnDefault>,
}

impl<'a> AmbiguousRow<'a> {
    /// Returns `None` if the message needs no correction. `description` is the Relation message of
    /// the table.
    #[must_use]
    pub fn find(message: &'a [u8], description: &[u8], defaults: &'a Defaults) -> Option<Self> {
        let old = match Message::parse(message) {
            Ok(Message::Update(update)) => update.old?.tuple(),
            Ok(Message::Delete(delete)) => delete.old.tuple(),
            Ok(_) | Err(_) => return None,
        };
        let Ok(Message::Relation(relation)) = Message::parse(description) else {
            return None;
        };
        let columns = relation.columns().zip(old.columns()).enumerate();
        let nulls: BTreeMap<_, _> = columns
            .filter(|(_, (_, value))| *value == ColumnValue::Null)
            .filter_map(|(at, (column, _))| Some((at, defaults.get(column.name)?)))
            .collect();
        (!nulls.is_empty()).then_some(Self {
            message,
            old,
            nulls,
        })
    }

    /// Returns the message with the default in each ambiguous column that is not NULL in `printed`.
    /// Returns `None` if the partition whose default applies cannot be determined.
    #[must_use]
    pub fn complete(&self, printed: &PrintedRow<'_>) -> Option<Vec<u8>> {
        // The message type, the relation, the tuple type and the number of columns.
        let (head, mut rest) = self.message.split_at_checked(8)?;
        let mut completed = head.to_vec();
        for (at, value) in self.old.columns().enumerate() {
            let length = match value {
                ColumnValue::Null | ColumnValue::Unchanged => 1,
                ColumnValue::Text(bytes) | ColumnValue::Binary(bytes) => 5 + bytes.len(),
            };
            let sent = rest.split_off(..length)?;
            match self.nulls.get(&at) {
                Some(column) if printed.columns.contains(&column.quoted_name.as_str()) => {
                    column.value_in(printed.partition)?.put(&mut completed);
                }
                Some(_) | None => completed.put_slice(sent),
            }
        }
        completed.put_slice(rest);
        Some(completed)
    }
}

impl ColumnDefault {
    fn value_in(&self, partition: &str) -> Option<&DefaultValue> {
        // The partition may have been renamed since the change. Accept a default that all
        // partitions share.
        self.values.get(partition).or_else(|| {
            let mut values = self.values.values();
            values
                .next()
                .filter(|first| values.all(|other| other == *first))
        })
    }
}

impl DefaultValue {
    fn put(&self, message: &mut Vec<u8>) {
        let (kind, bytes) = match self {
            Self::Binary(bytes) => (b'b', bytes.as_slice()),
            Self::Text(text) => (b't', text.as_bytes()),
        };
        message.put_u8(kind);
        message.put_u32(bytes.len() as u32);
        message.put_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_types_with_separators_are_parsed() {
        let line = r#"table s."a: b": UPDATE: old-key: id[integer]:1 "x[ y"[timestamp with time zone[]]: d["t]:"]:B new-tuple: zone[integer]:2"#;
        let printed = PrintedRow::parse(line).unwrap();
        assert_eq!(printed.partition, r#"s."a: b""#);
        assert_eq!(printed.columns, ["id", r#""x[ y""#, "d"]);
        assert_eq!(PrintedRow::parse("table s.t: INSERT: id[integer]:1"), None);
    }
}

//! The schema with which a table was last written, and what a difference from it means for readers.
//!
//! Shapes are committed together with the data, so a change is also noticed across a restart.

use pgcapture_engine::{
    dump::TableName,
    sink::table::{Column, Exactness, SWITCHED, Table},
};
use pgcapture_values::oid;
use serde::{Deserialize, Serialize};

use super::field::Field;

/// Stored as JSON, so fields may only be added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Shape {
    pub(super) name: TableName,
    pub(super) oid: u32,
    /// The source's incarnation, to which the OIDs and column numbers belong.
    #[serde(default)]
    pub(super) incarnation: u16,
    /// The names of the key's fields, or of its columns in a JSON format. They are sorted.
    pub(super) key: Vec<String>,
    /// The sorted numbers of the key's columns. Empty if any is unknown.
    #[serde(default)]
    pub(super) key_numbers: Vec<u32>,
    /// Empty unless the format is Parquet.
    pub(super) fields: Vec<Field>,
}

/// How the rows in earlier files relate to a new shape.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Transition {
    /// They stay valid. The columns with these indexes are new, and their value in those rows is known.
    Compatible { added: Vec<usize> },
    /// Only a resync can bring them up to date, for this reason.
    Stale(String),
}

impl Shape {
    pub(super) fn new(table: &Table, fields: &[(usize, Field)], before: Option<&Self>) -> Self {
        let key = fields.iter().filter(|(index, _)| table.key.contains(index));
        let mut key: Vec<_> = key.map(|(_, field)| field.name.clone()).collect();
        let columns = table.key.iter().filter_map(|it| table.columns.get(*it));
        let mut key_numbers: Vec<_> = columns.clone().map(|column| column.number).collect();
        if fields.is_empty() {
            key.extend(columns.map(|column| column.name.clone()));
            // A migration can drop a key and add it again.
            if let Some(before) = before.filter(|_| key.is_empty()) {
                key.clone_from(&before.key);
                key_numbers.clone_from(&before.key_numbers);
            }
        }
        key.sort_unstable();
        key_numbers.sort_unstable();
        if key_numbers.contains(&0) {
            key_numbers.clear();
        }
        let mut fields: Vec<_> = fields.iter().map(|(_, field)| field.clone()).collect();
        // Keep the earlier field of a column of unknown type: earlier files have its values, and it may be renamed.
        let is_untyped = |field: &&Field| {
            let mut untyped = table.columns.iter().filter(|it| it.type_oid == 0);
            untyped.any(|it| it.name == field.name)
        };
        if let Some(before) = before.filter(|_| !fields.is_empty()) {
            fields.extend(before.fields.iter().filter(is_untyped).cloned());
        }
        Self {
            name: table.name.clone(),
            oid: table.oid,
            incarnation: table.incarnation,
            key,
            key_numbers,
            fields,
        }
    }
}

/// Returns whether a column keeps its values. `varchar` and `text` have the same ones.
fn has_same_type(before: &Field, after: &Field) -> bool {
    let values = |field: &Field| match field.type_oid {
        oid::VARCHAR => (oid::TEXT, field.scalar, field.is_list),
        oid => (oid, field.scalar, field.is_list),
    };
    let has_details = before.number != 0 && after.number != 0;
    values(before) == values(after) && (!has_details || before.mask == after.mask)
}

/// Returns whether a field is new. Fails with a resync reason if earlier files cannot be combined with the field.
fn is_added(
    (before, after): (&Shape, &Shape),
    field: &Field,
    column: &Column,
    exactness: Exactness,
) -> Result<bool, String> {
    let stale = |what: &str| Err(format!("the column \"{}\" {what}", column.name));
    let has_number = |it: &Field| it.number == field.number;
    if let Some(earlier) = before.fields.iter().find(|it| it.name == field.name) {
        if !has_same_type(earlier, field) {
            return stale("has a new type");
        }
        if has_number(earlier) || earlier.number == 0 || field.number == 0 {
            return Ok(false);
        }
        // The number may come from a catalog that is newer than the rows.
        if exactness != Exactness::Exact {
            return stale("was dropped and added again");
        }
    }
    let is_gone = |it: &Field| after.fields.iter().all(|other| other.name != it.name);
    let mut earlier = before.fields.iter();
    if field.number == 0 || earlier.any(|it| has_number(it) || (it.number == 0 && is_gone(it))) {
        return stale("was or may have been renamed");
    }
    // PostgreSQL gives a new column the highest number.
    if before.fields.iter().any(|it| it.number > field.number) {
        return stale("existed before, but is not in the latest files");
    }
    if column.existing_rows_value.is_none() && column.may_fill_existing_rows() {
        return stale("was added with a default that the stream lacks");
    }
    Ok(true)
}

/// Compares a table's shape with the last shapes of its name and of its OID.
pub(super) fn transition(
    (by_name, by_oid): (Option<&Shape>, Option<&Shape>),
    after: &Shape,
    table: &Table,
    fields: &[(usize, Field)],
) -> Transition {
    let mut added = Vec::new();
    // After a switchover, the shape of the table's former name has another OID, so `by_oid` misses it.
    let is_unseen_rename = table.is_renamed && table.incarnation > 0 && by_oid.is_none();
    if is_unseen_rename || by_oid.is_some_and(|before| before.name != after.name) {
        return Transition::Stale("the table was renamed".to_owned());
    }
    let Some(before) = by_name else {
        return Transition::Compatible { added };
    };
    if before.incarnation != after.incarnation {
        // A failover of PostgreSQL also starts an incarnation, and keeps the OIDs.
        let is_same =
            (before.oid, &before.key, &before.fields) == (after.oid, &after.key, &after.fields);
        return match is_same && table.exactness != Exactness::Exact {
            true => Transition::Compatible { added },
            false => Transition::Stale(SWITCHED.to_owned()),
        };
    }
    // A shape without an OID was written while the catalog had no table of this name.
    if before.oid != after.oid && after.oid != 0 {
        return Transition::Stale("another table took its name".to_owned());
    }
    let has_other_format = before.fields.is_empty() != after.fields.is_empty();
    let was_keyless_json = before.fields.is_empty() && before.key.is_empty();
    if before == after || has_other_format || was_keyless_json {
        return Transition::Compatible { added };
    }
    let columns = fields
        .iter()
        .filter_map(|(index, field)| Some((*index, field, table.columns.get(*index)?)));
    for (index, field, column) in columns {
        match is_added((before, after), field, column, table.exactness) {
            Ok(is_added) => added.extend(is_added.then_some(index)),
            Err(reason) => return Transition::Stale(reason),
        }
    }
    let has_numbers = !before.key_numbers.is_empty() && !after.key_numbers.is_empty();
    match before.key == after.key && (!has_numbers || before.key_numbers == after.key_numbers) {
        true => Transition::Compatible { added },
        false => Transition::Stale("the table has a new key".to_owned()),
    }
}

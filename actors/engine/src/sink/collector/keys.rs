//! Follows a table's key through a migration, to notice when the target's rows no longer have the source's keys.

use std::collections::BTreeMap;

use pgcapture_proto::pgcapture::{ColumnSchema, TableSchema};
use pgcapture_values::oid;

use crate::sink::table::numeric_scale;

/// What a session knows about the key of one table.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyHistory {
    /// The columns of the table's latest key in their order. A migration may have dropped that key since.
    columns: Vec<String>,
    /// One of `columns` was dropped or renamed while the table had no key. Another column may take its name.
    has_lost_column: bool,
    state: State,
}

/// Whether the table still has a key after the last DDL statement. A row cannot show this, because it
/// may already carry a key that is added later.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Kept,
    Dropped,
    /// Rows or the format of the key's columns have changed since the key was dropped.
    DroppedAndChanged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyChange {
    /// The key has other columns, or they have other names or another order.
    Columns,
    /// Some rows may have other key values in the target, even if the key has the same columns.
    Values,
}

impl KeyHistory {
    pub(super) fn of(schema: &TableSchema) -> Self {
        let key = schema.columns.iter().filter(|it| it.key_position > 0);
        let key: BTreeMap<_, _> = key.map(|it| (it.key_position, it.name.clone())).collect();
        Self {
            columns: key.into_values().collect(),
            ..Self::default()
        }
    }

    pub(super) fn is_dropped(&self) -> bool {
        self.state != State::Kept
    }

    pub(super) fn note_row(&mut self) {
        if self.state == State::Dropped {
            self.state = State::DroppedAndChanged;
        }
    }

    /// Returns the history after `schema` has replaced `previous`.
    pub(super) fn next(
        &self,
        previous: &TableSchema,
        schema: &TableSchema,
        is_statement: bool,
    ) -> (Self, Option<KeyChange>) {
        let mut next = Self::of(schema);
        if self.columns.is_empty() {
            return (next, None);
        }
        let is_reformatted = self.columns.iter().any(|name| {
            let versions = column(previous, name).zip(column(schema, name));
            versions.is_some_and(|(before, after)| is_reformatted(before, after))
        });
        let has_key = !next.columns.is_empty();
        next.state = match self.state {
            _ if has_key && is_statement => State::Kept,
            _ if !has_key && is_reformatted => State::DroppedAndChanged,
            State::Kept if is_statement => State::Dropped,
            state @ (State::Kept | State::Dropped | State::DroppedAndChanged) => state,
        };
        let change = if !has_key {
            next.columns.clone_from(&self.columns);
            let is_missing = |name: &String| column(schema, name).is_none();
            next.has_lost_column = self.has_lost_column || self.columns.iter().any(is_missing);
            None
        } else if is_statement && self.state == State::DroppedAndChanged {
            Some(KeyChange::Values)
        } else if next.columns != self.columns || self.has_lost_column {
            Some(KeyChange::Columns)
        } else {
            is_reformatted.then_some(KeyChange::Values)
        };
        (next, change)
    }
}

fn column<'a>(schema: &'a TableSchema, name: &str) -> Option<&'a ColumnSchema> {
    schema.columns.iter().find(|it| it.name == name)
}

/// Returns whether a type change makes some sink format write the same stored values differently. Type
/// changes that rewrite the table are not covered, because rewrites are reported separately.
fn is_reformatted(before: &ColumnSchema, after: &ColumnSchema) -> bool {
    let [was, is] = [before.type_modifier, after.type_modifier];
    let decimals = |modifier: i32| u32::try_from(modifier).unwrap_or(6);
    match (before.base_type_oid, after.base_type_oid) {
        (oid::TIMESTAMP, oid::TIMESTAMPTZ)
        | (oid::TIMESTAMPTZ, oid::TIMESTAMP)
        | (oid::CIDR, oid::INET) => true,
        // Debezium's format has milliseconds for up to three decimals.
        (oid::TIME, oid::TIME) | (oid::TIMESTAMP, oid::TIMESTAMP) => {
            (decimals(was) <= 3) != (decimals(is) <= 3)
        }
        (oid::TIMESTAMPTZ, oid::TIMESTAMPTZ) => decimals(was) != decimals(is),
        (oid::NUMERIC, oid::NUMERIC) => numeric_scale(was) != numeric_scale(is),
        _ => false,
    }
}

//! Infers key columns and unchanged TOASTed columns from the changes seen so far.
//!
//! Changes from older nodes, and from segments that they wrote, do not carry this information.

use std::collections::HashMap;

use pgcapture_proto::pgcapture::{Change, Field, change::Operation, field};

/// Maximum number of cached tables. The cache is cleared when it grows beyond this.
const TABLES_MAX: usize = 10_000;

/// PostgreSQL never TOASTs a smaller value, so an UPDATE cannot omit one.
const TOAST_BYTES_MIN: usize = 20;

#[derive(Clone, Debug)]
struct Column {
    name: String,
    /// Whether the column has held a value large enough to be TOASTed.
    may_be_toasted: bool,
}

/// Columns and keys of each table, as inferred from its changes.
#[derive(Debug, Default)]
pub struct Guess {
    columns: HashMap<(String, String), Vec<Column>>,
    keys: HashMap<(String, String), Vec<String>>,
}

impl Guess {
    /// Returns the key and the unchanged columns of `change`. They are inferred only if the change
    /// does not report them.
    pub fn key_and_unchanged<'a>(&mut self, change: &'a Change) -> (Vec<&'a Field>, Vec<String>) {
        if !change.new.iter().chain(&change.old).any(|field| field.key) {
            let unchanged = self.unchanged(change);
            return (self.key(change), unchanged);
        }
        // An unchanged TOASTed key value is only in the old row.
        let is_new = |field: &&Field| change.new.iter().any(|it| it.name == field.name);
        let old = change.old.iter().filter(|field| !is_new(field));
        let key = change.new.iter().chain(old).filter(|field| field.key);
        (key.collect(), change.unchanged.clone())
    }

    /// Records the columns of `change` and returns those that it omitted as unchanged.
    pub fn unchanged(&mut self, change: &Change) -> Vec<String> {
        self.remember(change);
        let table = (change.schema.clone(), change.table.clone());
        let columns = self.columns.get(&table);
        let columns = columns.filter(|_| change.op() == Operation::Update);
        let is_sent = |column: &Column| change.new.iter().any(|it| it.name == column.name);
        // A missing column with only small values was dropped or renamed.
        let left_out = columns.into_iter().flatten();
        let left_out = left_out.filter(|it| it.may_be_toasted && !is_sent(it));
        left_out.map(|column| column.name.clone()).collect()
    }

    /// Returns the key: the columns of an earlier DELETE, otherwise `id`, otherwise the first
    /// column.
    #[must_use]
    pub fn key<'a>(&self, change: &'a Change) -> Vec<&'a Field> {
        if change.op() == Operation::Delete {
            return change.old.iter().collect();
        }
        let table = (change.schema.clone(), change.table.clone());
        let is_key = |field: &&Field| match self.keys.get(&table) {
            Some(names) => names.contains(&field.name),
            None => field.name == "id",
        };
        let key: Vec<_> = change.new.iter().filter(is_key).collect();
        if key.is_empty() {
            return change.new.first().into_iter().collect();
        }
        key
    }

    fn remember(&mut self, change: &Change) {
        if self.columns.len() > TABLES_MAX {
            self.columns.clear();
            self.keys.clear();
        }
        let table = (change.schema.clone(), change.table.clone());
        let names = |fields: &[Field]| fields.iter().map(|field| field.name.clone()).collect();
        if change.op() == Operation::Delete {
            self.keys.insert(table, names(&change.old));
            return;
        }
        let known = self.columns.entry(table).or_default();
        let was_apart = |name: &str| known.iter().any(|it| it.name == name && it.may_be_toasted);
        let seen = change.new.iter().map(|field| Column {
            name: field.name.clone(),
            may_be_toasted: size(field) >= TOAST_BYTES_MIN || was_apart(&field.name),
        });
        let seen: Vec<Column> = seen.collect();
        if change.op() == Operation::Insert || seen.len() > known.len() {
            *known = seen;
            return;
        }
        for column in known.iter_mut() {
            let now = seen.iter().find(|it| it.name == column.name);
            column.may_be_toasted = now.map_or(column.may_be_toasted, |now| now.may_be_toasted);
        }
    }
}

fn size(field: &Field) -> usize {
    match &field.value {
        Some(field::Value::Binary(bytes)) => bytes.len(),
        Some(field::Value::Text(text)) => text.len(),
        None => 0,
    }
}

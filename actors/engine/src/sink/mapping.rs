//! Applies a sink's rules to the rows of one table: the row filter, then column selection and masks.

use std::sync::Arc;

use hmac::{Hmac, Mac as _};
use pgcapture_values::{Value, growth, oid, text};
use sha2::Sha256;

use super::{
    cells::{Cell, Cells, CellsBuilder},
    error::SinkError,
    event::{Operation, Row},
    predicate::BoundPredicate,
    rules::{ColumnPattern, Mask, Rules},
    table::{Column, Table},
};
use crate::{
    apply::change::{self, Change, Field},
    codes::sink,
    decode::relations,
    dump::TableName,
    log::batch::MalformedBatch,
};

/// The key of the mask `hash`.
pub(super) type HashKey = Hmac<Sha256>;

/// The rules for one schema of one table.
#[derive(Debug)]
pub(super) struct Mapping {
    source: Table,
    pub(super) table: Arc<Table>,
    /// The source column and the mask of each column of `table`. `None` if rows pass unchanged.
    outputs: Option<Vec<(usize, Option<Mask>)>>,
    /// The source columns whose text can be far larger than their values, and that are written or hashed.
    growing: Vec<usize>,
    filters: Vec<BoundPredicate>,
    hash_key: Option<HashKey>,
}

/// The [growth] of a row's old and new values together.
pub(super) struct Growth {
    pub(super) bytes: usize,
    /// The column that grows most.
    pub(super) column: String,
    pub(super) is_key: bool,
}

/// What a sink writes for one change.
pub(super) enum Mapped {
    Nothing,
    One(Row),
    KeyChange([Row; 2]),
    /// A row that may be entering the row filter, but lacks unchanged TOASTed values. The first field is
    /// the delete of the row's former key, if the key changed.
    Incomplete(Option<Row>, Row),
    /// The row filter depends on a value that the change does not have.
    Undecided(Row),
    /// A delete from a table without a key, for which the row filter is undecided. It is not written,
    /// because that would reveal all its values.
    Withheld(TableName),
    /// A row whose text would not fit in memory. The columns with oversized values get the type `bytea`,
    /// or are absent if they are hashed.
    TooLong(Row, Growth),
}

impl Mapping {
    /// `lists_all_columns` is false for a schema that has only the columns of one DELETE.
    pub(super) fn new(
        source: Table,
        lists_all_columns: bool,
        rules: &Rules,
        hash_key: Option<&HashKey>,
    ) -> Result<Self, SinkError> {
        let mismatch = |reason: String| rule_mismatch(&source, &reason);
        // A DELETE that has only its key can reveal only a renamed key column, which may be hashed.
        let is_checked = lists_all_columns
            || source.columns.len() > source.key.len()
            || (source.oid != 0 && rules.needs_hash_key());
        let outputs = outputs(&source, rules, is_checked, lists_all_columns).map_err(mismatch)?;
        let filters = rules.filters.iter();
        let filters = filters.filter(|(it, _)| it.matches(&source.name.schema, &source.name.table));
        let filters = filters.map(|(_, predicate)| predicate.bind(&source, lists_all_columns));
        let filters = filters.collect::<Result<_, _>>().map_err(mismatch)?;
        let columns = outputs.iter().filter_map(|(index, mask)| {
            let column = source.columns.get(*index)?;
            Some(masked_column(column, mask.as_ref(), hash_key))
        });
        let output_of = |key: &usize| outputs.iter().position(|(index, _)| index == key);
        let table = Table {
            columns: columns.collect(),
            key: source.key.iter().filter_map(output_of).collect(),
            ..source.clone()
        };
        let is_changed =
            outputs.len() < source.columns.len() || outputs.iter().any(|(_, mask)| mask.is_some());
        let growing = outputs.iter().filter_map(|(index, mask)| {
            let column = source.columns.get(*index)?;
            let is_ordinary =
                growth::is_ordinary(column.base_type_oid) || !column.enum_labels.is_empty();
            (!is_ordinary && matches!(mask, None | Some(Mask::Hash))).then_some(*index)
        });
        Ok(Self {
            table: Arc::new(table),
            growing: growing.collect(),
            outputs: is_changed.then_some(outputs),
            filters,
            hash_key: hash_key.cloned(),
            source,
        })
    }

    /// Fails if a column is hashed but `mask_key` is not set. Only a removed (former) rule can cause this.
    pub(super) fn check_hash_key(&self) -> Result<(), SinkError> {
        let mut masks = self.outputs.iter().flatten();
        if self.hash_key.is_none() && masks.any(|it| it.1 == Some(Mask::Hash)) {
            let reason = "a removed hash still applies to pending changes; set mask_key until the sink has caught up";
            return Err(rule_mismatch(&self.source, reason));
        }
        Ok(())
    }

    /// Fails if a filter names an enum label that does not exist.
    pub(super) fn check_labels(&self) -> Result<(), SinkError> {
        let mut filters = self.filters.iter();
        let checked = filters.try_for_each(|filter| filter.check_labels(&self.source));
        checked.map_err(|reason| rule_mismatch(&self.source, &reason))
    }

    /// Also returns the [growth] of the values, which counts towards the size of a batch.
    pub(super) fn apply(
        &self,
        change: &Change<'_>,
        is_dumped: bool,
        growth_max: usize,
    ) -> Result<(Mapped, usize), MalformedBatch> {
        let old = self.old_cells(change)?;
        let (operation, new) = match change.operation {
            relations::Operation::Delete => (Operation::Delete, Cells::default()),
            _ if is_dumped => (Operation::Read, self.new_cells(change, &old)?),
            relations::Operation::Insert => (Operation::Insert, self.new_cells(change, &old)?),
            relations::Operation::Update => (Operation::Update, self.new_cells(change, &old)?),
        };
        let is_incomplete = change.is_incomplete_insert();
        self.map(operation, (new, old), is_incomplete, growth_max)
    }

    #[inline]
    fn map(
        &self,
        operation: Operation,
        (new, old): (Cells, Cells),
        is_incomplete: bool,
        growth_max: usize,
    ) -> Result<(Mapped, usize), MalformedBatch> {
        let of_column = |index: &usize| {
            self.growth(&new, *index)
                .saturating_add(self.growth(&old, *index))
        };
        let growth = self
            .growing
            .iter()
            .map(of_column)
            .fold(0, usize::saturating_add);
        if growth > growth_max {
            // The new values of a row that is outside the filter must not become a dead letter.
            if operation == Operation::Update && self.matches(&new) == Some(false) {
                let cells = (Cells::default(), self.former_row(&new, old));
                return self.map(Operation::Delete, cells, false, growth_max);
            }
            let largest = self.growing.iter().max_by_key(|index| of_column(index));
            let column = largest.and_then(|index| self.source.columns.get(*index));
            let growth = Growth {
                bytes: growth,
                column: column.ok_or(MalformedBatch)?.name.clone(),
                is_key: largest.is_some_and(|index| self.source.key.contains(index)),
            };
            let long = self
                .growing
                .iter()
                .copied()
                .filter(|index| of_column(index) > 0);
            let row = self.in_binary_format(operation, &new, &old, &long.collect::<Vec<_>>());
            return Ok((
                row.map_or(Mapped::Nothing, |row| Mapped::TooLong(row, growth)),
                0,
            ));
        }
        let mapped = match operation {
            Operation::Update => self.update(new, old),
            Operation::Delete => match self.matches(&old) {
                Some(false) => Mapped::Nothing,
                // The row may never have matched the filter, so write only its key.
                None if !self.source.key.is_empty() => {
                    Mapped::One(self.row(operation, new, self.key_only(&old)))
                }
                None => Mapped::Withheld(self.source.name.clone()),
                Some(true) => Mapped::One(self.row(operation, new, old)),
            },
            Operation::Insert | Operation::Read => match self.matches(&new) {
                Some(true) => match self.row(operation, new, Cells::default()) {
                    row if is_incomplete && row.new.has_absent() => Mapped::Incomplete(None, row),
                    row => Mapped::One(row),
                },
                Some(false) => Mapped::Nothing,
                None => Mapped::Undecided(self.row(operation, new, Cells::default())),
            },
        };
        Ok((mapped, growth))
    }

    fn growth(&self, cells: &Cells, index: usize) -> usize {
        match self.source.columns.get(index).zip(cells.get(index)) {
            Some((column, Cell::Binary(bytes))) => {
                growth::of(&self.source.types, column.type_oid, bytes)
            }
            _ => 0,
        }
    }

    /// Returns the row of [`Mapped::TooLong`], or `None` if the filter excludes the row. `long` lists
    /// source columns.
    fn in_binary_format(
        &self,
        operation: Operation,
        new: &Cells,
        old: &Cells,
        long: &[usize],
    ) -> Option<Row> {
        // Without its old row, an updated row may have been in the filter, unless its key rules that out.
        let key = (operation == Operation::Update && old.is_empty()).then(|| self.key_only(new));
        let is_filtered = |cells: &Cells| cells.is_empty() || self.matches(cells) == Some(false);
        if is_filtered(new) && is_filtered(key.as_ref().unwrap_or(old)) {
            return None;
        }
        let outputs = self.outputs.iter().flatten();
        let hashed = outputs.filter(|(index, mask)| mask.is_some() && long.contains(index));
        let hashed: Vec<usize> = hashed.map(|(index, _)| *index).collect();
        let [new, old] = [new, old].map(|cells| without(cells, |index| hashed.contains(&index)));
        let names = long
            .iter()
            .filter_map(|index| self.source.columns.get(*index));
        let names: Vec<&String> = names.map(|column| &column.name).collect();
        let mut table = Table::clone(&self.table);
        for column in &mut table.columns {
            if column.mask.is_none() && names.contains(&&column.name) {
                (column.type_oid, column.base_type_oid, column.is_array) =
                    (oid::BYTEA, oid::BYTEA, false);
            }
        }
        Some(Row {
            table: Arc::new(table),
            ..self.row(operation, new, old)
        })
    }

    /// Turns the row of [`Mapped::TooLong`] into an ordinary row without its long values.
    pub(super) fn without_long_values(&self, row: Row) -> Row {
        let is_long = |index: usize| row.table.columns.get(index) != self.table.columns.get(index);
        Row {
            table: Arc::clone(&self.table),
            new: without(&row.new, is_long),
            old: without(&row.old, is_long),
            ..row
        }
    }

    fn update(&self, new: Cells, old: Cells) -> Mapped {
        let mut key = self.source.key.iter();
        let is_key_change = !old.is_empty() && key.any(|index| old.get(*index) != new.get(*index));
        let (is_in, was_in) = match (self.filters.is_empty(), old.is_empty()) {
            (true, _) => (Some(true), Some(true)),
            (false, true) => (self.matches(&new), self.matches(&self.key_only(&new))),
            (false, false) => (self.matches(&new), self.matches(&old)),
        };
        let (delete, row) = match (is_in, was_in) {
            (None, _) => return Mapped::Undecided(self.row(Operation::Update, new, old)),
            (Some(false), Some(false)) => return Mapped::Nothing,
            (Some(false), _) => {
                let old = self.former_row(&new, old);
                return Mapped::One(self.row(Operation::Delete, Cells::default(), old));
            }
            (Some(true), Some(false)) => (None, self.row(Operation::Insert, new, Cells::default())),
            (Some(true), _) if is_key_change => {
                let mut delete = self.row(Operation::Delete, new, old);
                delete.is_key_change = true;
                let mut insert = delete.clone();
                insert.operation = Operation::Insert;
                (Some(delete), insert)
            }
            (Some(true), _) => (None, self.row(Operation::Update, new, old)),
        };
        if was_in != Some(true) && row.new.has_absent() {
            return Mapped::Incomplete(delete, row);
        }
        match delete {
            Some(delete) => Mapped::KeyChange([delete, row]),
            None => Mapped::One(row),
        }
    }

    /// Returns the old row of an update, or its key if PostgreSQL has omitted the row.
    fn former_row(&self, new: &Cells, old: Cells) -> Cells {
        if old.is_empty() {
            self.key_only(new)
        } else {
            old
        }
    }

    fn matches(&self, cells: &Cells) -> Option<bool> {
        let mut result = Some(true);
        for filter in &self.filters {
            match filter.matches(&self.source, cells) {
                Some(false) => return Some(false),
                Some(true) => {}
                None => result = None,
            }
        }
        result
    }

    fn key_only(&self, cells: &Cells) -> Cells {
        without(cells, |index| !self.source.key.contains(&index))
    }

    /// Returns one cell per column. `missing` gives the cell of a column that has no field.
    #[inline]
    fn cells<'a>(
        &self,
        mut fields: &[Field<'a>],
        missing: impl Fn(usize) -> Cell<'a>,
    ) -> Result<Cells, MalformedBatch> {
        let sizes = fields.iter().map(|field| match field.value {
            change::Value::Null => 0,
            change::Value::Binary(bytes) | change::Value::Text(bytes) => bytes.len(),
        });
        let mut cells = CellsBuilder::new(self.source.columns.len(), sizes.sum());
        for (index, column) in self.source.columns.iter().enumerate() {
            cells.push(match fields {
                [field, later @ ..] if field.name == column.name => {
                    fields = later;
                    cell(field.value)
                }
                _ => missing(index),
            });
        }
        fields
            .is_empty()
            .then(|| cells.finish())
            .ok_or(MalformedBatch)
    }

    fn new_cells(&self, change: &Change<'_>, old: &Cells) -> Result<Cells, MalformedBatch> {
        // An unchanged TOASTed key is in the old row.
        self.cells(&change.new, |index| match old.get(index) {
            Some(Cell::Null) | None => Cell::Absent,
            Some(known) => known,
        })
    }

    fn old_cells(&self, change: &Change<'_>) -> Result<Cells, MalformedBatch> {
        if change.old.is_empty() && change.operation != relations::Operation::Delete {
            return Ok(Cells::default());
        }
        // The old row omits NULLs. The schema cannot prove that it is whole: the catalog may be newer
        // than the row, and a partition does not inherit REPLICA IDENTITY FULL.
        let is_whole = change.old.iter().any(|field| !field.is_key)
            || (self.source.has_full_identity && repeats_key(change));
        let missing = match is_whole || self.source.key.is_empty() {
            true => Cell::Null,
            false => Cell::Absent,
        };
        self.cells(&change.old, |_| missing)
    }

    fn row(&self, operation: Operation, new: Cells, old: Cells) -> Row {
        Row {
            table: Arc::clone(&self.table),
            operation,
            new: self.project(new),
            old: self.project(old),
            is_key_change: false,
        }
    }

    fn project(&self, cells: Cells) -> Cells {
        let Some(outputs) = self.outputs.as_ref().filter(|_| !cells.is_empty()) else {
            return cells;
        };
        let mut projected = CellsBuilder::new(outputs.len(), 0);
        for (index, mask) in outputs {
            let cell = cells.get(*index).unwrap_or(Cell::Absent);
            let value = || self.source.value(self.source.columns.get(*index)?, cell);
            let hashed;
            projected.push(match mask {
                None => cell,
                Some(Mask::Null) => Cell::Null,
                Some(Mask::Constant(text)) => Cell::Binary(text.as_bytes()),
                Some(Mask::Hash) => match value() {
                    None => Cell::Absent,
                    Some(Value::Null) => Cell::Null,
                    Some(value) => {
                        let mut text = String::new();
                        text::write(&self.source.types, value, &mut text);
                        hashed = hash(self.hash_key.as_ref(), &text);
                        let hex = hashed.as_ref().map(String::as_bytes);
                        hex.map_or(Cell::Null, Cell::Binary)
                    }
                },
            });
        }
        projected.finish()
    }
}

/// Returns whether an update has an old row although its key is unchanged and too short to be TOASTed. PostgreSQL sends that only
/// under `REPLICA IDENTITY FULL`.
fn repeats_key(change: &Change<'_>) -> bool {
    const INLINE_BYTES_MAX: usize = 16;
    let is_repeated = |old: &Field<'_>| match old.value {
        change::Value::Binary(bytes) | change::Value::Text(bytes)
            if bytes.len() <= INLINE_BYTES_MAX =>
        {
            change
                .new
                .iter()
                .any(|it| it.name == old.name && it.value == old.value)
        }
        change::Value::Null | change::Value::Binary(_) | change::Value::Text(_) => false,
    };
    change.operation == relations::Operation::Update && change.old.iter().all(is_repeated)
}

/// Makes the cells at some indexes absent. A row that does not exist stays empty.
fn without(cells: &Cells, is_removed: impl Fn(usize) -> bool) -> Cells {
    if cells.is_empty() {
        return Cells::default();
    }
    let keep = |(index, cell)| {
        if is_removed(index) {
            Cell::Absent
        } else {
            cell
        }
    };
    cells.iter().enumerate().map(keep).collect()
}

fn rule_mismatch(table: &Table, reason: &str) -> SinkError {
    let message = format!("the sink's rules do not apply to {}: {reason}", table.name);
    SinkError::new(&sink::RULE_MISMATCH, message)
}

const fn cell(value: change::Value<'_>) -> Cell<'_> {
    match value {
        change::Value::Null => Cell::Null,
        change::Value::Binary(bytes) => Cell::Binary(bytes),
        change::Value::Text(bytes) => Cell::Text(bytes),
    }
}

fn hash(key: Option<&HashKey>, text: &str) -> Option<String> {
    let digest = key?.clone().chain_update(text).finalize().into_bytes();
    Some(hex::encode(digest))
}

/// Returns the columns that the sink writes, with their masks.
fn outputs(
    table: &Table,
    rules: &Rules,
    is_checked: bool,
    lists_all_columns: bool,
) -> Result<Vec<(usize, Option<Mask>)>, String> {
    let applies = |it: &&ColumnPattern| it.table.matches(&table.name.schema, &table.name.table);
    let masked = rules.masks.iter().map(|(pattern, _)| pattern);
    let named = rules
        .columns
        .iter()
        .chain(&rules.exclude_columns)
        .chain(masked);
    for pattern in named.filter(applies) {
        if is_checked && pattern.is_literal() && table.position(&pattern.column).is_none() {
            let advice = match lists_all_columns {
                true => "",
                false => {
                    ", or it is NULL in a deleted row that precedes a migration; in that case write the rule's schema as *"
                }
            };
            return Err(format!(
                "the table has no column \"{}\"{advice}",
                pattern.column
            ));
        }
    }
    let keeps_all = !rules.lists_columns_of(&table.name);
    let mut outputs = Vec::new();
    for (index, column) in table.columns.iter().enumerate() {
        let names = |pattern: &ColumnPattern| applies(&pattern) && pattern.column == column.name;
        let mask = rules.masks.iter().find(|(pattern, _)| names(pattern));
        let mask = mask.map(|(_, mask)| mask.clone());
        let is_excluded = rules.exclude_columns.iter().any(names);
        let is_key = table.key.contains(&index);
        if is_key && (is_excluded || mask.as_ref().is_some_and(|it| *it != Mask::Hash)) {
            let name = &column.name;
            return Err(format!(
                "the key column \"{name}\" can be hashed, but not removed or blanked"
            ));
        }
        if is_key || (!is_excluded && (keeps_all || rules.columns.iter().any(names))) {
            outputs.push((index, mask));
        }
    }
    match outputs.is_empty() && !table.columns.is_empty() {
        true => Err("no column is left".to_owned()),
        false => Ok(outputs),
    }
}

fn masked_column(column: &Column, mask: Option<&Mask>, hash_key: Option<&HashKey>) -> Column {
    let as_text = |mask, existing_rows_value| Column {
        name: column.name.clone(),
        number: column.number,
        type_oid: oid::TEXT,
        type_name: "text".to_owned(),
        base_type_oid: oid::TEXT,
        type_modifier: -1,
        is_not_null: column.is_not_null,
        existing_rows_value,
        mask: Some(mask),
        ..Column::default()
    };
    match mask {
        None => column.clone(),
        Some(Mask::Null) => Column {
            is_not_null: false,
            default_expression: None,
            existing_rows_value: None,
            mask: Some("null".to_owned()),
            ..column.clone()
        },
        Some(Mask::Constant(text)) => {
            let digest = hex::encode(<Sha256 as sha2::Digest>::digest(text));
            as_text(format!("constant {digest}"), Some(text.clone()))
        }
        Some(Mask::Hash) => {
            let existing = column.existing_rows_value.as_ref();
            let mask = format!("hash {} {}", column.type_oid, column.type_modifier);
            match existing {
                // The sink's text for this type may differ from PostgreSQL's, so the hash is unknown.
                Some(_) if !column.has_portable_text() => Column {
                    hides_existing_rows_value: true,
                    ..as_text(mask, None)
                },
                _ => as_text(mask, existing.and_then(|text| hash(hash_key, text))),
            }
        }
    }
}

//! Groups the changes of one replica transaction into bulk statements.
//!
//! Readers of the replica see only a transaction's final state, so changes can be reordered as long
//! as the result is the same. Changes to the same row keep their order. Changes to different rows
//! may be reordered. Changes of the same kind are collected in a group, and each group becomes one
//! statement.
//!
//! # Invariants
//!
//! - A table's groups are written in order. A change is never added to a group that precedes
//!   another group with a change to the same row.
//! - Changes keep the change log's order in a table where rows with different keys can conflict
//!   ([`Table::is_strict`]). No change is reordered across a change to a table with triggers.
//! - If a group's assumptions are wrong, its statement fails or affects an unexpected number of
//!   rows. The caller then rolls back and applies the changes row by row.

use std::{collections::HashMap, mem, ops::Range};

use super::{
    change::{Change, Value},
    plan::{BulkStatement, Plan, SchemaMismatch, Statement},
    table::Table,
};
use crate::decode::relations::Operation;

/// Minimum number of rows for which one bulk statement is cheaper than one statement per row.
const BULK_ROWS_MIN: usize = 3;
/// A larger row is written on its own, because grouping would only add a copy.
const ROW_BYTES_MAX: usize = 64 << 10;
/// Maximum number of prepared statements that a session keeps.
const STATEMENTS_MAX: u32 = 2_000;
/// A buffer that a large row has grown is reduced to this size after use.
pub const RETAINED_BYTES_MAX: usize = 2 << 20;

/// Receives statements in execution order.
pub trait StatementSink {
    /// Runs a statement. `values` holds its length-prefixed parameters (length -1 is NULL). `texts`
    /// lists the indexes of the parameters in text format.
    fn run(&mut self, statement: &Statement, texts: &[usize], values: &[u8], row_count: usize);

    /// Runs a COPY of `rows`, which are in binary format.
    fn copy(&mut self, statement: &Statement, rows: &[u8], row_count: usize);
}

/// The result of adding a change to the planner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddOutcome {
    /// The change was added to a group.
    Accepted,
    /// The caller must drain the pending changes, then add this change again.
    DrainFirst,
    /// The table is unknown. The caller must register it, then add the change again.
    NeedsTable,
    /// The change omits a column whose default runs owner-controlled code. The caller must register
    /// the table with a guard, then add the change again.
    NeedsGuard,
    /// The replica lacks the table or a column.
    SchemaMismatch(SchemaMismatch),
}

/// Collects and groups the changes of one replica transaction.
#[derive(Debug, Default)]
pub struct Planner {
    table_indexes: HashMap<String, usize>,
    tables: Vec<TableState>,
    /// Indexes of the tables that have groups, in the order of their first change.
    pending: Vec<usize>,
    /// Whether the last change was to a table with triggers.
    is_ordered: bool,
    bytes: usize,
    statement_count: u32,
    scratch: Scratch,
    name: String,
}

/// A table with its cached plans and pending changes.
#[derive(Debug, Default)]
struct TableState {
    /// `None` if the table does not exist on the replica.
    table: Option<Table>,
    plans: Vec<Plan>,
    groups: Vec<Group>,
    /// Groups before this index accept no more changes.
    first_open_group: usize,
    /// For each key, the group and row index of its latest change.
    rows: HashMap<Box<[u8]>, (usize, usize)>,
}

/// Changes that share a plan and can be written by one statement.
#[derive(Debug)]
struct Group {
    plan: usize,
    rows: Vec<Range<usize>>,
    values: Vec<u8>,
    texts: Vec<usize>,
}

/// Reusable buffers for the encoded parameters of one change.
#[derive(Debug, Default)]
struct Scratch {
    values: Vec<u8>,
    /// End offset of each parameter in `values`.
    ends: Vec<usize>,
    texts: Vec<usize>,
    key: Vec<u8>,
}

impl Planner {
    pub fn add(&mut self, change: &Change<'_>) -> AddOutcome {
        let Some(index) = self.table_index(change.schema, change.table) else {
            return AddOutcome::NeedsTable;
        };
        let Some(known) = self.tables.get_mut(index) else {
            return AddOutcome::NeedsTable;
        };
        let Some(table) = &known.table else {
            return AddOutcome::SchemaMismatch(SchemaMismatch::TableMissing);
        };
        if needs_guard(table, change) {
            return AddOutcome::NeedsGuard;
        }
        if (table.has_triggers || self.is_ordered) && !self.pending.is_empty() {
            return AddOutcome::DrainFirst;
        }
        self.is_ordered = table.has_triggers;
        let plan = match plan_of(table, &mut known.plans, &mut self.statement_count, change) {
            Ok(plan) => plan,
            Err(mismatch) => return AddOutcome::SchemaMismatch(mismatch),
        };
        if known.groups.is_empty() {
            self.pending.push(index);
        }
        self.bytes += known.add_to_group(plan, change, &mut self.scratch);
        AddOutcome::Accepted
    }

    /// Writes a single change immediately, ignoring the pending groups.
    ///
    /// # Errors
    ///
    /// Returns [`SchemaMismatch`] if the replica lacks the table or a column.
    pub fn write_one(
        &mut self,
        change: &Change<'_>,
        out: &mut impl StatementSink,
    ) -> Result<(), SchemaMismatch> {
        let index = self.table_index(change.schema, change.table);
        let known = index.and_then(|index| self.tables.get_mut(index));
        let known = known.ok_or(SchemaMismatch::TableMissing)?;
        let table = known.table.as_ref().ok_or(SchemaMismatch::TableMissing)?;
        let plan = plan_of(table, &mut known.plans, &mut self.statement_count, change)?;
        if let Some(plan) = known.plans.get(plan) {
            self.scratch.fill(plan, change);
            let Scratch { texts, values, .. } = &self.scratch;
            out.run(&plan.one, texts, values, 1);
            self.scratch.shrink();
        }
        Ok(())
    }

    /// Registers a table's definition. `None` records that the replica has no such table.
    pub fn register_table(&mut self, schema: &str, name: &str, table: Option<Table>) {
        self.table_indexes
            .insert(full_name(schema, name), self.tables.len());
        self.tables.push(TableState {
            table,
            ..TableState::default()
        });
    }

    /// Returns a registered table: `None` if it was never registered, `Some(None)` if the replica
    /// lacks it.
    #[must_use]
    pub fn table(&mut self, schema: &str, name: &str) -> Option<Option<&Table>> {
        let index = self.table_index(schema, name)?;
        self.tables.get(index).map(|known| known.table.as_ref())
    }

    /// Clears all cached tables and statements, because the schema may have changed. No changes may
    /// be pending.
    pub fn clear_cache(&mut self) {
        let statement_count = self.statement_count;
        *self = Self::default();
        // Keep the counter, so that statement IDs are never reused.
        self.statement_count = statement_count;
    }

    /// Returns whether so many statements were built since ID `first` that the session should
    /// deallocate them.
    #[must_use]
    pub const fn has_many_statements(&self, first: u32) -> bool {
        self.statement_count - first > STATEMENTS_MAX
    }

    /// Returns the number of statements built so far.
    #[must_use]
    pub const fn statement_count(&self) -> u32 {
        self.statement_count
    }

    /// Returns the size of the pending changes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Writes all pending groups to `out`.
    pub fn drain(&mut self, out: &mut impl StatementSink) {
        // The scratch buffer still holds the last row, which may be large.
        self.scratch.shrink();
        for index in mem::take(&mut self.pending) {
            let Some(known) = self.tables.get_mut(index) else {
                continue;
            };
            for group in known.groups.drain(..) {
                if let Some(plan) = known.plans.get(group.plan) {
                    group.write(plan, &mut self.scratch.values, out);
                }
            }
            known.first_open_group = 0;
            known.rows.clear();
        }
        self.scratch.shrink();
        self.is_ordered = false;
        self.bytes = 0;
    }

    /// Discards all pending changes.
    pub fn discard(&mut self) {
        for index in mem::take(&mut self.pending) {
            if let Some(known) = self.tables.get_mut(index) {
                known.groups.clear();
                known.first_open_group = 0;
                known.rows.clear();
            }
        }
        self.is_ordered = false;
        self.bytes = 0;
    }

    fn table_index(&mut self, schema: &str, name: &str) -> Option<usize> {
        self.name.clear();
        self.name.push_str(schema);
        self.name.push('\0');
        self.name.push_str(name);
        self.table_indexes.get(self.name.as_str()).copied()
    }
}

/// Returns whether a change to an unguarded table would run owner-controlled code in a column
/// default.
#[must_use]
pub fn needs_guard(table: &Table, change: &Change<'_>) -> bool {
    let is_omitted = |name: &String| change.new.iter().all(|field| field.name != name);
    change.operation == Operation::Insert
        && change.new.len() < table.columns.len()
        && table.unsafe_defaults.iter().any(is_omitted)
}

/// NUL is a safe separator: it is the only character that PostgreSQL forbids in names.
fn full_name(schema: &str, name: &str) -> String {
    format!("{schema}\0{name}")
}

fn plan_of(
    table: &Table,
    plans: &mut Vec<Plan>,
    statement_count: &mut u32,
    change: &Change<'_>,
) -> Result<usize, SchemaMismatch> {
    if let Some(known) = plans.iter().position(|plan| plan.matches(table, change)) {
        return Ok(known);
    }
    plans.push(Plan::new(table, change, || {
        *statement_count += 1;
        *statement_count
    })?);
    Ok(plans.len() - 1)
}

impl TableState {
    /// Adds a change to a group where it preserves the required order, and returns its size in
    /// bytes.
    fn add_to_group(&mut self, at: usize, change: &Change<'_>, scratch: &mut Scratch) -> usize {
        let Some(plan) = self.plans.get(at) else {
            return 0;
        };
        scratch.fill(plan, change);
        let is_insert = change.operation == Operation::Insert;
        let is_alone = plan.many.is_none()
            || !scratch.texts.is_empty()
            || scratch.values.len() > ROW_BYTES_MAX
            || plan.key.is_empty() && !is_insert
            || plan.changes_key(change);
        if is_alone {
            self.open(at, scratch);
            self.first_open_group = self.groups.len();
            self.rows.clear();
            return scratch.values.len();
        }
        let is_strict = self.table.as_ref().is_some_and(|table| table.is_strict);
        let groups = self
            .groups
            .iter()
            .enumerate()
            .skip(self.first_open_group)
            .rev();
        let mut groups = groups.take(if is_strict { 1 } else { usize::MAX });
        let group = groups.find(|(_, group)| group.plan == at);
        let group = group.map(|(index, _)| index);
        let before = self.rows.get(scratch.key.as_slice()).copied();
        let (group, row) = match (group, before) {
            // Of several updates to the same columns of a row, only the last is visible, so it
            // replaces the earlier one.
            (Some(group), Some((with, row)))
                if group == with && change.operation == Operation::Update && !is_strict =>
            {
                if let Some(group) = self.groups.get_mut(group) {
                    group.replace(row, scratch);
                }
                return scratch.values.len();
            }
            (Some(group), None) => (group, self.push(group, scratch)),
            (Some(group), Some((with, _))) if with < group => (group, self.push(group, scratch)),
            _ => (self.open(at, scratch), 0),
        };
        if !scratch.key.is_empty() {
            self.rows
                .insert(scratch.key.as_slice().into(), (group, row));
        }
        scratch.values.len()
    }

    /// Starts a new group with the change in `scratch` and returns the group's index.
    fn open(&mut self, plan: usize, scratch: &Scratch) -> usize {
        let mut group = Group {
            plan,
            rows: Vec::new(),
            values: Vec::new(),
            texts: Vec::new(),
        };
        group.push(scratch);
        self.groups.push(group);
        self.groups.len() - 1
    }

    fn push(&mut self, group: usize, scratch: &Scratch) -> usize {
        self.groups
            .get_mut(group)
            .map_or(0, |group| group.push(scratch))
    }
}

impl Group {
    fn push(&mut self, scratch: &Scratch) -> usize {
        let start = self.values.len();
        self.values.extend_from_slice(&scratch.values);
        self.texts.extend_from_slice(&scratch.texts);
        self.rows.push(start..self.values.len());
        self.rows.len() - 1
    }

    fn replace(&mut self, row: usize, scratch: &Scratch) {
        let start = self.values.len();
        self.values.extend_from_slice(&scratch.values);
        if let Some(row) = self.rows.get_mut(row) {
            *row = start..self.values.len();
        }
    }

    fn write(&self, plan: &Plan, buffer: &mut Vec<u8>, out: &mut impl StatementSink) {
        buffer.clear();
        match &plan.many {
            Some(many) if self.rows.len() >= BULK_ROWS_MIN => match many {
                BulkStatement::Copy(statement) => {
                    self.put_rows(plan.parameters.len(), buffer);
                    out.copy(statement, buffer, self.rows.len());
                }
                BulkStatement::Arrays(statement, elements) => {
                    self.put_arrays(elements, buffer);
                    out.run(statement, &[], buffer, self.rows.len());
                }
            },
            _ => {
                for row in &self.rows {
                    let values = self.values.get(row.clone()).unwrap_or_default();
                    out.run(&plan.one, &self.texts, values, 1);
                }
            }
        }
    }

    /// Encodes the rows for a binary COPY: each is a column count followed by the length-prefixed
    /// values.
    fn put_rows(&self, column_count: usize, buffer: &mut Vec<u8>) {
        let count = i16::try_from(column_count)
            .unwrap_or(i16::MAX)
            .to_be_bytes();
        for row in &self.rows {
            buffer.extend_from_slice(&count);
            buffer.extend_from_slice(self.values.get(row.clone()).unwrap_or_default());
        }
    }

    /// Transposes the rows into one length-prefixed array per parameter.
    fn put_arrays(&self, elements: &[u32], buffer: &mut Vec<u8>) {
        let mut offsets: Vec<usize> = self.rows.iter().map(|row| row.start).collect();
        let size = i32::try_from(self.rows.len()).unwrap_or(i32::MAX);
        for element in elements {
            let start = buffer.len();
            // Array header: byte length (set below), dimension count, has-NULLs flag, element type,
            // element count and lower bound.
            buffer.extend_from_slice(&[0; 4]);
            for number in [1, 1, element.cast_signed(), size, 1] {
                buffer.extend_from_slice(&number.to_be_bytes());
            }
            for offset in &mut offsets {
                let rest = self.values.get(*offset..).unwrap_or_default();
                let length = value_bytes(rest);
                buffer.extend_from_slice(rest.get(..length).unwrap_or_default());
                *offset += length;
            }
            let length = i32::try_from(buffer.len() - start - 4).unwrap_or(i32::MAX);
            if let Some(head) = buffer.get_mut(start..start + 4) {
                head.copy_from_slice(&length.to_be_bytes());
            }
        }
    }
}

/// Returns the size of the first value in `rest`, including its length prefix.
fn value_bytes(rest: &[u8]) -> usize {
    let length = rest
        .first_chunk()
        .map_or(-1, |length| i32::from_be_bytes(*length));
    4 + usize::try_from(length).unwrap_or(0)
}

impl Scratch {
    fn shrink(&mut self) {
        self.values.clear();
        self.values.shrink_to(RETAINED_BYTES_MAX);
    }

    /// Encodes the parameters and the key of a change.
    fn fill(&mut self, plan: &Plan, change: &Change<'_>) {
        self.values.clear();
        self.ends.clear();
        self.texts.clear();
        self.key.clear();
        for (at, parameter) in plan.parameters.iter().enumerate() {
            match parameter.value(change) {
                Value::Null => {
                    // The server looks up the type's input function even for a NULL, so the format
                    // must still be text.
                    if parameter.is_text_only() {
                        self.texts.push(at);
                    }
                    self.values.extend_from_slice(&(-1_i32).to_be_bytes());
                }
                Value::Text(text) => {
                    self.texts.push(at);
                    put_value(text, &mut self.values);
                }
                Value::Binary(bytes) if parameter.needs_empty_text(bytes) => {
                    self.texts.push(at);
                    put_value(b"", &mut self.values);
                }
                Value::Binary(bytes) if parameter.form.is_plain() => {
                    put_value(bytes, &mut self.values);
                }
                Value::Binary(bytes) => {
                    // Rewriting changes only type OIDs, so the length stays the same.
                    put_length(bytes.len(), &mut self.values);
                    parameter.form.put(bytes, &mut self.values);
                }
            }
            self.ends.push(self.values.len());
        }
        for at in &plan.key {
            let start = at.checked_sub(1).and_then(|before| self.ends.get(before));
            let end = self.ends.get(*at).copied().unwrap_or_default();
            let value = self.values.get(start.copied().unwrap_or_default()..end);
            self.key.extend_from_slice(value.unwrap_or_default());
        }
    }
}

fn put_length(length: usize, out: &mut Vec<u8>) {
    // PostgreSQL values are at most 1 GiB, so the length always fits.
    let length = i32::try_from(length).unwrap_or(i32::MAX);
    out.extend_from_slice(&length.to_be_bytes());
}

fn put_value(bytes: &[u8], out: &mut Vec<u8>) {
    put_length(bytes.len(), out);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests;

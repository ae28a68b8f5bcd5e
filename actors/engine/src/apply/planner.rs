//! Which changes go together.
//!
//! One target transaction holds many changes, and only its end is seen. So changes need not be written in the
//! order of the log, as long as the outcome is the same: changes of one row stay in order, those of different
//! rows may change places. Changes of the same kind gather in a group, and a group is one statement.
//!
//! # Invariants
//!
//! - The groups of a table are written in their order. A change never goes into a group before one that has a
//!   change of the same row.
//! - A table where rows can be in each other's way ([`Table::is_strict`]) has its changes in the order of the
//!   log; so has everything around a table with triggers.
//! - What a group cannot be sure of shows in the number of rows that its statement finds, or as an error. The
//!   caller then rolls back and goes change by change.

use std::{collections::HashMap, mem, ops::Range};

use super::{
    change::{Change, Value},
    plan::{Many, Misfit, Plan, Statement},
    table::Table,
};
use crate::relations::Operation;

/// From this many rows on one statement for all of them is cheaper than one for each.
const TOGETHER_MIN: usize = 3;
/// A larger row goes alone: gathering it would only copy it.
const ROW_BYTES_MAX: usize = 64 << 10;
/// Statements that a session keeps prepared.
const STATEMENTS_MAX: u32 = 2_000;

/// Takes the statements in the order in which they are to be run.
pub trait Statements {
    /// Runs a statement. `values` are its parameters, each with its length before it (-1 is NULL); `texts` are the
    /// ones that are text.
    fn run(&mut self, statement: &Statement, texts: &[usize], values: &[u8], row_count: usize);

    /// Runs a COPY with these rows in binary form.
    fn copy(&mut self, statement: &Statement, rows: &[u8], row_count: usize);
}

/// What became of a change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Added {
    /// It is in a group.
    Taken,
    /// First everything that was taken must be written; then add it again.
    DrainFirst,
    /// The table is not known; say what it is and add it again.
    AskTable,
    /// The change leaves a column to a default that runs the owner's code; describe the table with a guard and add it again.
    AskGuard,
    /// The database has no place for it.
    Misfit(Misfit),
}

/// Gathers the changes of one target transaction.
#[derive(Debug, Default)]
pub struct Planner {
    places: HashMap<String, usize>,
    tables: Vec<Known>,
    /// Tables with groups, in the order in which they got the first.
    pending: Vec<usize>,
    /// A table with triggers had the last change.
    is_ordered: bool,
    bytes: usize,
    statement_count: u32,
    scratch: Scratch,
    name: String,
}

/// A table and what waits for it.
#[derive(Debug, Default)]
struct Known {
    /// `None`: there is no such table.
    table: Option<Table>,
    plans: Vec<Plan>,
    groups: Vec<Group>,
    /// Groups before this one take no more changes.
    floor: usize,
    /// Group and row that have the last change of each key.
    rows: HashMap<Box<[u8]>, (usize, usize)>,
}

/// Changes that go together.
#[derive(Debug)]
struct Group {
    plan: usize,
    rows: Vec<Range<usize>>,
    values: Vec<u8>,
    texts: Vec<usize>,
}

/// The parameters of one change.
#[derive(Debug, Default)]
struct Scratch {
    values: Vec<u8>,
    /// Where each ends.
    ends: Vec<usize>,
    texts: Vec<usize>,
    key: Vec<u8>,
}

impl Planner {
    /// Takes a change.
    pub fn add(&mut self, change: &Change<'_>) -> Added {
        let Some(place) = self.place(change.schema, change.table) else {
            return Added::AskTable;
        };
        let Some(known) = self.tables.get_mut(place) else {
            return Added::AskTable;
        };
        let Some(table) = &known.table else {
            return Added::Misfit(Misfit::TableMissing);
        };
        if needs_guard(table, change) {
            return Added::AskGuard;
        }
        if (table.has_triggers || self.is_ordered) && !self.pending.is_empty() {
            return Added::DrainFirst;
        }
        self.is_ordered = table.has_triggers;
        let plan = match plan_of(table, &mut known.plans, &mut self.statement_count, change) {
            Ok(plan) => plan,
            Err(misfit) => return Added::Misfit(misfit),
        };
        if known.groups.is_empty() {
            self.pending.push(place);
        }
        self.bytes += known.gather(plan, change, &mut self.scratch);
        Added::Taken
    }

    /// Writes one change alone, whatever is gathered.
    ///
    /// # Errors
    ///
    /// [`Misfit`] when the database has no place for it.
    pub fn one(&mut self, change: &Change<'_>, out: &mut impl Statements) -> Result<(), Misfit> {
        let place = self.place(change.schema, change.table);
        let known = place.and_then(|place| self.tables.get_mut(place));
        let known = known.ok_or(Misfit::TableMissing)?;
        let table = known.table.as_ref().ok_or(Misfit::TableMissing)?;
        let plan = plan_of(table, &mut known.plans, &mut self.statement_count, change)?;
        if let Some(plan) = known.plans.get(plan) {
            self.scratch.fill(plan, change);
            let Scratch { texts, values, .. } = &self.scratch;
            out.run(&plan.one, texts, values, 1);
        }
        Ok(())
    }

    /// Says what a table is; `None` when the database has none of that name.
    pub fn know(&mut self, schema: &str, name: &str, table: Option<Table>) {
        self.places
            .insert(full_name(schema, name), self.tables.len());
        self.tables.push(Known {
            table,
            ..Known::default()
        });
    }

    /// Returns a table that was told, if there is one.
    #[must_use]
    pub fn table(&mut self, schema: &str, name: &str) -> Option<Option<&Table>> {
        let place = self.place(schema, name)?;
        self.tables.get(place).map(|known| known.table.as_ref())
    }

    /// Forgets all tables and statements: they may have changed. Nothing may be gathered.
    pub fn forget(&mut self) {
        let statement_count = self.statement_count;
        *self = Self::default();
        // A number is never used twice.
        self.statement_count = statement_count;
    }

    /// Tells whether a session should let go of its statements after so many since `first`.
    #[must_use]
    pub const fn has_many_statements(&self, first: u32) -> bool {
        self.statement_count - first > STATEMENTS_MAX
    }

    /// Returns how many statements were made so far.
    #[must_use]
    pub const fn statement_count(&self) -> u32 {
        self.statement_count
    }

    /// Returns the size of what is gathered.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Hands out everything that is gathered.
    pub fn drain(&mut self, out: &mut impl Statements) {
        for place in mem::take(&mut self.pending) {
            let Some(known) = self.tables.get_mut(place) else {
                continue;
            };
            for group in known.groups.drain(..) {
                if let Some(plan) = known.plans.get(group.plan) {
                    group.write(plan, &mut self.scratch.values, out);
                }
            }
            known.floor = 0;
            known.rows.clear();
        }
        self.is_ordered = false;
        self.bytes = 0;
    }

    /// Throws away what is gathered.
    pub fn discard(&mut self) {
        for place in mem::take(&mut self.pending) {
            if let Some(known) = self.tables.get_mut(place) {
                known.groups.clear();
                known.floor = 0;
                known.rows.clear();
            }
        }
        self.is_ordered = false;
        self.bytes = 0;
    }

    fn place(&mut self, schema: &str, name: &str) -> Option<usize> {
        self.name.clear();
        self.name.push_str(schema);
        self.name.push('\0');
        self.name.push_str(name);
        self.places.get(self.name.as_str()).copied()
    }
}

/// Tells whether a change of a table without a guard would run the owner's code in a default.
#[must_use]
pub fn needs_guard(table: &Table, change: &Change<'_>) -> bool {
    let is_omitted = |name: &String| change.new.iter().all(|field| field.name != name);
    change.operation == Operation::Insert
        && change.new.len() < table.columns.len()
        && table.unsafe_defaults.iter().any(is_omitted)
}

/// PostgreSQL allows every character in a name but this.
fn full_name(schema: &str, name: &str) -> String {
    format!("{schema}\0{name}")
}

fn plan_of(
    table: &Table,
    plans: &mut Vec<Plan>,
    statement_count: &mut u32,
    change: &Change<'_>,
) -> Result<usize, Misfit> {
    if let Some(known) = plans.iter().position(|plan| plan.fits(table, change)) {
        return Ok(known);
    }
    plans.push(Plan::new(table, change, || {
        *statement_count += 1;
        *statement_count
    })?);
    Ok(plans.len() - 1)
}

impl Known {
    /// Puts a change into the group where it may go, and returns its size.
    fn gather(&mut self, at: usize, change: &Change<'_>, scratch: &mut Scratch) -> usize {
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
            self.floor = self.groups.len();
            self.rows.clear();
            return scratch.values.len();
        }
        let is_strict = self.table.as_ref().is_some_and(|table| table.is_strict);
        let groups = self.groups.iter().enumerate().skip(self.floor).rev();
        let mut groups = groups.take(if is_strict { 1 } else { usize::MAX });
        let group = groups.find(|(_, group)| group.plan == at);
        let group = group.map(|(place, _)| place);
        let before = self.rows.get(scratch.key.as_slice()).copied();
        let (group, row) = match (group, before) {
            // Of several updates to the same columns only the last is seen.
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

    /// Starts a group with a change and returns its place.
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

    fn write(&self, plan: &Plan, buffer: &mut Vec<u8>, out: &mut impl Statements) {
        buffer.clear();
        match &plan.many {
            Some(many) if self.rows.len() >= TOGETHER_MIN => match many {
                Many::Copy(statement) => {
                    self.put_rows(plan.parameters.len(), buffer);
                    out.copy(statement, buffer, self.rows.len());
                }
                Many::Arrays(statement, elements) => {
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

    /// A row of a binary COPY is the number of its columns and the columns as they are.
    fn put_rows(&self, column_count: usize, buffer: &mut Vec<u8>) {
        let count = i16::try_from(column_count)
            .unwrap_or(i16::MAX)
            .to_be_bytes();
        for row in &self.rows {
            buffer.extend_from_slice(&count);
            buffer.extend_from_slice(self.values.get(row.clone()).unwrap_or_default());
        }
    }

    /// Turns rows into columns: one array a parameter, each with its length before it.
    fn put_arrays(&self, elements: &[u32], buffer: &mut Vec<u8>) {
        let mut places: Vec<usize> = self.rows.iter().map(|row| row.start).collect();
        let size = i32::try_from(self.rows.len()).unwrap_or(i32::MAX);
        for element in elements {
            let start = buffer.len();
            // Its length, the dimensions, that there may be NULLs, the type, the size and the first index.
            buffer.extend_from_slice(&[0; 4]);
            for number in [1, 1, element.cast_signed(), size, 1] {
                buffer.extend_from_slice(&number.to_be_bytes());
            }
            for place in &mut places {
                let rest = self.values.get(*place..).unwrap_or_default();
                let length = value_bytes(rest);
                buffer.extend_from_slice(rest.get(..length).unwrap_or_default());
                *place += length;
            }
            let length = i32::try_from(buffer.len() - start - 4).unwrap_or(i32::MAX);
            if let Some(head) = buffer.get_mut(start..start + 4) {
                head.copy_from_slice(&length.to_be_bytes());
            }
        }
    }
}

/// Returns the size of the value that comes first, with the length before it.
fn value_bytes(rest: &[u8]) -> usize {
    let length = rest
        .first_chunk()
        .map_or(-1, |length| i32::from_be_bytes(*length));
    4 + usize::try_from(length).unwrap_or(0)
}

impl Scratch {
    /// Writes the parameters of a change.
    fn fill(&mut self, plan: &Plan, change: &Change<'_>) {
        self.values.clear();
        self.ends.clear();
        self.texts.clear();
        self.key.clear();
        for (at, parameter) in plan.parameters.iter().enumerate() {
            match parameter.value(change) {
                Value::Null => {
                    // The server looks for the function that reads a value even where there is none.
                    if parameter.is_text_only() {
                        self.texts.push(at);
                    }
                    self.values.extend_from_slice(&(-1_i32).to_be_bytes());
                }
                Value::Text(text) => {
                    self.texts.push(at);
                    put_value(text, &mut self.values);
                }
                Value::Binary(bytes) if parameter.form.is_plain() => {
                    put_value(bytes, &mut self.values);
                }
                Value::Binary(bytes) => {
                    // As long as before: only numbers change.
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
    // A value of PostgreSQL ends at 1 GiB.
    let length = i32::try_from(length).unwrap_or(i32::MAX);
    out.extend_from_slice(&length.to_be_bytes());
}

fn put_value(bytes: &[u8], out: &mut Vec<u8>) {
    put_length(bytes.len(), out);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests;

//! A change that does not fit the database, and what is done about it.

use std::fmt;

use super::{
    change::{Change, Field},
    plan::Misfit,
};
use crate::{
    checkpoint::Checkpoint,
    codes::{Explanation, apply as codes},
    relations::Operation,
};

/// What happens to a change that does not fit the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum OnConflict {
    /// Nothing more is applied until somebody has looked.
    #[default]
    Halt,
    /// The change is left out, and a record of it stays.
    Skip,
    /// The database gets what the source has, and a record stays.
    Overwrite,
}

/// What was found instead of what the log expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// No row with that key.
    NoRow,
    /// So many rows with that key.
    Rows(u64),
    /// Another row has the place of the new one.
    Taken {
        /// What the server says; it names the constraint.
        what: String,
    },
    /// The server does not take the values.
    Refused {
        /// The server's code for it, and the constraint if it is one.
        what: String,
    },
    /// The table has no place for the change.
    Misfit(Misfit),
    /// A statement that changes the schema failed, or is not known.
    Ddl {
        /// Which kind of statement, and what was wrong.
        what: String,
    },
    /// A replayed statement left its objects different from the source's.
    OtherOutcome {
        /// The kind of statement, and the facts that the replica lacks.
        what: String,
    },
    /// A replayed statement would drop objects that the source has kept.
    WouldDrop {
        /// The kind of statement, and the objects.
        what: String,
    },
}

/// A change that does not fit. Names table and key and no other value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// Where it stands in the log.
    pub at: Checkpoint,
    /// What was to be done: `INSERT`, `UPDATE`, `DELETE`, `TRUNCATE`, `COPY` or `DDL`.
    pub action: &'static str,
    /// The table, `schema.table`; empty for a statement that changes the schema.
    pub table: String,
    /// The row: `id=7`; empty when the table has no key.
    pub key: String,
    /// What was found instead.
    pub found: Found,
}

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// End the applier.
    Halt,
    /// Go on without the change.
    Leave,
    /// Insert the row that an UPDATE did not find.
    Insert,
    /// Delete the row that is there, then insert the new one.
    Replace,
}

/// Returns the word for what a change does.
#[must_use]
pub const fn action(operation: Operation) -> &'static str {
    match operation {
        Operation::Insert => "INSERT",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
    }
}

/// Returns the columns that name the row of a change: those that the log marks, else those of the table's key.
#[must_use]
pub fn key_of<'a>(change: &Change<'a>, table_key: &[String]) -> Vec<Field<'a>> {
    let row = if change.old.is_empty() {
        &change.new
    } else {
        &change.old
    };
    let has_marks = row.iter().any(|field| field.is_key);
    let is_key = |field: &&Field<'_>| match has_marks {
        true => field.is_key,
        false => table_key.iter().any(|name| name == field.name),
    };
    row.iter().filter(is_key).copied().collect()
}

/// Decides about a change that did not fit.
#[must_use]
pub fn answer(policy: OnConflict, change: &Change<'_>, found: &Found) -> Answer {
    match (policy, found) {
        (OnConflict::Halt, _) => Answer::Halt,
        (OnConflict::Skip, _) => Answer::Leave,
        (OnConflict::Overwrite, Found::NoRow) => match change.operation {
            Operation::Delete => Answer::Leave,
            // What the log does not have cannot be written.
            Operation::Update if change.unchanged.is_empty() => Answer::Insert,
            Operation::Insert | Operation::Update => Answer::Halt,
        },
        (OnConflict::Overwrite, Found::Taken { .. }) if change.operation == Operation::Insert => {
            Answer::Replace
        }
        (
            OnConflict::Overwrite,
            Found::Taken { .. }
            | Found::Rows(_)
            | Found::Refused { .. }
            | Found::Misfit(_)
            | Found::Ddl { .. }
            | Found::OtherOutcome { .. }
            | Found::WouldDrop { .. },
        ) => Answer::Halt,
    }
}

impl Conflict {
    /// Returns what it means.
    #[must_use]
    pub const fn explanation(&self) -> &'static Explanation {
        match &self.found {
            Found::NoRow | Found::Rows(_) => &codes::ROW_MISSING,
            Found::Taken { .. } => &codes::ROW_EXISTS,
            Found::Refused { .. } => &codes::VALUES_REFUSED,
            Found::Misfit(_) => &codes::TABLE_DIFFERS,
            Found::Ddl { .. } => &codes::DDL_FAILED,
            Found::OtherOutcome { .. } => &codes::DDL_OUTCOME_DIFFERS,
            Found::WouldDrop { .. } => &codes::DDL_WOULD_DROP,
        }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            at,
            action,
            table,
            key,
            found,
        } = self;
        f.write_str(action)?;
        for word in [table, key].into_iter().filter(|word| !word.is_empty()) {
            write!(f, " {word}")?;
        }
        write!(f, " at {at}: ")?;
        match found {
            Found::NoRow => f.write_str("the row is not there"),
            Found::Rows(count) => write!(f, "{count} rows have this key"),
            Found::Taken { what }
            | Found::Refused { what }
            | Found::Ddl { what }
            | Found::OtherOutcome { what }
            | Found::WouldDrop { what } => f.write_str(what),
            Found::Misfit(Misfit::TableMissing) => f.write_str("there is no such table"),
            Found::Misfit(Misfit::ColumnMissing(name)) => {
                write!(f, "the table has no column \"{name}\"")
            }
        }
    }
}

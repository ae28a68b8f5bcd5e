//! Conflict detection results and resolution policy for changes that cannot be applied to a logical
//! replica.

use std::fmt;

use super::{
    change::{Change, Field},
    plan::SchemaMismatch,
};
use crate::{
    checkpoint::Checkpoint,
    codes::{ErrorCode, apply as codes},
    decode::relations::Operation,
};

/// Policy for a change that conflicts with the replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum OnConflict {
    /// Stop applying until an operator intervenes.
    #[default]
    Halt,
    /// Skip the change and record the conflict.
    Skip,
    /// Overwrite the replica's row with the source's row and record the conflict.
    Overwrite,
}

/// The way in which the replica differs from the state that a change expects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConflictKind {
    /// No row has the change's key.
    NoRow,
    /// The number of rows that have the change's key, when exactly one was expected.
    Rows(u64),
    /// The new row collides with an existing row.
    RowExists {
        /// The server's error message, which names the constraint.
        what: String,
    },
    /// The server rejected the row's values.
    Rejected {
        /// The SQLSTATE, and the server's message if it cannot contain row data, as for a
        /// constraint violation.
        what: String,
    },
    /// The replica lacks the table or one of its columns.
    SchemaMismatch(SchemaMismatch),
    /// A DDL statement failed, or its text is unknown.
    Ddl {
        /// The kind of statement and the cause of the failure.
        what: String,
    },
    /// A replayed statement left its objects different from the source's.
    OutcomeDiffers {
        /// The kind of statement, and the facts that the replica lacks.
        what: String,
    },
    /// A replayed statement would drop objects that still exist on the source.
    WouldDrop {
        /// The kind of statement, and the objects that it would drop.
        what: String,
    },
}

/// A change that conflicts with the replica. Contains the table and the key, but no other row data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The change's checkpoint in the change log.
    pub at: Checkpoint,
    /// The attempted operation: `INSERT`, `UPDATE`, `DELETE`, `TRUNCATE`, `COPY`, `DDL` or
    /// `COMMIT`.
    pub action: &'static str,
    /// The table as `schema.table`. Empty for DDL.
    pub table: String,
    /// The row's key, such as `id=7`. Empty if the table has no key.
    pub key: String,
    pub kind: ConflictKind,
}

/// The applier's action for a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolution {
    /// Stop the applier.
    Halt,
    /// Skip the change and continue.
    Skip,
    /// Insert the row that an UPDATE did not find.
    Insert,
    /// Delete the existing row, then insert the new one.
    Replace,
}

/// Returns the SQL keyword of an operation.
#[must_use]
pub const fn action(operation: Operation) -> &'static str {
    match operation {
        Operation::Insert => "INSERT",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
    }
}

/// Returns the fields that identify the changed row: those marked as key in the change log or, if
/// none is marked, those in `table_key`.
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

/// Decides how to resolve a conflict under `policy`.
#[must_use]
pub fn resolve(policy: OnConflict, change: &Change<'_>, found: &ConflictKind) -> Resolution {
    match (policy, found) {
        (OnConflict::Halt, _) => Resolution::Halt,
        (OnConflict::Skip, _) => Resolution::Skip,
        (OnConflict::Overwrite, ConflictKind::NoRow) => match change.operation {
            Operation::Delete => Resolution::Skip,
            // The row can be inserted only if the change carries the values of all columns.
            Operation::Update if change.unchanged.is_empty() => Resolution::Insert,
            Operation::Insert | Operation::Update => Resolution::Halt,
        },
        (OnConflict::Overwrite, ConflictKind::RowExists { .. })
            if change.operation == Operation::Insert =>
        {
            Resolution::Replace
        }
        (
            OnConflict::Overwrite,
            ConflictKind::RowExists { .. }
            | ConflictKind::Rows(_)
            | ConflictKind::Rejected { .. }
            | ConflictKind::SchemaMismatch(_)
            | ConflictKind::Ddl { .. }
            | ConflictKind::OutcomeDiffers { .. }
            | ConflictKind::WouldDrop { .. },
        ) => Resolution::Halt,
    }
}

impl Conflict {
    /// Returns the error code for this conflict.
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match &self.kind {
            ConflictKind::NoRow | ConflictKind::Rows(_) => &codes::ROW_MISSING,
            ConflictKind::RowExists { .. } => &codes::ROW_EXISTS,
            ConflictKind::Rejected { .. } => &codes::VALUES_REJECTED,
            ConflictKind::SchemaMismatch(_) => &codes::TABLE_DIFFERS,
            ConflictKind::Ddl { .. } => &codes::DDL_FAILED,
            ConflictKind::OutcomeDiffers { .. } => &codes::DDL_OUTCOME_DIFFERS,
            ConflictKind::WouldDrop { .. } => &codes::DDL_WOULD_DROP,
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
            kind,
        } = self;
        f.write_str(action)?;
        for word in [table, key].into_iter().filter(|word| !word.is_empty()) {
            write!(f, " {word}")?;
        }
        write!(f, " at {at}: ")?;
        match kind {
            ConflictKind::NoRow => f.write_str("the row does not exist"),
            ConflictKind::Rows(count) => write!(f, "{count} rows have this key"),
            ConflictKind::RowExists { what }
            | ConflictKind::Rejected { what }
            | ConflictKind::Ddl { what }
            | ConflictKind::OutcomeDiffers { what }
            | ConflictKind::WouldDrop { what } => f.write_str(what),
            ConflictKind::SchemaMismatch(SchemaMismatch::TableMissing) => {
                f.write_str("there is no such table")
            }
            ConflictKind::SchemaMismatch(SchemaMismatch::ColumnMissing(name)) => {
                write!(f, "the table has no column \"{name}\"")
            }
        }
    }
}

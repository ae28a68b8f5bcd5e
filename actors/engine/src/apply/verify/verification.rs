//! The result of a whole comparison, and its summary.

use super::{
    report::{TableReport, VerifyResult},
    structure::SchemaReport,
};
use crate::lsn::Lsn;

/// Maximum keys listed across all tables, because a report is sent as one message.
const KEYS_OF_ALL_MAX: usize = 1_000;

/// Maximum table names per result in a summary.
const NAMED_MAX: usize = 5;

/// The comparison result for all tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    /// The position of the comparison. A table that was altered during the comparison has a later
    /// position.
    pub at: Lsn,
    /// Sorted by name.
    pub tables: Vec<TableReport>,
    /// `None` when no schema comparison was requested.
    pub schema: Option<SchemaReport>,
}

impl Verification {
    /// Combines the table reports and the schema report.
    #[must_use]
    pub fn new(mut tables: Vec<TableReport>, schema: Option<SchemaReport>) -> Self {
        tables.sort_by(|one, other| one.name.cmp(&other.name));
        let mut room = KEYS_OF_ALL_MAX;
        for table in &mut tables {
            table.keys.sort();
            table.keys.truncate(room);
            room -= table.keys.len();
        }
        let at = tables.iter().map(|table| table.at).min();
        let at = at.unwrap_or_default();
        Self { at, tables, schema }
    }

    /// Returns whether every table, and the schema if it was compared, is now known to be equal.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.tables.iter().all(TableReport::is_equal)
            && self.schema.as_ref().is_none_or(SchemaReport::is_equal)
    }

    /// Counts the rows of the source.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.tables.iter().map(|table| table.source_rows).sum()
    }

    /// Returns a one-line summary that contains no row values.
    #[must_use]
    pub fn summary(&self) -> String {
        let (count, rows, at) = (self.tables.len(), self.row_count(), self.at);
        let results = [
            VerifyResult::Different,
            VerifyResult::Unknown,
            VerifyResult::Uncaptured,
            VerifyResult::Repaired,
        ];
        let parts = results.map(|result| {
            let tables = self.tables.iter().filter(|table| table.result == result);
            let mut names: Vec<_> = tables.map(|table| table.name.to_string()).collect();
            let count = names.len();
            names.truncate(NAMED_MAX);
            names.extend((count > NAMED_MAX).then(|| "…".to_owned()));
            (count > 0).then(|| format!("{count} {} ({})", result.as_str(), names.join(", ")))
        });
        let schema = self.schema.as_ref().filter(|schema| !schema.is_equal());
        let schema = schema.map(|schema| match schema.problem {
            Some(_) => "schema not compared".to_owned(),
            None => format!("{} schema difference(s)", schema.count),
        });
        let parts: Vec<_> = parts.into_iter().chain([schema]).flatten().collect();
        let outcome = match parts.is_empty() {
            true => "all equal".to_owned(),
            false => parts.join(", "),
        };
        format!("{count} table(s) with {rows} row(s) at {at}: {outcome}")
    }
}

//! The result of comparing one table.

use crate::{
    dump::TableName,
    lsn::Lsn,
    tables::coverage::{Missing, MissingReason},
};

/// Maximum differing rows per table that are listed by key. All differing rows are counted and
/// repaired.
pub const KEYS_LISTED_MAX: usize = 20;

/// How a row or an object of the replica differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// Present only in the source.
    Missing,
    /// Present only in the replica.
    Extra,
    /// Present in both, with different values.
    Changed,
}

impl Difference {
    /// Returns the stable lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Extra => "extra",
            Self::Changed => "changed",
        }
    }
}

/// The final result for a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyResult {
    /// The source and the replica have the same rows.
    Equal,
    /// The rows differ.
    Different,
    /// The rows differed, and were verified as equal after a repair.
    Repaired,
    /// The table could not be compared.
    Unknown,
    /// The source should capture the table but does not, so its changes do not reach the replica.
    Uncaptured,
}

impl VerifyResult {
    /// Returns the stable lowercase name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Equal => "equal",
            Self::Different => "different",
            Self::Repaired => "repaired",
            Self::Unknown => "unknown",
            Self::Uncaptured => "uncaptured",
        }
    }
}

/// The report for one table. The counts are those from before any repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableReport {
    /// The table name as consumers see it.
    pub name: TableName,
    /// The position of the comparison. Both sides contained exactly the transactions that commit
    /// before it.
    pub at: Lsn,
    pub result: VerifyResult,
    pub source_rows: u64,
    pub replica_rows: u64,
    /// Rows that only the source has.
    pub missing: u64,
    /// Rows that only the replica has.
    pub extra: u64,
    /// Rows with the same key and different values.
    pub changed: u64,
    /// A sample of the differing keys, formatted like `(id)=(7)`.
    pub keys: Vec<(Difference, String)>,
    /// The reason that the table was not compared or not repaired.
    pub problem: Option<String>,
}

impl TableReport {
    /// Creates the report for a table that has not been compared yet.
    #[must_use]
    pub const fn new(name: TableName, at: Lsn) -> Self {
        Self {
            name,
            at,
            result: VerifyResult::Unknown,
            source_rows: 0,
            replica_rows: 0,
            missing: 0,
            extra: 0,
            changed: 0,
            keys: Vec::new(),
            problem: None,
        }
    }

    /// Reports a table that is not captured. Returns `None` for a table that holds no rows in this database.
    #[must_use]
    pub fn uncaptured(missing: Missing, at: Lsn) -> Option<Self> {
        let Missing {
            table,
            reason,
            help,
        } = missing;
        let help = help.map_or_else(String::new, |sql| format!("; on the source, run: {sql}"));
        (!matches!(reason, MissingReason::Foreign | MissingReason::NoPartition)).then(|| Self {
            result: VerifyResult::Uncaptured,
            problem: Some(format!("not captured: {reason}{help}")),
            ..Self::new(table, at)
        })
    }

    /// Reports a table that an upgrade needs, although the source does not select it.
    #[must_use]
    pub fn unselected(table: TableName, at: Lsn) -> Self {
        let problem = "not captured: the source's --tables or --exclude omits it; capture it, or run \
                       `upgrade start` with --partial to leave its rows behind";
        Self {
            result: VerifyResult::Uncaptured,
            problem: Some(problem.to_owned()),
            ..Self::new(table, at)
        }
    }

    /// Records a differing row.
    pub fn record(&mut self, difference: Difference, key: impl FnOnce() -> String) {
        *match difference {
            Difference::Missing => &mut self.missing,
            Difference::Extra => &mut self.extra,
            Difference::Changed => &mut self.changed,
        } += 1;
        if self.keys.len() < KEYS_LISTED_MAX {
            self.keys.push((difference, key()));
        }
    }

    /// Applies the result of comparing the table again after a repair. Only that comparison can
    /// mark the table as repaired.
    pub fn confirm(&mut self, again: &Self) {
        if again.result == VerifyResult::Equal {
            (self.result, self.problem) = (VerifyResult::Repaired, None);
        } else if self.problem.is_none() {
            let why = again.problem.as_deref().unwrap_or(
                "the table still differs; check the replica for different column types, triggers or other \
                 writers",
            );
            self.problem = Some(format!("after the repair: {why}"));
        }
    }

    pub(super) const fn is_equal(&self) -> bool {
        matches!(self.result, VerifyResult::Equal | VerifyResult::Repaired)
    }
}

//! The result of comparing one table.

use crate::{
    coverage::{Missing, Why},
    dump::TableName,
    lsn::Lsn,
};

/// Rows of a table that are named by their key; all are counted, and all are repaired.
pub const KEYS_SHOWN_MAX: usize = 20;

/// How a row or an object of the replica differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Difference {
    /// Only the source has it.
    Missing,
    /// Only the replica has it.
    Extra,
    /// Both have its key, with other values.
    Changed,
}

impl Difference {
    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Extra => "extra",
            Self::Changed => "changed",
        }
    }
}

/// What holds of a table at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Both have the same rows.
    Equal,
    /// They have not.
    Different,
    /// They had not, and were found equal after a repair.
    Repaired,
    /// It could not be compared.
    Unknown,
    /// The source should capture it and does not, so the replica does not follow it.
    Uncaptured,
}

impl Verdict {
    /// Returns the stable lower-case word.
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

/// One table. The numbers are those before a repair.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableReport {
    /// As consumers see it.
    pub name: TableName,
    /// Both sides had every transaction that commits before this position, and no other.
    pub at: Lsn,
    /// What holds of it.
    pub verdict: Verdict,
    /// Rows on the source.
    pub source_rows: u64,
    /// Rows on the replica.
    pub replica_rows: u64,
    /// Rows that only the source has.
    pub missing: u64,
    /// Rows that only the replica has.
    pub extra: u64,
    /// Rows with other values.
    pub changed: u64,
    /// Some of them, as `(id)=(7)`.
    pub keys: Vec<(Difference, String)>,
    /// Why it was not compared, or not repaired.
    pub problem: Option<String>,
}

impl TableReport {
    /// Makes the report of a table that is not compared yet.
    #[must_use]
    pub const fn new(name: TableName, at: Lsn) -> Self {
        Self {
            name,
            at,
            verdict: Verdict::Unknown,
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
        let Missing { table, why, help } = missing;
        let help = help.map_or_else(String::new, |sql| format!("; on the source, run: {sql}"));
        (!matches!(why, Why::Foreign | Why::NoPartition)).then(|| Self {
            verdict: Verdict::Uncaptured,
            problem: Some(format!("not captured: {why}{help}")),
            ..Self::new(table, at)
        })
    }

    /// Counts a row that is wrong.
    pub fn note(&mut self, difference: Difference, key: impl FnOnce() -> String) {
        *match difference {
            Difference::Missing => &mut self.missing,
            Difference::Extra => &mut self.extra,
            Difference::Changed => &mut self.changed,
        } += 1;
        if self.keys.len() < KEYS_SHOWN_MAX {
            self.keys.push((difference, key()));
        }
    }

    /// Takes in how the table compared after its repair: only that makes it repaired.
    pub fn confirm(&mut self, again: &Self) {
        if again.verdict == Verdict::Equal {
            (self.verdict, self.problem) = (Verdict::Repaired, None);
        } else if self.problem.is_none() {
            let why = again.problem.as_deref().unwrap_or(
                "it differs still; look for other column types, triggers or writers on the replica",
            );
            self.problem = Some(format!("after the repair: {why}"));
        }
    }

    pub(super) const fn is_equal(&self) -> bool {
        matches!(self.verdict, Verdict::Equal | Verdict::Repaired)
    }
}

//! What a comparison has found.

use crate::{dump::TableName, lsn::Lsn};

/// Rows of a table that are named by their key; all are counted, and all are repaired.
pub const KEYS_SHOWN_MAX: usize = 20;

/// The same of all tables together: a report is one message.
const KEYS_OF_ALL_MAX: usize = 1_000;

/// Tables that a summary names.
const NAMED_MAX: usize = 5;

/// How a row of the replica is wrong.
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

    const fn is_equal(&self) -> bool {
        matches!(self.verdict, Verdict::Equal | Verdict::Repaired)
    }
}

/// All tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    /// The position of the comparison. A table that was altered meanwhile has a later one.
    pub at: Lsn,
    /// By name.
    pub tables: Vec<TableReport>,
}

impl Verification {
    /// Puts reports together.
    #[must_use]
    pub fn new(mut tables: Vec<TableReport>) -> Self {
        tables.sort_by(|one, other| one.name.cmp(&other.name));
        let mut room = KEYS_OF_ALL_MAX;
        for table in &mut tables {
            table.keys.sort();
            table.keys.truncate(room);
            room -= table.keys.len();
        }
        let at = tables.iter().map(|table| table.at).min();
        let at = at.unwrap_or_default();
        Self { at, tables }
    }

    /// Tells whether every table is known to be equal now.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.tables.iter().all(TableReport::is_equal)
    }

    /// Counts the rows of the source.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.tables.iter().map(|table| table.source_rows).sum()
    }

    /// Says it in one line, without any value of a row.
    #[must_use]
    pub fn summary(&self) -> String {
        let (count, rows, at) = (self.tables.len(), self.row_count(), self.at);
        let parts = [Verdict::Different, Verdict::Unknown, Verdict::Repaired].map(|verdict| {
            let tables = self.tables.iter().filter(|table| table.verdict == verdict);
            let mut names: Vec<_> = tables.map(|table| table.name.to_string()).collect();
            let count = names.len();
            names.truncate(NAMED_MAX);
            names.extend((count > NAMED_MAX).then(|| "…".to_owned()));
            (count > 0).then(|| format!("{count} {} ({})", verdict.as_str(), names.join(", ")))
        });
        let parts: Vec<_> = parts.into_iter().flatten().collect();
        let outcome = match parts.is_empty() {
            true => "all equal".to_owned(),
            false => parts.join(", "),
        };
        format!("{count} table(s) with {rows} row(s) at {at}: {outcome}")
    }
}

//! How far a copy is.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// What a copy does at the moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CopyStep {
    /// It waits for a snapshot: for the transactions that are writing on the source.
    #[default]
    Snapshot,
    /// It makes the tables.
    Schema,
    /// It brings the rows.
    Rows,
    /// It makes indexes and constraints.
    Indexes,
}

impl CopyStep {
    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Schema => "schema",
            Self::Rows => "rows",
            Self::Indexes => "indexes",
        }
    }
}

/// How far a copy is. Bytes are those of the source's tables, as they were measured when it began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    /// What it does.
    pub step: CopyStep,
    /// Tables with rows of their own.
    pub tables: u64,
    /// Those that are there as a whole.
    pub tables_done: u64,
    /// Bytes of all.
    pub bytes: u64,
    /// Bytes of the pieces that are there.
    pub bytes_done: u64,
    /// Time until the last row is there; `None` while that is not known.
    pub remaining: Option<Duration>,
}

impl CopyProgress {
    /// Estimates what remains from the time that this attempt has taken. `kept` bytes were there before it, and say
    /// nothing about its rate.
    pub fn estimate(&mut self, kept: u64, elapsed: Duration) {
        let brought = self.bytes_done.saturating_sub(kept) as f64;
        let left = self.bytes.saturating_sub(self.bytes_done) as f64;
        self.remaining = Duration::try_from_secs_f64(elapsed.as_secs_f64() * left / brought).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_earlier_attempt_has_brought_does_not_count_as_speed() {
        let mut progress = CopyProgress {
            bytes: 1_000,
            bytes_done: 600,
            ..CopyProgress::default()
        };
        progress.estimate(500, Duration::from_secs(2));
        assert_eq!(progress.remaining, Some(Duration::from_secs(8)));
        progress.estimate(600, Duration::from_secs(2));
        assert_eq!(progress.remaining, None);
    }
}

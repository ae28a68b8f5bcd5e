//! Progress reporting for the initial copy.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

/// The current step of an initial copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CopyStep {
    /// Waiting for a snapshot, which needs the source's open write transactions to end.
    #[default]
    Snapshot,
    /// Creating the tables.
    Schema,
    /// Copying the rows.
    Rows,
    /// Waiting until the change log has reached the snapshot.
    Capture,
    /// Creating indexes and constraints.
    Indexes,
}

impl CopyStep {
    /// Returns the step's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot",
            Self::Schema => "schema",
            Self::Rows => "rows",
            Self::Capture => "capture",
            Self::Indexes => "indexes",
        }
    }
}

/// Progress of an initial copy. Byte counts are the source's table sizes, measured when the copy
/// began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    pub step: CopyStep,
    /// Number of tables that store rows themselves.
    pub tables: u64,
    /// Number of tables that are completely copied.
    pub tables_done: u64,
    /// Total size of all tables.
    pub bytes: u64,
    /// Size of the copied pieces.
    pub bytes_done: u64,
    /// Estimated time until all rows are copied. `None` while unknown.
    pub remaining: Option<Duration>,
    /// The tables that are being copied, by their index in the plan. There is at most one per stream.
    pub running: BTreeMap<usize, TableCopy>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableCopy {
    pub name: String,
    pub bytes: u64,
    pub bytes_done: u64,
}

impl CopyProgress {
    /// Records a copied piece. `is_last` means that its table is now complete.
    pub(super) fn copied(&mut self, table: usize, bytes: u64, is_last: bool) {
        self.bytes_done += bytes;
        if is_last {
            self.tables_done += 1;
            self.running.remove(&table);
        } else if let Some(running) = self.running.get_mut(&table) {
            running.bytes_done += bytes;
        }
    }

    /// Estimates the remaining time from this attempt's rate. `resumed_bytes` bytes were copied by earlier
    /// attempts and do not count towards that rate.
    pub(super) fn estimate(&mut self, resumed_bytes: u64, elapsed: Duration) {
        let copied_bytes = self.bytes_done.saturating_sub(resumed_bytes) as f64;
        let left = self.bytes.saturating_sub(self.bytes_done) as f64;
        self.remaining =
            Duration::try_from_secs_f64(elapsed.as_secs_f64() * left / copied_bytes).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_from_an_earlier_attempt_do_not_count_toward_the_rate() {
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

//! Report of the `dump` scenario.

use serde::Serialize;

use crate::{checkers::findings::Violation, run_result::Tally};

/// Number of faults injected per target.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct FaultCounts {
    /// SIGKILL, sometimes repeated during startup.
    pub(super) node: u32,
    /// SIGKILL to the postmaster, followed by a start after a delay.
    pub(super) standby: u32,
    /// The connection is cut. The consumer reconnects and keeps its copy.
    pub(super) consumer: u32,
}

impl FaultCounts {
    pub(super) const fn total(self) -> u32 {
        self.node + self.standby + self.consumer
    }
}

/// The scenario's fields in the JSON output, for one run or for all runs.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// Runs that were checked.
    pub(super) runs: u32,
    /// Runs without a violation.
    pub(super) passed: u32,
    /// Rows that were compared, byte by byte.
    pub(super) rows_compared: u64,
    /// Faults injected while a dump was running.
    pub(super) kills: FaultCounts,
    /// Dumped rows that the consumers received.
    pub(super) existing_rows: u64,
    /// Dumped rows that the consumers requeued.
    pub(super) sent_back: u32,
    /// Changes of the table that the consumers received.
    pub(super) changes: u64,
    /// Sessions of the consumers.
    pub(super) sessions: u32,
    /// Rows that the writers committed.
    pub(super) written: u64,
    /// Total duration of the dumps, in seconds.
    pub(super) dump_seconds: u64,
    pub(super) violations: Vec<Violation>,
}

impl Report {
    /// Creates the report of a single run with these violations.
    pub(super) fn of_run(violations: Vec<Violation>) -> Self {
        Self {
            runs: 1,
            passed: u32::from(violations.is_empty()),
            violations,
            ..Self::default()
        }
    }

    /// Adds a run's counts and violations.
    pub(super) fn add(&mut self, run: Self) {
        self.runs += run.runs;
        self.passed += run.passed;
        self.rows_compared += run.rows_compared;
        self.kills.node += run.kills.node;
        self.kills.standby += run.kills.standby;
        self.kills.consumer += run.kills.consumer;
        self.existing_rows += run.existing_rows;
        self.sent_back += run.sent_back;
        self.changes += run.changes;
        self.sessions += run.sessions;
        self.written += run.written;
        self.dump_seconds += run.dump_seconds;
        self.violations.extend(run.violations);
    }
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.violations.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run_result::RunResult;

    #[test]
    fn one_failed_run_fails_the_report_and_a_harness_error_does_not_mask_it() {
        let violation = Violation {
            kind: "copy/row_missing".to_owned(),
            count: 1,
            examples: Vec::new(),
        };
        let judged = |all: &Report, ended| RunResult::new(None, 7, all.clone(), ended);
        let counts = |all: &Report| (judged(all, Ok(())).verdict, all.runs, all.passed);
        let mut all = Report::default();
        all.add(Report::of_run(Vec::new()));
        assert_eq!(counts(&all), ("pass", 1, 1));
        let broken = judged(&all, Err(anyhow::anyhow!("no room")));
        assert_eq!(broken.verdict, "error");
        all.add(Report::of_run(vec![violation]));
        all.add(Report::of_run(Vec::new()));
        assert_eq!(counts(&all), ("fail", 3, 2));
        let broken = judged(&all, Err(anyhow::anyhow!("no room")));
        assert_eq!(broken.verdict, "fail");
        assert!(broken.to_line().unwrap().contains("no room"));
    }
}

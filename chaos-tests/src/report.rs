//! Report of a trial that has a change log and a legacy consumer.

use std::{
    collections::{BTreeMap, HashSet},
    path::Path,
};

use serde::Serialize;

use crate::{
    checkers::{check_all, evidence::Evidence, findings::Violation, unique},
    history::event::Reader,
    run_result::{RunResult, Tally},
    workload::journal::Outcome,
};

/// The scenario's fields in the JSON output.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Injected faults that killed the node.
    pub kills: u64,
    /// All injected faults.
    pub faults: u64,
    /// Injected faults by name.
    pub faults_by_kind: BTreeMap<String, u64>,
    /// Ledger rows that the source committed.
    pub committed: u64,
    /// Rows of committed or unknown-outcome transactions that are in the change log.
    pub delivered: u64,
    /// Committed rows that are missing from the change log.
    pub lost: u64,
    /// Checkpoints or writes that are in the change log twice.
    pub duplicated: u64,
    /// Rows redelivered to the consumer. An unjustified redelivery is also reported as a violation.
    pub redelivered: u64,
    /// Transactions whose outcome the source could not resolve.
    pub unknown: u64,
    /// How many times the slot's position was compared with the change log's.
    pub samples: u64,
    pub violations: Vec<Violation>,
}

impl Report {
    /// Runs the checkers and builds the report.
    #[must_use]
    pub fn of(evidence: &Evidence) -> Self {
        let findings = check_all(evidence);
        let mut report = Self {
            lost: findings.count("no_loss/lost"),
            duplicated: unique::duplicate_count(&findings),
            samples: evidence.samples().count() as u64,
            violations: findings.violations(),
            ..Self::default()
        };
        for transaction in &evidence.journal {
            match transaction.outcome {
                Outcome::Unknown => report.unknown += 1,
                Outcome::RolledBack => continue,
                Outcome::Committed => report.committed += transaction.kept.len() as u64,
            }
            report.delivered += evidence.rows_in_log(transaction);
        }
        for (name, _) in evidence.faults() {
            report.faults += 1;
            *report.faults_by_kind.entry(name.to_owned()).or_default() += 1;
            report.kills += u64::from(name.starts_with("kill-node"));
        }
        let mut got = HashSet::new();
        for (position, ..) in evidence.changes(Reader::Consumer) {
            report.redelivered += u64::from(!got.insert(position.checkpoint()));
        }
        report
    }
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.violations.is_empty()
    }
}

/// Checks the files of a run. The result is a harness error if a file cannot be read or the source
/// lost an acknowledged commit.
#[must_use]
pub fn check_files(history: &Path, journal: &Path) -> RunResult<Report> {
    match Evidence::read(history, journal) {
        Ok(evidence) => {
            let (report, run) = (Report::of(&evidence), evidence.header);
            RunResult::new(Some(run.scenario), run.seed, report, Ok(()))
        }
        Err(error) => RunResult::new(Some("check".to_owned()), 0, Report::default(), Err(error)),
    }
}

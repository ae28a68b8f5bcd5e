//! What a trial with a log and an old-style consumer has shown.

use std::{
    collections::{BTreeMap, HashSet},
    path::Path,
};

use serde::Serialize;

use crate::{
    checkers::{evidence::Evidence, findings::Violation, judge, unique},
    history::event::Reader,
    verdict::{Tally, Verdict},
    workload::journal::Outcome,
};

/// Its fields of the line.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Faults that took place and killed the node.
    pub kills: u64,
    /// Faults that took place.
    pub faults: u64,
    /// The same by their names.
    pub faults_by_kind: BTreeMap<String, u64>,
    /// Rows of the ledger that the source committed.
    pub committed: u64,
    /// Those of them that are in the log.
    pub delivered: u64,
    /// Those of them that are not.
    pub lost: u64,
    /// Positions or writes that are in the log twice.
    pub duplicated: u64,
    /// Rows that the consumer got once more, each after a cause unless a violation says otherwise.
    pub redelivered: u64,
    /// Transactions whose outcome even the source could not tell.
    pub unknown: u64,
    /// Times that the slot's position was compared with the log's.
    pub samples: u64,
    /// Everything that broke a promise.
    pub violations: Vec<Violation>,
}

impl Report {
    /// Judges the evidence.
    #[must_use]
    pub fn of(evidence: &Evidence) -> Self {
        let findings = judge(evidence);
        let mut report = Self {
            lost: findings.count("no_loss/lost"),
            duplicated: unique::doubles(&findings),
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
        for (place, ..) in evidence.changes(Reader::Consumer) {
            report.redelivered += u64::from(!got.insert(place.checkpoint()));
        }
        report
    }
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.violations.is_empty()
    }
}

/// Judges the files of a run. It is an error when one cannot be read, or the source itself broke its word.
#[must_use]
pub fn judge_files(history: &Path, journal: &Path) -> Verdict<Report> {
    match Evidence::read(history, journal) {
        Ok(evidence) => {
            let (report, run) = (Report::of(&evidence), evidence.header);
            Verdict::new(Some(run.scenario), run.seed, report, Ok(()))
        }
        Err(error) => Verdict::new(Some("check".to_owned()), 0, Report::default(), Err(error)),
    }
}

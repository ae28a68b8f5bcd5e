//! The result of the `sink` scenario, and the conditions under which a run proves something.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Serialize, Serializer};

use super::load::NEVER_RESYNCED;
use crate::{checkers::findings::Findings, run_result::Tally};

/// A run with fewer commits per fault had too little load.
const COMMITS_PER_FAULT_MIN: u64 = 5;

/// The counts and findings of a run.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub faults: BTreeMap<String, u32>,
    /// The faults that were injected while a dump was delivering rows.
    pub faults_in_dump: BTreeMap<String, u32>,
    pub faults_in_first_dump: u32,
    pub faults_after_first_dump: u32,
    /// The faults after the first dump that hit another dump.
    pub faults_in_resync: u32,
    pub committed: u64,
    pub ddl: usize,
    pub dumps: usize,
    /// The tables of the dumps that started after the first dump had ended.
    #[serde(skip)]
    pub resynced: BTreeSet<String>,
    /// The longest wait for a new change to reach the target after a fault had been healed.
    pub longest_recovery_ms: u128,
    /// The highest resident memory of any node process.
    pub node_peak_rss_mib: u64,
    pub tables_compared: usize,
    pub rows_compared: usize,
    /// The events in the target. ClickHouse keeps none.
    pub events: u64,
    /// The distinct inserts, updates, deletes and truncations among the events.
    pub changes: usize,
    pub repeated_changes: u64,
    #[serde(rename = "violations", serialize_with = "violations")]
    pub findings: Findings,
}

fn violations<S: Serializer>(findings: &Findings, serializer: S) -> Result<S::Ok, S::Error> {
    findings.violations().serialize(serializer)
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.findings.kinds().is_empty()
    }
}

impl Report {
    #[must_use]
    pub fn fault_count(&self) -> u32 {
        self.faults.values().sum()
    }

    /// Adds a finding for each reason why the run proves too little.
    pub fn check_soundness(&mut self, faults_min: u32) {
        let count = self.fault_count();
        let conditions = [
            ("sound/few_faults", count >= faults_min),
            ("sound/first_dump_missed", self.faults_in_first_dump > 0),
            ("sound/resync_missed", self.faults_in_resync > 0),
            (
                "sound/little_load",
                self.committed >= COMMITS_PER_FAULT_MIN * u64::from(count),
            ),
        ];
        for (kind, _) in conditions.into_iter().filter(|(_, holds)| !holds) {
            let example = format!("{count} faults and {} commits", self.committed);
            self.findings.add(kind, || example);
        }
        for table in NEVER_RESYNCED {
            if self.resynced.contains(table) {
                let example = || format!("{table} was dumped again, which can hide lost changes");
                self.findings.add("sound/resynced", example);
            }
        }
    }
}

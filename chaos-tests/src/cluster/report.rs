//! Report of the `cluster` scenario, which compares the stream with what the writers committed.

use serde::Serialize;

use super::fault::OWNER;
use crate::{
    checkers::{
        LOG_CHECKS,
        evidence::Evidence,
        findings::{Findings, Violation},
        sound, unique,
    },
    history::event::{Entry, Event, Reader},
    nemesis::Kind,
    run_result::Tally,
    schedule::name_of,
    workload::journal::Outcome,
};

/// The scenario's fields in the JSON output.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// How long the writers ran, in seconds.
    pub seconds: u64,
    /// SIGKILLs, including those during startup. Each is followed by a start.
    pub kills: u64,
    /// Restarts with SIGTERM.
    pub restarts: u64,
    /// SIGSTOP and SIGCONT pairs.
    pub freezes: u64,
    /// Faults that hit the node that owned the source at the time.
    pub owner_struck: u64,
    /// Transactions that the source committed.
    pub transactions: u64,
    /// Ledger rows that the source committed.
    pub committed: u64,
    /// Committed rows that the stream delivered.
    pub delivered: u64,
    /// Committed rows that the stream did not deliver.
    pub lost: u64,
    /// Checkpoints or writes that the stream delivered twice.
    pub doubled: u64,
    /// Ordering violations.
    pub out_of_order: u64,
    /// How many times the stream was opened.
    pub sessions: u64,
    /// The longest time without a message while the writers ran, in milliseconds.
    pub longest_pause_ms: u64,
    /// How many times the slot was compared with the consumer's position.
    pub samples: u64,
    pub violations: Vec<Violation>,
}

impl Report {
    /// Runs the checkers and builds the report.
    #[must_use]
    pub fn of(evidence: &Evidence) -> Self {
        let findings = check_all(evidence);
        let is_opening = |entry: &&Entry| matches!(entry.event, Event::Opened { .. });
        let mut report = Self {
            seconds: evidence.load.busy_ms / 1000,
            owner_struck: owner_fault_count(evidence) as u64,
            lost: findings.count("no_loss/lost"),
            doubled: unique::duplicate_count(&findings),
            out_of_order: findings.count("ordered/step_back")
                + findings.count("ordered/writer_step_back"),
            sessions: evidence.entries.iter().filter(is_opening).count() as u64,
            longest_pause_ms: longest_pause_us(&evidence.entries) / 1000,
            samples: evidence.samples().count() as u64,
            violations: findings.violations(),
            ..Self::default()
        };
        let journal = evidence.journal.iter();
        for transaction in journal.filter(|it| it.outcome == Outcome::Committed) {
            report.transactions += 1;
            report.committed += transaction.kept.len() as u64;
            report.delivered += evidence.rows_in_log(transaction);
        }
        for (name, _) in evidence.faults() {
            if name.starts_with(&name_of(&Kind::Restart)) {
                report.restarts += 1;
            } else if name.starts_with(&name_of(&Kind::Freeze)) {
                report.freezes += 1;
            } else {
                report.kills += 1;
            }
        }
        report
    }
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.violations.is_empty()
    }
}

/// Runs all checkers on the stream, which the history records as `Reader::Log`.
fn check_all(evidence: &Evidence) -> Findings {
    let mut findings = Findings::default();
    sound::check(evidence, &[Reader::Log], &mut findings);
    check_fault_targets(evidence, &mut findings);
    check_unbroken(evidence, &mut findings);
    for check in LOG_CHECKS {
        check(evidence, &mut findings);
    }
    findings
}

fn owner_fault_count(evidence: &Evidence) -> usize {
    let faults = evidence.faults();
    faults.filter(|(name, _)| name.ends_with(OWNER)).count()
}

/// A run proves nothing about failover if most faults hit a node that does not own the source.
fn check_fault_targets(evidence: &Evidence, findings: &mut Findings) {
    let (all, of_owner) = (evidence.faults().count(), owner_fault_count(evidence));
    if of_owner * 2 < all {
        findings.add("sound/followers_struck", || {
            format!("only {of_owner} of {all} faults hit the node that owned the source")
        });
    }
}

/// The stream must never end, because the consumer never disconnects and its node gets no faults.
fn check_unbroken(evidence: &Evidence, findings: &mut Findings) {
    for entry in &evidence.entries {
        if let Event::Ended { session, cause, .. } = &entry.event {
            findings.add("stream/ended", || format!("session {session}: {cause}"));
        }
    }
}

/// Returns the longest pause between messages, from the first message until the writers stopped.
fn longest_pause_us(entries: &[Entry]) -> u64 {
    let mut last = None;
    let mut longest = 0;
    for entry in entries {
        let is_end = matches!(entry.event, Event::Load(_));
        if is_end || matches!(entry.event, Event::Delivered { .. }) {
            let before = last.replace(entry.at_us).unwrap_or(entry.at_us);
            longest = longest.max(entry.at_us - before);
        }
        if is_end {
            break;
        }
    }
    longest
}

//! What a trial of a cluster has shown: the stream against what the writers committed.

use serde::Serialize;

use super::fault::OWNER;
use crate::{
    checkers::{
        OF_LOG,
        evidence::Evidence,
        findings::{Findings, Violation},
        sound, unique,
    },
    history::event::{Entry, Event, Reader},
    nemesis::Kind,
    schedule::name_of,
    verdict::Tally,
    workload::journal::Outcome,
};

/// Its fields of the line.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Seconds that writers wrote.
    pub seconds: u64,
    /// SIGKILLs, each before a start or while one was under way.
    pub kills: u64,
    /// SIGTERMs with a start.
    pub restarts: u64,
    /// SIGSTOPs with a SIGCONT.
    pub freezes: u64,
    /// Faults that struck the node which then read the source.
    pub owner_struck: u64,
    /// Transactions that the source committed.
    pub transactions: u64,
    /// Rows of the ledger that it committed.
    pub committed: u64,
    /// Those of them that the stream brought.
    pub delivered: u64,
    /// Those of them that it did not bring.
    pub lost: u64,
    /// Positions or writes that it brought twice.
    pub doubled: u64,
    /// Steps back in the order of positions.
    pub out_of_order: u64,
    /// Times that the stream was opened.
    pub sessions: u64,
    /// The longest time without a message while writers wrote, in milliseconds.
    pub longest_pause_ms: u64,
    /// Times that the slot was compared with what the consumer had.
    pub samples: u64,
    /// Everything that broke a promise.
    pub violations: Vec<Violation>,
}

impl Report {
    /// Judges the evidence.
    #[must_use]
    pub fn of(evidence: &Evidence) -> Self {
        let findings = judge(evidence);
        let is_opening = |entry: &&Entry| matches!(entry.event, Event::Opened { .. });
        let mut report = Self {
            seconds: evidence.load.busy_ms / 1000,
            owner_struck: owner_struck(evidence) as u64,
            lost: findings.count("no_loss/lost"),
            doubled: unique::doubles(&findings),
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

/// Judges the stream by every property. It stands in the history in the place of the log.
fn judge(evidence: &Evidence) -> Findings {
    let mut findings = Findings::default();
    sound::check(evidence, &[Reader::Log], &mut findings);
    check_strikes(evidence, &mut findings);
    check_unbroken(evidence, &mut findings);
    for check in OF_LOG {
        check(evidence, &mut findings);
    }
    findings
}

fn owner_struck(evidence: &Evidence) -> usize {
    let faults = evidence.faults();
    faults.filter(|(name, _)| name.ends_with(OWNER)).count()
}

/// Faults that mostly strike followers prove nothing of a failover.
fn check_strikes(evidence: &Evidence, findings: &mut Findings) {
    let (all, of_owner) = (evidence.faults().count(), owner_struck(evidence));
    if of_owner * 2 < all {
        findings.add("sound/followers_struck", || {
            format!("{of_owner} of {all} faults struck the node that read the source")
        });
    }
}

/// The consumer never leaves, and its node is never struck: nothing may end its stream.
fn check_unbroken(evidence: &Evidence, findings: &mut Findings) {
    for entry in &evidence.entries {
        if let Event::Ended { session, cause, .. } = &entry.event {
            findings.add("stream/ended", || format!("session {session}: {cause}"));
        }
    }
}

/// Returns the longest time between two messages from the first one until the writers ended.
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

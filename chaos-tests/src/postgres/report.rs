//! Report of the `postgres` scenario.

use std::{collections::BTreeMap, time::Duration};

use pgcapture_harness::{CheckResult as Compared, Findings};
use serde::Serialize;

use super::fault::Fault;
use crate::run_result::Tally;

/// Maximum number of findings in the output. All findings are counted.
const FINDINGS_MAX: usize = 20;

/// The scenario's fields in the JSON output.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Major version of the servers.
    pub(super) postgres: u32,
    /// Rounds by kind of fault.
    faults: BTreeMap<Fault, Rounds>,
    /// Changes that exist on the surviving server and were delivered.
    arrived: usize,
    /// Changes that exist on the surviving server and were not delivered.
    lost: usize,
    /// Changes that exist on the surviving server and were reported as a gap. This happens before
    /// PostgreSQL 17, where a standby is promoted without our slot.
    declared_lost: usize,
    /// Changes that were delivered twice.
    doubled: usize,
    /// Changes that the server lost and that were reported to the consumer.
    undone: usize,
    /// Changes that the server lost and that were not reported.
    undeclared: usize,
    /// The longest time from the end of a fault until the consumer had caught up, in milliseconds.
    longest_recovery_ms: u128,
    /// One entry per failed round.
    pub(super) findings: Vec<Finding>,
}

/// Number of rounds with one kind of fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct Rounds {
    count: usize,
    /// Rounds with a finding.
    failed: usize,
}

/// The violations of one round.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// Number of the round, from 1.
    round: usize,
    fault: Fault,
    text: String,
}

/// The result of one round.
#[derive(Debug)]
pub(super) struct Round {
    pub(super) fault: Fault,
    pub(super) compared: Compared,
    /// Gaps that were reported to the consumer.
    pub(super) declared: usize,
    /// Whether the source halted at a failover gap, which the test then accepted.
    pub(super) is_loss_accepted: bool,
    /// Whether the node was also killed. It may then have lost the latest acknowledgements and
    /// redeliver those changes.
    pub(super) is_node_killed: bool,
    /// The time until the consumer received the final marker, or else the error and the source's
    /// status.
    pub(super) end: Result<Duration, String>,
}

impl Round {
    /// Describes the round's violations, if any.
    fn findings(&self) -> Option<String> {
        let mut wrong = Vec::new();
        if let Err(reported) = &self.end {
            wrong.push(format!("the consumer did not catch up: {reported}"));
        }
        let mut compared = self.compared.clone();
        if self.is_loss_accepted && self.declared > 0 {
            compared.lost = Findings::default();
        }
        if let Err(error) = compared.ensure_ok() {
            wrong.push(error.to_string());
        }
        if self.compared.others > 0 && !self.is_node_killed {
            let others = self.compared.others;
            wrong.push(format!(
                "{others} changes of earlier rounds were redelivered"
            ));
        }
        let is_explained = self.compared.undone > 0 || self.is_loss_accepted;
        if self.declared > 0 && !is_explained && !self.is_node_killed {
            wrong.push("a gap was reported, but the server lost no transactions".to_owned());
        }
        (!wrong.is_empty()).then(|| wrong.join("\n"))
    }
}

impl Report {
    /// Adds a round and returns whether it passed.
    pub(super) fn add(&mut self, round: &Round) -> bool {
        let Compared {
            arrived,
            lost,
            duplicated,
            undone,
            undeclared,
            ..
        } = &round.compared;
        self.arrived += arrived;
        if round.is_loss_accepted {
            self.declared_lost += lost.count;
        } else {
            self.lost += lost.count;
        }
        self.doubled += duplicated.count;
        self.undone += undone;
        self.undeclared += undeclared.count;
        if let Ok(took) = &round.end {
            self.longest_recovery_ms = self.longest_recovery_ms.max(took.as_millis());
        }
        let found = round.findings();
        let number = self.faults.values().map(|tally| tally.count).sum::<usize>() + 1;
        let tally = self.faults.entry(round.fault).or_default();
        tally.count += 1;
        tally.failed += usize::from(found.is_some());
        let Some(text) = found else {
            return true;
        };
        eprintln!("round {number}, {:?}: {text}", round.fault);
        if self.findings.len() < FINDINGS_MAX {
            self.findings.push(Finding {
                round: number,
                fault: round.fault,
                text,
            });
        }
        false
    }
}

impl Tally for Report {
    fn has_findings(&self) -> bool {
        !self.findings.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_harness::{
        Delivery, Event, History, Item, Outcome, Transaction, check_deliveries,
    };

    use super::*;
    use crate::run_result::RunResult;

    /// Builds a round with one written transaction, in which the consumer received `items`.
    fn round(surviving: &[i64], items: &[Item]) -> Round {
        let transaction = Transaction {
            id: 1,
            lane: 0,
            inserted: 1..2,
            updated: Vec::new(),
            deleted: Vec::new(),
            outcome: Outcome::Confirmed,
        };
        let history = History::new([transaction], surviving.iter().copied());
        let got = items.iter().map(|item| Delivery {
            item: *item,
            session: 1,
        });
        let is_declared = |item: &&Item| **item == Item::Declared;
        Round {
            fault: Fault::FailOver,
            compared: check_deliveries(&history, &got.collect::<Vec<_>>()),
            declared: items.iter().filter(is_declared).count(),
            is_loss_accepted: false,
            is_node_killed: false,
            end: Ok(Duration::from_millis(7)),
        }
    }

    const WRITTEN: Item = Item::Change(Event::Written { key: 1, by: 1 });
    const COMMITTED: Item = Item::Change(Event::Committed { by: 1 });

    #[test]
    fn a_round_passes_if_all_changes_arrive_once_and_undone_ones_are_declared() {
        let mut report = Report::default();
        assert!(report.add(&round(&[1], &[WRITTEN, COMMITTED])));
        assert!(report.add(&round(&[], &[WRITTEN, COMMITTED, Item::Declared])));
        let RunResult { verdict, tally, .. } = RunResult::new(None, 1, report, Ok(()));
        let counts = (verdict, tally.arrived, tally.undone);
        assert_eq!(counts, ("pass", 2, 2));
        let wanted = Rounds {
            count: 2,
            failed: 0,
        };
        assert_eq!(tally.faults, BTreeMap::from([(Fault::FailOver, wanted)]));
        assert_eq!(tally.longest_recovery_ms, 7);
    }

    #[test]
    fn every_kind_of_violation_fails_the_run() {
        let good = || round(&[1], &[WRITTEN, COMMITTED]);
        let earlier = Item::Change(Event::Committed { by: 9 << 40 });
        let stuck = Round {
            end: Err("halted".to_owned()),
            ..good()
        };
        let bad = [
            ("1 lost", round(&[1], &[WRITTEN])),
            ("1 doubled", round(&[1], &[WRITTEN, COMMITTED, WRITTEN])),
            ("2 undone without a word", round(&[], &[WRITTEN, COMMITTED])),
            (
                "the server lost no transactions",
                round(&[1], &[WRITTEN, Item::Declared, COMMITTED]),
            ),
            (
                "earlier rounds",
                round(&[1], &[earlier, WRITTEN, COMMITTED]),
            ),
            ("halted", stuck),
        ];
        for (words, round) in bad {
            let mut report = Report::default();
            assert!(!report.add(&round), "{words}");
            assert!(
                report.add(&good()),
                "a good round is accepted after a failed one"
            );
            let broken_off = Err(anyhow::anyhow!("no room for the next round"));
            let RunResult { verdict, tally, .. } = RunResult::new(None, 1, report, broken_off);
            assert_eq!(
                verdict, "fail",
                "a later harness error must not hide the failure"
            );
            let text = tally.findings.first().map(|found| found.text.as_str());
            assert!(text.is_some_and(|text| text.contains(words)), "{text:?}");
        }
    }
}

//! The checker: compares the changes that a consumer received with the transactions that the server
//! has.
//!
//! No change may be lost, duplicated, reordered or fabricated, and the node must declare changes
//! that were undone. Within one session a change must arrive only once. A new session may start by
//! redelivering changes that the previous session had not acknowledged.
//!
//! This module does no I/O.

use std::{collections::HashMap, fmt};

use anyhow::{Result, ensure};

use crate::history::{Event, History, Transaction};

/// The maximum number of examples reported for each kind of finding.
const EXAMPLES: usize = 3;

/// An item in the sequence that a consumer received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item {
    /// A change to one of the writer's tables.
    Change(Event),
    /// The node declared a break in the history at this point: a gap, or changes that were undone.
    Declared,
}

/// An item and the session that delivered it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    pub item: Item,
    /// The consumer's session number, starting at 1.
    pub session: u32,
}

/// Findings of one kind: their count and the first few examples.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// The total, including findings that are not kept as examples.
    pub count: usize,
    examples: Vec<String>,
}

impl Findings {
    fn add(&mut self, example: impl FnOnce() -> String) {
        self.count += 1;
        if self.examples.len() < EXAMPLES {
            self.examples.push(example());
        }
    }
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckResult {
    /// Changes that the server has but the consumer never received.
    pub lost: Findings,
    /// Changes that arrived twice within one session.
    pub duplicated: Findings,
    /// Changes that arrived before those of an earlier transaction of the same lane.
    pub reordered: Findings,
    /// Received changes that the server does not have, with no later declaration from the node.
    pub undeclared: Findings,
    /// Received changes that the writer never wrote.
    pub never_written: Findings,
    /// The number of changes that the server has and the consumer received.
    pub arrived: usize,
    /// The number of changes redelivered in a later session. This is allowed: the acknowledgement
    /// was not sent or did not reach the node.
    pub redelivered: usize,
    /// The number of received changes that the server does not have, followed by a declaration from
    /// the node.
    pub undone: usize,
    /// The number of changes from other writers, which are not checked.
    pub others: usize,
}

impl CheckResult {
    /// Returns `self` if there are no findings.
    ///
    /// # Errors
    ///
    /// Fails otherwise, listing each kind of finding with examples.
    pub fn ensure_ok(self) -> Result<Self> {
        let findings = self.findings();
        let is_good = findings.iter().all(|(_, findings)| findings.count == 0);
        ensure!(is_good, "{self}");
        Ok(self)
    }

    const fn findings(&self) -> [(&'static str, &Findings); 5] {
        [
            ("lost", &self.lost),
            ("doubled", &self.duplicated),
            ("out of order", &self.reordered),
            ("undone without a word", &self.undeclared),
            ("never written", &self.never_written),
        ]
    }
}

impl fmt::Display for CheckResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            arrived,
            redelivered,
            undone,
            ..
        } = self;
        write!(f, "{arrived} changes arrived")?;
        write!(
            f,
            ", {redelivered} redelivered, {undone} undone and declared"
        )?;
        for (kind, findings) in self.findings() {
            if findings.count > 0 {
                let examples = findings.examples.join("; ");
                write!(f, "\n  {} {kind}, such as {examples}", findings.count)?;
            }
        }
        Ok(())
    }
}

/// The index and session of a change's first delivery.
#[derive(Clone, Copy, Debug)]
struct FirstDelivery {
    at: usize,
    session: u32,
}

/// Checks the received items against `history`.
#[must_use]
pub fn check_deliveries(history: &History, got: &[Delivery]) -> CheckResult {
    let mut verdict = CheckResult::default();
    let mut firsts: HashMap<Event, FirstDelivery> = HashMap::new();
    for (at, Delivery { item, session }) in got.iter().enumerate() {
        let Item::Change(event) = item else {
            continue;
        };
        let session = *session;
        if !history.has_lane(event.lane()) {
            verdict.others += 1;
            continue;
        }
        match firsts.get(event) {
            None => drop(firsts.insert(*event, FirstDelivery { at, session })),
            Some(first) if first.session == session => verdict.duplicated.add(|| {
                let first = first.at;
                format!("{event:?} at indexes {first} and {at} of session {session}")
            }),
            Some(_) => verdict.redelivered += 1,
        }
    }
    let mut lanes: HashMap<i64, (usize, i64)> = HashMap::new();
    for transaction in history.surviving() {
        check_transaction(transaction, &mut firsts, &mut lanes, &mut verdict);
    }
    check_unmatched(history, got, &firsts, &mut verdict);
    verdict
}

/// Removes the changes of a surviving transaction from `firsts`, and records lost and reordered
/// changes. `lanes` maps each lane to the delivery index and transaction id of its latest change.
fn check_transaction(
    transaction: &Transaction,
    firsts: &mut HashMap<Event, FirstDelivery>,
    lanes: &mut HashMap<i64, (usize, i64)>,
    verdict: &mut CheckResult,
) {
    let id = transaction.id;
    let before = lanes.get(&transaction.lane).copied();
    for event in transaction.events() {
        let Some(FirstDelivery { at, .. }) = firsts.remove(&event) else {
            let lost = || format!("{event:?} of transaction {id} ({:?})", transaction.outcome);
            verdict.lost.add(lost);
            continue;
        };
        verdict.arrived += 1;
        if let Some((last, earlier)) = before.filter(|(last, _)| *last > at) {
            verdict
                .reordered
                .add(|| format!("{event:?} at index {at}, {earlier} at index {last}"));
        }
        let last = lanes.entry(transaction.lane).or_insert((at, id));
        if at > last.0 {
            *last = (at, id);
        }
    }
}

/// Classifies the received changes that the server does not have.
fn check_unmatched(
    history: &History,
    got: &[Delivery],
    rest: &HashMap<Event, FirstDelivery>,
    verdict: &mut CheckResult,
) {
    let lost_history = history.not_surviving();
    let last_word = got.iter().rposition(|got| got.item == Item::Declared);
    for (event, FirstDelivery { at, .. }) in rest {
        if !lost_history.contains(event) {
            verdict
                .never_written
                .add(|| format!("{event:?} at index {at}"));
        } else if last_word.is_some_and(|word| word > *at) {
            verdict.undone += 1;
        } else {
            verdict
                .undeclared
                .add(|| format!("{event:?} at index {at}"));
        }
    }
}

#[cfg(test)]
mod tests;

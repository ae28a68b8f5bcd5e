//! Checks that each key's events form an unbroken sequence.
//!
//! The final rows do not show a lost change that a later change or a resync has overwritten, or a
//! change that was repeated under another version. Every update adds 1 to the column `n`, so each
//! event of a key determines which events can follow it.

use std::collections::BTreeSet;

use super::{
    event::{Event, Op},
    rows::Cell,
};
use crate::checkers::findings::Findings;

/// The column that every update increments.
pub(super) const COUNTER: &str = "n";

/// One event of a key. The field order makes the derived `Ord` sort by key and then by version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    key: i64,
    version: u128,
    op: Op,
    counter: Option<i64>,
}

impl Step {
    fn can_follow(self, previous: Self) -> bool {
        let existed = previous.op != Op::Delete;
        let increase = self.counter.zip(previous.counter);
        let increase = increase.and_then(|(new, old)| new.checked_sub(old));
        match self.op {
            Op::Insert => !existed,
            Op::Update => existed && increase == Some(1),
            Op::Read => existed && increase == Some(0),
            Op::Delete => existed,
            Op::Truncate | Op::Resync | Op::Tombstone => true,
        }
    }
}

/// The distinct row events of one table.
#[derive(Debug, Default)]
pub struct Sequences(BTreeSet<Step>);

impl Sequences {
    pub fn add(&mut self, event: &Event) {
        if matches!(event.op, Op::Truncate | Op::Resync | Op::Tombstone) {
            return;
        }
        let counter = event.cells.iter().find_map(|(name, cell)| match cell {
            Cell::Text(text) if name == COUNTER => text.parse().ok(),
            Cell::Text(_) | Cell::Null | Cell::Absent => None,
        });
        self.0.insert(Step {
            key: event.key,
            version: event.version,
            op: event.op,
            counter,
        });
    }

    /// Reports events that cannot follow the previous event of their key. Valid only for a table
    /// that was never truncated or replaced.
    pub fn check(&self, table: &str, findings: &mut Findings) {
        let describe = |it: &Step| format!("{:?} {:024x} n={:?}", it.op, it.version, it.counter);
        for (previous, step) in self.0.iter().zip(self.0.iter().skip(1)) {
            if previous.key == step.key && !step.can_follow(*previous) {
                findings.add("changes/sequence", || {
                    let (key, first, second) = (step.key, describe(previous), describe(step));
                    format!("{table} {key}: {first} is followed by {second}")
                });
            }
        }
    }
}

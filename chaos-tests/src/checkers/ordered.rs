//! P4, ordering: within a session, `(commit LSN, seq)` strictly increases.
//!
//! A message that the consumer requeued is redelivered out of order. It is ignored here and checked
//! by `at_least_once`.
//!
//! In addition, each writer's transactions must appear in the order in which the writer committed
//! them.

use std::collections::{HashMap, HashSet};

use super::{evidence::Evidence, findings::Findings};
use crate::history::event::{Event, Item};

/// Reports out-of-order messages.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    let mut last = HashMap::new();
    let mut nacked = HashSet::new();
    for entry in &evidence.entries {
        if let Event::Nacked(position) = &entry.event {
            nacked.insert(position.checkpoint());
        }
        let Event::Delivered {
            place: position,
            item,
        } = &entry.event
        else {
            continue;
        };
        let at = position.checkpoint();
        if nacked.contains(&at) || matches!(item, Item::Gap { .. }) {
            continue;
        }
        let before = last.insert((position.reader, position.session), at);
        if let Some(before) = before.filter(|before| *before >= at) {
            findings.add("ordered/step_back", || {
                format!("{before:?} before {position:?}")
            });
        }
    }
    writers_in_order(evidence, findings);
}

fn writers_in_order(evidence: &Evidence, findings: &mut Findings) {
    let mut last: HashMap<i64, i64> = HashMap::new();
    for (position, _, written) in evidence.known_changes() {
        let (writer, tx) = (written.transaction.writer, written.transaction.tx);
        let before = last.insert(writer, tx);
        if before.is_some_and(|before| before > tx) {
            findings.add("ordered/writer_step_back", || {
                format!("writer {writer}: {before:?} before {tx} at {position:?}")
            });
        }
    }
}

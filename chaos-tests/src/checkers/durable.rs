//! Durability before delivery: every change that a consumer received is in the change log
//! afterwards, with the same checkpoint and content, whichever processes were killed.

use std::collections::HashMap;

use super::{evidence::Evidence, findings::Findings};
use crate::history::event::Reader;

/// Compares the consumer's changes with the change log.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    let in_log: HashMap<_, _> = evidence
        .changes(Reader::Log)
        .map(|(position, op, row)| (position.checkpoint(), (op, row)))
        .collect();
    for (position, op, row) in evidence.changes(Reader::Consumer) {
        match in_log.get(&position.checkpoint()) {
            None => findings.add("durable/delivered_but_not_in_log", || {
                format!("{op:?} {row:?} at {position:?}")
            }),
            Some(logged) if *logged != (op, row) => {
                findings.add("durable/delivered_something_else", || {
                    format!("{op:?} {row:?} at {position:?}, but the change log has {logged:?}")
                });
            }
            Some(_) => {}
        }
    }
}

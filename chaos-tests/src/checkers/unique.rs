//! P2, uniqueness: no checkpoint `(commit LSN, seq)` appears twice in the change log, and no write
//! appears at two checkpoints.

use std::collections::HashSet;

use super::{
    evidence::{Evidence, WriteKey},
    findings::Findings,
};
use crate::history::event::{Item, Reader};

/// Reports duplicates.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    let mut seen = HashSet::new();
    for (position, item) in evidence.delivered(Reader::Log) {
        // A gap lies between checkpoints and has none of its own.
        if !matches!(item, Item::Gap { .. }) && !seen.insert(position.checkpoint()) {
            findings.add("unique/position_twice", || format!("{position:?} {item:?}"));
        }
    }
    for transaction in &evidence.journal {
        for write in &transaction.kept {
            let key = WriteKey::of_write(transaction.writer, write);
            let mut positions = evidence.sightings(&key).to_vec();
            positions.sort_unstable();
            positions.dedup();
            if positions.len() > 1 {
                findings.add("unique/write_twice", || format!("{key:?} at {positions:?}"));
            }
        }
    }
}

/// Returns the number of duplicates found.
pub(crate) fn duplicate_count(findings: &Findings) -> u64 {
    findings.count("unique/position_twice") + findings.count("unique/write_twice")
}

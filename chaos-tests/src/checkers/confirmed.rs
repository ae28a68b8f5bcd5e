//! P6, only durable changes are confirmed: every transaction before the slot's confirmed LSN is in
//! the durable change log.
//!
//! A sample reads the slot first and the log's durable LSN second. If a position moves in between,
//! that can hide a violation but never create a false one.
//!
//! On an idle database the slot may advance past the log's last transaction. The check therefore
//! looks for transactions between the two LSNs instead of comparing them directly. PostgreSQL never
//! resends a transaction that committed before the confirmed LSN.

use super::{evidence::Evidence, findings::Findings};
use crate::history::event::{Item, Reader};

/// Compares each sample with the transactions in the change log.
pub fn check(evidence: &Evidence, findings: &mut Findings) {
    let mut commits: Vec<u64> = evidence
        .delivered(Reader::Log)
        .filter(|(_, item)| matches!(item, Item::Commit { .. }))
        .map(|(position, _)| position.lsn)
        .collect();
    commits.sort_unstable();
    for (at, confirmed, durable) in evidence.samples() {
        let confirmed_count = commits.partition_point(|lsn| *lsn < confirmed);
        let last_confirmed = confirmed_count
            .checked_sub(1)
            .and_then(|index| commits.get(index));
        if let Some(lsn) = last_confirmed.filter(|lsn| **lsn > durable) {
            findings.add("confirmed/ahead_of_durable", || {
                format!("at {at} us: slot {confirmed}, change log {durable}, transaction {lsn} between them")
            });
        }
    }
}

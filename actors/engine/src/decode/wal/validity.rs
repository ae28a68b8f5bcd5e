//! Proves that a table's current catalog definition already applied when a row was written.
//!
//! SQL shows only the current catalog, but the WAL may be days old. A definition is valid from the
//! last commit among the transactions that wrote its catalog rows. The WAL shows where those
//! transactions ended.
//!
//! A deleted catalog row has no visible writer. If a deletion could matter, the definition is valid
//! only from the moment at which it was read.
//!
//! For the last writer's own changes, the definition is valid from the end of that transaction's
//! last catalog-changing command. This covers a `TRUNCATE` and the rows that follow it.

use std::collections::BTreeMap;

use super::catalog_rows::precedes;
use crate::lsn::Lsn;

/// Maximum number of remembered commits. A dropped commit is assumed to be later than it was, which
/// only costs performance.
const COMMITS_MAX: usize = 65_536;

/// The end positions of catalog-changing transactions in the WAL read so far.
#[derive(Debug, Default)]
pub(super) struct TransactionEnds {
    commits: BTreeMap<u32, Lsn>,
    /// The oldest running transaction ID and the LSN from the first and the latest
    /// running-transactions record.
    running_records: Option<[(u32, Lsn); 2]>,
    /// The commit LSN of the transaction being sent, and the LSN after which it made no more
    /// catalog changes.
    sent: Option<(Lsn, Lsn)>,
}

impl TransactionEnds {
    pub(super) fn commit(&mut self, xid: u32, at: Lsn) {
        self.commits.insert(xid, at);
        if self.commits.len() > COMMITS_MAX {
            self.commits.pop_first();
        }
    }

    pub(super) fn send(&mut self, commit: Lsn, settled: Option<Lsn>) {
        self.sent = settled.map(|settled| (commit, settled));
    }

    pub(super) fn all_before(&mut self, oldest: u32, at: Lsn) {
        // Transaction IDs wrap around. Drop IDs more than 2^30 old, so that they are not mistaken
        // for new transactions.
        let is_near = |xid: u32| !precedes(xid, oldest.wrapping_sub(1 << 30));
        self.commits.retain(|xid, _| is_near(*xid));
        let first = self
            .running_records
            .map(|[first, _]| first)
            .filter(|(xid, _)| is_near(*xid));
        self.running_records = Some([first.unwrap_or((oldest, at)), (oldest, at)]);
    }

    /// Returns whether all these transactions are known to have ended before `lsn`.
    pub(super) fn all_by(&self, xids: &[u32], lsn: Lsn) -> bool {
        xids.iter()
            .all(|xid| self.ended_by(*xid).is_some_and(|end| end < lsn))
    }

    /// Returns an LSN by which the transaction had ended.
    fn ended_by(&self, xid: u32) -> Option<Lsn> {
        let mut notes = self.running_records.iter().flatten();
        let noted = notes.find(|(oldest, _)| precedes(xid, *oldest));
        self.commits.get(&xid).copied().or(noted.map(|(_, at)| *at))
    }
}

/// The range of WAL in which a table definition is valid.
#[derive(Debug)]
pub(super) struct Validity {
    /// The definition is always valid after this LSN.
    from: Lsn,
    /// The definition is also valid after all these transactions have ended. `None` if only `from` applies, for example
    /// because a relevant catalog row may have been deleted.
    writers: Option<Vec<u32>>,
}

impl Validity {
    pub(super) const fn new(horizon: Lsn, writers: Option<Vec<u32>>) -> Self {
        Self {
            from: horizon,
            writers,
        }
    }

    /// Returns whether the definition is valid for the record that ends at `lsn`.
    #[inline]
    pub(super) fn holds(&mut self, lsn: Lsn, ended: &TransactionEnds) -> bool {
        lsn > self.from || self.prove(lsn, ended).unwrap_or(false)
    }

    fn prove(&mut self, lsn: Lsn, ended: &TransactionEnds) -> Option<bool> {
        let (mut for_all, mut for_sent) = (Lsn::ZERO, Lsn::ZERO);
        for xid in self.writers.as_ref()? {
            let end = ended.ended_by(*xid)?;
            let own = ended.sent.filter(|(commit, _)| *commit == end);
            for_all = for_all.max(end);
            for_sent = for_sent.max(own.map_or(end, |(_, settled)| settled));
        }
        self.from = self.from.min(for_all);
        Some(lsn > for_sent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_is_valid_after_its_last_writer_commits() {
        let mut ended = TransactionEnds::default();
        let mut validity = Validity::new(Lsn(900), Some(vec![u32::MAX - 1, 7]));
        ended.all_before(5, Lsn(100));
        assert!(!validity.holds(Lsn(200), &ended), "7 may commit later");
        ended.commit(7, Lsn(300));
        assert!(!validity.holds(Lsn(200), &ended));
        assert!(validity.holds(Lsn(301), &ended));
    }

    #[test]
    fn a_definition_is_valid_before_commit_only_for_its_own_writer() {
        let mut ended = TransactionEnds::default();
        let mut validity = Validity::new(Lsn(900), Some(vec![7]));
        ended.commit(7, Lsn(300));
        ended.send(Lsn(300), Some(Lsn(200)));
        assert!(!validity.holds(Lsn(200), &ended));
        assert!(validity.holds(Lsn(201), &ended));
        ended.send(Lsn(400), Some(Lsn(100)));
        assert!(!validity.holds(Lsn(201), &ended));
    }

    #[test]
    fn without_a_proof_a_definition_is_valid_after_the_lsn_it_was_read_at() {
        let mut validity = Validity::new(Lsn(900), None);
        assert!(!validity.holds(Lsn(900), &TransactionEnds::default()));
        assert!(validity.holds(Lsn(901), &TransactionEnds::default()));
    }

    #[test]
    fn a_transaction_id_reused_after_wraparound_is_a_new_transaction() {
        let mut ended = TransactionEnds::default();
        ended.commit(7, Lsn(1));
        for step in 0..=8_u32 {
            ended.all_before(step.wrapping_mul(1 << 29), Lsn(2));
        }
        assert_eq!(ended.ended_by(7), None);
    }
}

//! Recognises single records in raw WAL: a commit, to detect that a server was restored, and the checkpoint of a clean shutdown.
//!
//! Two servers whose WAL has the same commit time at the same LSN share their history up to that
//! LSN. This distinguishes a restored server from the one that was captured. Only the start of one
//! record is parsed, in the layout that all supported PostgreSQL versions share. A record that is
//! not certainly a commit is treated as not a commit.

use super::{
    event::{DATA_LONG, DATA_SHORT, ORIGIN, TOPLEVEL_XID, is_commit},
    format::WalLayout,
    records::{LONG_PAGE_HEADER_BYTES, PAGE_HEADER_BYTES},
};
use crate::lsn::{Lsn, PgTime};

/// Bytes of WAL that suffice to hold the start of a commit record, even across a page boundary.
pub const COMMIT_BYTES_MAX: usize = 256;

/// The page flag for a long header.
const LONG_PAGE_HEADER: u16 = 0x0002;

const RECORD_HEADER_BYTES: usize = 24;

const RM_XLOG: u8 = 0;
const CHECKPOINT_SHUTDOWN: u8 = 0x00;

/// Returns the commit time of the record at `at`, or `None` if it is not a commit. `bytes` is the
/// WAL starting at `at`.
#[must_use]
pub fn commit_time(at: Lsn, page_bytes: u64, bytes: &[u8]) -> Option<PgTime> {
    let record = without_page_headers(at, page_bytes, bytes);
    if !is_commit(*record.get(17)?, *record.get(16)?) {
        return None;
    }
    let time = main_data(record.get(RECORD_HEADER_BYTES..)?)?.first_chunk()?;
    Some(PgTime(i64::from_le_bytes(*time)))
}

/// Returns the start LSN of the record that ends at `end`, by reading the back link (`xl_prev`) of the next record.
/// `bytes` is the WAL starting at `end`.
#[must_use]
pub fn previous_record(end: Lsn, layout: WalLayout, bytes: &[u8]) -> Option<Lsn> {
    let header = if end.0.is_multiple_of(layout.segment_bytes) {
        LONG_PAGE_HEADER_BYTES
    } else if end.0.is_multiple_of(layout.page_bytes) {
        PAGE_HEADER_BYTES
    } else {
        0
    };
    let at = Lsn(end.0 + header as u64);
    let record = without_page_headers(at, layout.page_bytes, bytes.get(header..)?);
    Some(Lsn(u64::from_le_bytes(*record.get(8..)?.first_chunk()?)))
}

/// Returns whether the record at `at` is a shutdown checkpoint. `bytes` is the WAL starting at `at`.
#[must_use]
pub fn is_shutdown_checkpoint(at: Lsn, page_bytes: u64, bytes: &[u8]) -> bool {
    let record = without_page_headers(at, page_bytes, bytes);
    record
        .get(16..18)
        .is_some_and(|it| matches!(it, [info, RM_XLOG] if info & 0xF0 == CHECKPOINT_SHUTDOWN))
}

/// Returns the main data of a record without block references. `rest` starts right after the record
/// header.
pub(super) fn main_data(mut rest: &[u8]) -> Option<&[u8]> {
    loop {
        let (head, after) = rest.split_first()?;
        let skipped = match *head {
            DATA_SHORT => return after.get(1..),
            DATA_LONG => return after.get(4..),
            ORIGIN => 2,
            TOPLEVEL_XID => 4,
            _ => return None,
        };
        rest = after.get(skipped..)?;
    }
}

/// Removes the page headers that interrupt a record at page boundaries.
fn without_page_headers(at: Lsn, page_bytes: u64, bytes: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    let mut left = page_bytes.max(1) - at.0 % page_bytes.max(1);
    while !rest.is_empty() {
        let on_page = rest.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        let (page, next) = rest.split_at(on_page);
        record.extend_from_slice(page);
        let is_long = next.get(2..4).is_some_and(|info| {
            info.iter()
                .rev()
                .fold(0, |all, byte| all << 8 | u16::from(*byte))
                & LONG_PAGE_HEADER
                != 0
        });
        let header = if is_long {
            LONG_PAGE_HEADER_BYTES
        } else {
            PAGE_HEADER_BYTES
        };
        rest = next.get(header..).unwrap_or_default();
        left = page_bytes.max(1) - header as u64;
    }
    record
}

/// Binary search for the first transaction in the change log that the server does not have.
///
/// A restored server has a prefix of the change log's transactions, so each probe halves the
/// remaining range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstMissing {
    /// The server has all transactions before this position.
    present_until: Lsn,
    /// The change log has no transaction between this position and `missing`.
    unknown_until: Lsn,
    /// A transaction that the server does not have.
    missing: Lsn,
}

impl FirstMissing {
    /// Starts from a position before which the server has all transactions, and a transaction known
    /// to be missing.
    #[must_use]
    pub const fn new(present_until: Lsn, missing: Lsn) -> Self {
        Self {
            present_until,
            unknown_until: missing,
            missing,
        }
    }

    /// Returns the next position to probe, or `None` when the search is complete. The caller must
    /// find the change log's first transaction at or after that position and check whether the
    /// server has it.
    #[must_use]
    pub const fn next(&self) -> Option<Lsn> {
        if self.present_until.0 >= self.unknown_until.0 {
            return None;
        }
        Some(Lsn(self.present_until.0.midpoint(self.unknown_until.0)))
    }

    /// Records the result of a probe: the first transaction at or after `probed_at`, and whether the
    /// server has it.
    pub const fn record_probe(&mut self, probed_at: Lsn, transaction: Lsn, is_there: bool) {
        if transaction.0 >= self.missing.0 {
            self.unknown_until = probed_at;
        } else if is_there {
            self.present_until = Lsn(transaction.0 + 1);
        } else {
            self.missing = transaction;
            self.unknown_until = probed_at;
        }
    }

    /// Returns the position before which the server has all transactions and after which it has
    /// none.
    #[must_use]
    pub const fn boundary(&self) -> Lsn {
        self.present_until
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RM_XACT: u8 = 1;
    const COMMIT: u8 = 0x00;
    const COMMIT_PREPARED: u8 = 0x30;

    const PAGE_BYTES: u64 = 8_192;

    /// Builds a record in WAL layout, with an origin before its main data.
    fn record(info: u8, manager: u8, time: i64) -> Vec<u8> {
        let mut record = vec![0; RECORD_HEADER_BYTES];
        record[16] = info;
        record[17] = manager;
        record.extend([ORIGIN, 1, 0, DATA_SHORT, 8]);
        record.extend(time.to_le_bytes());
        record
    }

    #[test]
    fn only_a_commit_has_a_time() {
        let at = Lsn(0x100_0028);
        let time = |record: &[u8]| commit_time(at, PAGE_BYTES, record);
        assert_eq!(time(&record(COMMIT | 0x80, RM_XACT, 77)), Some(PgTime(77)));
        assert_eq!(
            time(&record(COMMIT_PREPARED, RM_XACT, -3)),
            Some(PgTime(-3))
        );
        assert_eq!(time(&record(0x20, RM_XACT, 77)), None, "an abort");
        assert_eq!(time(&record(COMMIT, 10, 77)), None, "a row");
        assert_eq!(time(&[0; COMMIT_BYTES_MAX]), None);
        assert_eq!(time(&[]), None);
    }

    #[test]
    fn only_a_shutdown_checkpoint_ends_a_server_cleanly() {
        let is_clean = |record: &[u8]| is_shutdown_checkpoint(Lsn(0x100_0028), PAGE_BYTES, record);
        assert!(is_clean(&record(0x00, RM_XLOG, 0)));
        assert!(!is_clean(&record(0x10, RM_XLOG, 0)), "an online checkpoint");
        assert!(!is_clean(&record(COMMIT, RM_XACT, 0)) && !is_clean(&[]));
    }

    #[test]
    fn the_link_to_the_previous_record_is_found_after_any_page_header() {
        let layout = WalLayout {
            page_bytes: PAGE_BYTES,
            segment_bytes: 4 * PAGE_BYTES,
        };
        for (end, skipped) in [
            (64, 0),
            (PAGE_BYTES - 8, PAGE_HEADER_BYTES),
            (PAGE_BYTES, PAGE_HEADER_BYTES),
            (4 * PAGE_BYTES, LONG_PAGE_HEADER_BYTES),
        ] {
            let bytes = [vec![0; skipped + 8], 77_u64.to_le_bytes().to_vec()].concat();
            assert_eq!(
                previous_record(Lsn(end), layout, &bytes),
                Some(Lsn(77)),
                "{end}"
            );
        }
    }

    #[test]
    fn a_record_continues_after_the_next_page_header() {
        let whole = record(COMMIT, RM_XACT, 1_234_567);
        for (flags, header) in [(0_u16, PAGE_HEADER_BYTES), (2, LONG_PAGE_HEADER_BYTES)] {
            for on_first in (8..whole.len()).step_by(8) {
                let (first, second) = whole.split_at(on_first);
                let mut page = vec![0; header];
                page[2..4].copy_from_slice(&flags.to_le_bytes());
                let bytes = [first, &page, second].concat();
                let at = Lsn(5 * PAGE_BYTES - on_first as u64);
                assert_eq!(commit_time(at, PAGE_BYTES, &bytes), Some(PgTime(1_234_567)));
            }
        }
    }

    proptest! {
        #[test]
        fn the_first_missing_transaction_is_found(
            log in proptest::collection::btree_set(1..100_000_u64, 1..50),
            there in 0..50_usize,
        ) {
            let log: Vec<u64> = log.into_iter().collect();
            let there = there.min(log.len() - 1);
            let mut search = FirstMissing::new(Lsn(0), Lsn(log[log.len() - 1]));
            let mut questions = 0;
            while let Some(from) = search.next() {
                let index = log.iter().position(|lsn| *lsn >= from.0).unwrap();
                search.record_probe(from, Lsn(log[index]), index < there);
                questions += 1;
                prop_assert!(questions <= 60);
            }
            let found = search.boundary().0;
            prop_assert!(log[..there].iter().all(|lsn| *lsn < found));
            prop_assert!(log[there..].iter().all(|lsn| *lsn >= found));
        }
    }
}

//! Counts the commits of one database in a range of WAL.
//!
//! A server that was promoted without pgcapture's slot gets a new slot, which starts at the
//! server's current position. Changes are missing if a transaction committed between the end of the
//! change log and that position. Only the server's WAL can show that.
//!
//! The scan parses only the structures that all supported PostgreSQL versions share: pages, record
//! headers and the first fields of a commit. Unparsable WAL is never treated as having no commits.
//! [`CommitScan::count`] returns `None` in that case.

use super::{
    commit::main_data,
    event::{HAS_DATABASE, HAS_INFO, is_commit},
    fields::Fields,
    format::WalLayout,
    records::{Record, Records},
};
use crate::lsn::Lsn;

/// Scans WAL incrementally, in chunks of any size.
#[derive(Clone, Debug)]
pub struct CommitScan {
    records: Records,
    database: u32,
    count: Option<u64>,
}

impl CommitScan {
    /// `at` must be the end of a record, or else [`Self::total`] is `None`.
    #[must_use]
    pub const fn new(layout: WalLayout, database: u32, at: Lsn) -> Self {
        Self {
            records: Records::new(layout, None, at, at),
            database,
            count: Some(0),
        }
    }

    /// Returns the LSN up to which the WAL was scanned.
    #[must_use]
    pub const fn reached(&self) -> Lsn {
        self.records.at()
    }

    /// Returns the number of commits in the database, or `None` if the WAL could not be parsed.
    #[must_use]
    pub const fn count(&self) -> Option<u64> {
        self.count
    }

    /// Returns the final number of commits, once all bytes have been fed.
    ///
    /// Returns `None` if the WAL could not be parsed, or if the scan is still inside its first record. The scan may
    /// then have started in the middle of a record, misread a length and skipped every commit.
    #[must_use]
    pub fn total(&self) -> Option<u64> {
        self.count.filter(|_| !self.records.is_in_first_record())
    }

    /// Scans the next bytes.
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while let Some(count) = self.count
            && let Some(record) = self.records.next(&mut bytes).transpose()
        {
            let is_ours = |record: Record<'_>| {
                is_commit(record.manager, record.info)
                    && database(&record).is_none_or(|it| it == self.database)
            };
            self.count = record.ok().map(|it| count + u64::from(is_ours(it)));
        }
    }
}

/// Returns the database OID of a commit record, if it has one.
fn database(record: &Record<'_>) -> Option<u32> {
    let mut data = Fields(main_data(record.body)?);
    let is_named = record.info & HAS_INFO != 0 && data.skip(8)?.u32()? & HAS_DATABASE != 0;
    data.u32().filter(|_| is_named)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LAYOUT: WalLayout = WalLayout {
        page_bytes: 256,
        segment_bytes: 1_024,
    };

    /// Builds WAL in the server's layout.
    struct Log {
        bytes: Vec<u8>,
        start: u64,
        previous: u64,
    }

    impl Log {
        fn at(start: u64) -> Self {
            let bytes = Vec::new();
            Self {
                bytes,
                start,
                previous: 0,
            }
        }

        fn end(&self) -> u64 {
            self.start + self.bytes.len() as u64
        }

        fn page_header(&mut self, continues: bool) {
            let is_long = self.end().is_multiple_of(LAYOUT.segment_bytes);
            let mut header = vec![0; if is_long { 40 } else { 24 }];
            header[2] = u8::from(continues) | u8::from(is_long) << 1;
            header[8..16].copy_from_slice(&self.end().to_le_bytes());
            self.bytes.extend(header);
        }

        fn record(&mut self, manager: u8, info: u8, data: &[u8]) {
            while !self.end().is_multiple_of(8) {
                self.bytes.push(0);
            }
            let mut record = vec![0; 24];
            record[8..16].copy_from_slice(&self.previous.to_le_bytes());
            record[16] = info;
            record[17] = manager;
            record.extend([254]);
            record.extend((data.len() as u32).to_le_bytes());
            record.extend(data);
            let length = record.len() as u32;
            record[..4].copy_from_slice(&length.to_le_bytes());
            let checksum = crc32c::crc32c_append(crc32c::crc32c(&record[24..]), &record[..20]);
            record[20..24].copy_from_slice(&checksum.to_le_bytes());
            for (index, byte) in record.into_iter().enumerate() {
                if self.end().is_multiple_of(LAYOUT.page_bytes) {
                    self.page_header(index > 0);
                }
                if index == 0 {
                    self.previous = self.end();
                }
                self.bytes.push(byte);
            }
        }

        fn commit(&mut self, database: u32) {
            let mut data = vec![7; 8];
            data.extend(HAS_DATABASE.to_le_bytes());
            data.extend(database.to_le_bytes());
            data.extend([0; 4]);
            self.record(1, HAS_INFO, &data);
        }

        fn switch(&mut self) {
            self.record(0, 0x40, &[]);
            while !self.end().is_multiple_of(LAYOUT.segment_bytes) {
                self.bytes.push(0);
            }
        }
    }

    fn scan(log: &Log, piece: usize) -> Option<u64> {
        let mut scan = CommitScan::new(LAYOUT, 5, Lsn(log.start));
        for bytes in log.bytes.chunks(piece.max(1)) {
            scan.feed(bytes);
        }
        assert!(scan.count().is_none() || scan.reached() == Lsn(log.end()));
        scan.count()
    }

    #[test]
    fn zeroed_wal_is_not_mistaken_for_zero_commits() {
        let zeros = Log {
            bytes: vec![0; 64],
            ..Log::at(64)
        };
        assert_eq!(scan(&zeros, 64), None);
    }

    #[test]
    fn a_start_inside_a_record_never_hides_a_later_commit() {
        let mut log = Log::at(4_096 + 24);
        log.record(10, 0, &[1; 19]);
        let first_bytes = log.bytes.len();
        log.commit(5);
        for skipped in 0..=first_bytes {
            let mut scan = CommitScan::new(LAYOUT, 5, Lsn(log.start + skipped as u64));
            scan.feed(&log.bytes[skipped..]);
            assert!(matches!(scan.total(), None | Some(1)), "from {skipped}");
        }
    }

    #[test]
    fn a_record_truncated_by_a_crash_is_skipped() {
        let mut log = Log::at(4_096 + 200);
        log.record(10, 0, &[1; 100]);
        log.bytes.truncate(56);
        log.previous = 0;
        log.page_header(false);
        log.commit(5);
        assert_eq!(scan(&log, 7), Some(1));
    }

    #[test]
    fn no_damaged_bit_makes_a_commit_vanish() {
        let mut log = Log::at(4_096);
        (0..12).for_each(|_| log.commit(5));
        let committed = log.bytes.len();
        log.record(10, 0, &[1; 600]);
        log.switch();
        for bit in 0..committed * 8 {
            log.bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(scan(&log, 100), None | Some(12)), "bit {bit}");
            log.bytes[bit / 8] ^= 1 << (bit % 8);
        }
    }

    proptest! {
        #[test]
        fn commits_of_the_database_are_counted(
            start in 0..200_u64,
            records in proptest::collection::vec((0..5_u8, 0..700_usize), 0..40),
            piece in 1..400_usize,
        ) {
            let mut log = Log::at(8_192 + start * 8);
            let mut expected = 0;
            for (kind, length) in records {
                match kind {
                    0 => { log.commit(5); expected += 1; }
                    1 => log.commit(6),
                    2 => log.switch(),
                    _ => log.record(10, 0, &vec![9; length]),
                }
            }
            prop_assert_eq!(scan(&log, piece), Some(expected));
        }
    }
}

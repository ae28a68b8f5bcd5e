//! Measures how long changes wait for the reader, and then for the change log.
//!
//! The age of the newest received transaction is not that delay: it also grows while the source is
//! idle, or writes only to tables that are not captured.

use std::time::Duration;

use crate::lsn::{Lsn, PgTime};

/// A reader without a backlog reports the latency of its last transaction for this long.
const RECENT: Duration = Duration::from_secs(2);

/// PostgreSQL's default size of a WAL page.
const PAGE_BYTES: u64 = 8 * 1024;

/// The size of a record with several full-page images.
const RECORD_BYTES_MAX: u64 = 8 * PAGE_BYTES;

/// A sample of the reader's progress and of the server's WAL end.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadPosition {
    /// The reader has received every captured change up to here.
    pub received: Lsn,
    /// The end of the last whole transaction, or a later position without captured changes.
    pub resume: Lsn,
    pub server_end: Lsn,
    /// The commit time of the newest transaction.
    pub commit_time: PgTime,
    pub row_count: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    received: Lsn,
    /// The reader has received every change that was committed before this time.
    current_at: Option<PgTime>,
    /// An earlier end of the server's WAL that the reader is working towards, and when it was seen.
    target: (Lsn, PgTime),
    was_caught_up: bool,
    /// The commit time of the newest transaction, and when it was received.
    newest: (PgTime, PgTime),
    row_count: u64,
    /// The oldest received position that may not be durable yet, and when it was received.
    unstored: Option<(Lsn, PgTime)>,
}

impl Delays {
    pub fn received(&mut self, position: ReadPosition, now: PgTime) {
        let has_reached_target = has_reached(position.received, self.target.0);
        if position.commit_time != self.newest.0 && position.commit_time != PgTime(0) {
            self.newest = (position.commit_time, now);
            self.current_at = Some(position.commit_time);
        } else if self.was_caught_up || self.current_at.is_none() {
            self.current_at = Some(now);
        } else if has_reached_target {
            self.current_at = self.current_at.max(Some(self.target.1));
        }
        if has_reached_target {
            self.target = (position.server_end, now);
        }
        self.received = position.received;
        self.was_caught_up = has_reached(position.received, position.server_end);
        if std::mem::replace(&mut self.row_count, position.row_count) != position.row_count {
            self.unstored.get_or_insert((position.resume, now));
        }
    }

    pub fn stored(&mut self, durable: Lsn) {
        self.unstored = self.unstored.filter(|(lsn, _)| *lsn > durable);
    }

    /// Returns the delay from commit to reader, or `None` before the reader's first report. Without a
    /// `server_end`, the reader is assumed to have a backlog.
    #[must_use]
    pub fn read_delay(&self, server_end: Option<Lsn>, now: PgTime) -> Option<Duration> {
        let (current_at, (committed, received)) = (self.current_at?, self.newest);
        Some(
            if server_end.is_none_or(|end| !has_reached(self.received, end)) {
                between(current_at, now)
            } else if between(received, now) <= RECENT {
                between(committed, received)
            } else {
                Duration::ZERO
            },
        )
    }

    /// Returns the delay from the reader to the change log, which is durable up to `durable`.
    #[must_use]
    pub fn store_delay(&self, durable: Lsn, now: PgTime) -> Duration {
        let waiting = self.unstored.filter(|(lsn, _)| *lsn > durable);
        waiting.map_or(Duration::ZERO, |(_, since)| between(since, now))
    }
}

/// Returns whether a reader at `received` has caught up with the server's WAL `end`.
///
/// Without a commit, the server flushes only whole pages. Its WAL can then end within a record, which no reader can
/// pass before the next flush.
const fn has_reached(received: Lsn, end: Lsn) -> bool {
    let left = end.0.saturating_sub(received.0);
    left == 0 || (end.0.is_multiple_of(PAGE_BYTES) && left <= RECORD_BYTES_MAX)
}

/// Zero if `earlier` is later, which happens when the clocks of the server and the node differ.
fn between(earlier: PgTime, later: PgTime) -> Duration {
    Duration::from_micros(u64::try_from(later.0.saturating_sub(earlier.0)).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: i64) -> PgTime {
        PgTime(seconds * 1_000_000)
    }

    fn position(received: u64, server_end: u64, committed: i64) -> ReadPosition {
        ReadPosition {
            received: Lsn(received),
            resume: Lsn(received),
            server_end: Lsn(server_end),
            commit_time: at(committed),
            row_count: committed.unsigned_abs(),
        }
    }

    fn seconds(delays: &Delays, server_end: u64, now: i64) -> u64 {
        delays
            .read_delay(Some(Lsn(server_end)), at(now))
            .unwrap()
            .as_secs()
    }

    #[test]
    fn a_partly_flushed_record_is_no_backlog() {
        let mut delays = Delays::default();
        delays.received(position(7_240, 7_240, 100), at(100));
        assert_eq!(seconds(&delays, 8_192, 116), 0);
        assert_eq!(seconds(&delays, 8_200, 116), 16);
        assert_eq!(seconds(&delays, 1 << 20, 116), 16);
    }

    #[test]
    fn a_backlog_is_as_old_as_the_transaction_that_is_being_read() {
        let mut delays = Delays::default();
        assert_eq!(delays.read_delay(None, at(100)), None);
        delays.received(position(10, 900, 40), at(100));
        assert_eq!(seconds(&delays, 900, 105), 65);
        // A walsender reports its own position as the end of the WAL.
        delays.received(position(20, 20, 50), at(106));
        assert_eq!(seconds(&delays, 20, 107), 56);
        assert_eq!(seconds(&delays, 20, 120), 0);
    }

    #[test]
    fn idle_time_is_not_delay() {
        let mut delays = Delays::default();
        delays.received(position(10, 10, 100), at(100));
        delays.received(position(10, 500, 100), at(4_000));
        assert_eq!(seconds(&delays, 500, 4_003), 3);
    }

    #[test]
    fn steady_writes_to_other_tables_are_not_delay() {
        let mut delays = Delays::default();
        for second in 100..200 {
            let end = 10 * u64::try_from(second).unwrap();
            delays.received(position(end - 5, end, 100), at(second));
        }
        assert_eq!(seconds(&delays, 1_990, 199), 1);
    }

    #[test]
    fn rows_wait_for_the_change_log_until_it_has_stored_them() {
        let mut delays = Delays::default();
        delays.received(position(10, 10, 100), at(100));
        delays.received(position(20, 20, 101), at(101));
        assert_eq!(delays.store_delay(Lsn(5), at(130)).as_secs(), 30);
        delays.stored(Lsn(20));
        // This position has no rows, so the change log need not store it at once.
        delays.received(position(30, 30, 101), at(131));
        assert_eq!(delays.store_delay(Lsn(20), at(160)), Duration::ZERO);
    }
}

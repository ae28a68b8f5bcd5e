//! Decides what happens at a transaction that PostgreSQL's logical decoding fails on, and finds its
//! commit record.

use crate::lsn::Lsn;

/// The first step of [`CommitSearch`], in bytes of WAL. It is small, because the undecodable transaction is usually the
/// next one.
const FIRST_STEP: u64 = 1 << 12;

/// The size of the largest WAL page header. With `wal_level = logical`, every commit record is longer.
const PAGE_HEADER_MAX: u64 = 40;

/// Whether the latest runs of a pipeline have ended at an undecodable transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Undecodable {
    #[default]
    No,
    /// One run ended at an undecodable transaction. A reader that requests a range of WAL receives nothing
    /// if any of it fails to decode. The next run therefore streams from the slot, which delivers every
    /// earlier transaction.
    Suspected,
    /// The streaming run failed too. The change log ends directly before the transaction.
    Confirmed,
}

impl Undecodable {
    /// Returns the state after a run of the pipeline. `is_undecodable` means that the run ended at an undecodable
    /// transaction.
    #[must_use]
    pub const fn after_run(self, is_undecodable: bool) -> Self {
        match (self, is_undecodable) {
            (_, false) => Self::No,
            (Self::No, true) => Self::Suspected,
            (Self::Suspected | Self::Confirmed, true) => Self::Confirmed,
        }
    }
}

/// A search for the first commit record that cannot be decoded. The server's error does not contain
/// its position, so the caller tries to decode up to each position that [`Self::next_end`] returns.
#[derive(Clone, Copy, Debug)]
pub struct CommitSearch {
    /// Decoding up to here succeeds.
    good: u64,
    /// Decoding up to here fails.
    bad: u64,
    /// The maximum distance from `good` to the next attempt. It starts small, because the server reads all the WAL of
    /// an attempt, and doubles after each success.
    step: u64,
}

impl CommitSearch {
    /// Decoding must succeed up to `good`, and fail up to `bad`.
    #[must_use]
    pub const fn between(good: Lsn, bad: Lsn) -> Self {
        Self {
            good: good.0,
            bad: bad.0,
            step: FIRST_STEP,
        }
    }

    /// Returns the next position to decode up to, or `None` when the search has ended.
    #[must_use]
    pub fn next_end(&self) -> Option<Lsn> {
        let half = self.bad.saturating_sub(self.good) / 2;
        (half > 0).then(|| Lsn(self.good + half.min(self.step)))
    }

    pub const fn record(&mut self, end: Lsn, is_decoded: bool) {
        if is_decoded {
            (self.good, self.step) = (end.0, self.step.saturating_mul(2));
        } else {
            self.bad = end.0;
        }
    }

    /// Returns a position inside the commit record, after the search has ended. `good` is then the end
    /// of the previous record, which a page header may follow.
    #[must_use]
    pub const fn inside_commit(&self) -> Lsn {
        Lsn(self.bad + PAGE_HEADER_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_ends_inside_the_commit_record_after_few_attempts() {
        let (from, wal_end) = (Lsn(1 << 24), Lsn(1 << 40));
        for distance in [0, 8, FIRST_STEP, 1 << 24, (1 << 30) + 16] {
            let previous_end = from.0 + distance;
            let (mut search, mut attempts) = (CommitSearch::between(from, wal_end), 0);
            while let Some(end) = search.next_end() {
                assert!(end.0 <= previous_end + distance + FIRST_STEP);
                search.record(end, end.0 <= previous_end);
                attempts += 1;
            }
            assert_eq!(search.inside_commit(), Lsn(previous_end + 41));
            assert!(attempts <= 50, "{attempts}");
        }
    }

    #[test]
    fn only_two_failures_in_a_row_confirm_the_transaction() {
        let once = Undecodable::No.after_run(true);
        assert_eq!(once.after_run(true), Undecodable::Confirmed);
        assert_eq!(
            once.after_run(false).after_run(true),
            Undecodable::Suspected
        );
    }
}

//! Tracks unread commits and their age, so that every reader's lag is measured with the same clock.

use std::{collections::VecDeque, time::Duration};

use pgcapture_engine::lsn::Lsn;

/// A reader's progress.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reached {
    /// The reader has every transaction whose commit record starts before this LSN.
    Position(Lsn),
    /// The reader has this many changes of the current backlog.
    Changes(u64),
}

/// The last commit of one writer call.
#[derive(Clone, Copy, Debug)]
struct Commit {
    at: Duration,
    begins: Lsn,
    /// Cumulative number of changes up to this commit.
    changes: u64,
}

/// The commits that the reader has not read yet. Times are relative to an arbitrary fixed instant. The
/// queue is bounded because the writers stop when the reader lags.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    unread: VecDeque<Commit>,
    pub(super) committed: u64,
    pub(super) committed_at: Duration,
    pub(super) read: u64,
    pub(super) lag_max: Duration,
}

impl Backlog {
    pub(super) fn commit(&mut self, changes: u64, begins: Lsn, at: Duration) {
        self.committed += changes;
        self.committed_at = at;
        self.unread.push_back(Commit {
            at,
            begins,
            changes: self.committed,
        });
    }

    /// Records the reader's progress. A commit counts as unread until a poll sees it read, so a late poll
    /// can overstate the lag but never hide it.
    pub(super) fn observe(&mut self, reached: Reached, now: Duration) {
        while let Some(oldest) = self.unread.front() {
            self.lag_max = self.lag_max.max(now.saturating_sub(oldest.at));
            let is_read = match reached {
                Reached::Position(position) => position > oldest.begins,
                Reached::Changes(changes) => changes >= oldest.changes,
            };
            if !is_read {
                return;
            }
            self.read = oldest.changes;
            self.unread.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_the_age_of_the_oldest_unread_commit() {
        let second = Duration::from_secs;
        let mut backlog = Backlog::default();
        backlog.commit(10, Lsn(100), second(1));
        backlog.commit(10, Lsn(200), second(2));
        for (reached, now, read, lag) in [
            (Reached::Position(Lsn(100)), 2, 0, 1),
            (Reached::Position(Lsn(101)), 3, 10, 2),
            (Reached::Changes(19), 5, 10, 3),
            (Reached::Changes(20), 6, 20, 4),
            (Reached::Changes(20), 60, 20, 4),
        ] {
            backlog.observe(reached, second(now));
            assert_eq!((backlog.read, backlog.lag_max), (read, second(lag)));
        }
    }
}

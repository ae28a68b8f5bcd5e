//! Derives a dump source's health for scheduling from the status that it reports.

use std::time::Duration;

use super::ReplicaHealth;
use crate::{delivery::splice::HOLD_MAX, lsn::Lsn};

/// Grace period on top of the server's own limit for replay delay, so that the server cancels the
/// query first if it can.
const GRACE: Duration = Duration::from_secs(2);

/// The status of a dump source that is relevant to dumps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaFacts {
    /// Age of the last replayed transaction while more WAL is waiting for replay. Otherwise zero.
    pub lag: Duration,
    pub is_replay_paused: bool,
    /// Number of other clients' sessions that are waiting for a lock.
    pub waiting_count: u32,
}

impl ReplicaFacts {
    /// Decides whether ranges may be read from the dump source.
    ///
    /// A single lock wait is normal. Lock waits in two consecutive polls (`before`) pause the
    /// dumps, so that the server's own clients have priority.
    ///
    /// A lag of `HOLD_MAX` or more also pauses dumps, regardless of `lag_max`. Changes are held
    /// back for a range at most that long, so no range would arrive in time.
    #[must_use]
    pub fn health(&self, lag_max: Duration, before: Option<&Self>) -> ReplicaHealth {
        let lag = self.lag;
        if lag > lag_max || lag >= HOLD_MAX {
            return ReplicaHealth::Lagging { lag };
        }
        let waited_before = before.is_some_and(|before| before.waiting_count > 0);
        if self.waiting_count > 0 && waited_before {
            let what = format!(
                "{} of its sessions are waiting for locks",
                self.waiting_count
            );
            return ReplicaHealth::Busy { lag, what };
        }
        ReplicaHealth::Ready { lag }
    }
}

/// Detects stalled WAL replay on a standby. `now` is any monotonic clock.
///
/// PostgreSQL cancels a statement that has blocked replay for too long, but not while the session
/// is blocked writing to a client. A stalled consumer could therefore block the standby's replay
/// forever.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplayStall {
    since: Option<(Lsn, Duration)>,
}

impl ReplayStall {
    /// Records a poll of the standby. Returns whether replay has made no progress, with WAL
    /// pending, for longer than the server's limit `allowed`. `None` means that the server lets
    /// replay wait indefinitely.
    pub fn is_overdue(
        &mut self,
        replayed: Lsn,
        received: Option<Lsn>,
        allowed: Option<Duration>,
        now: Duration,
    ) -> bool {
        if received.is_none_or(|received| received <= replayed) {
            self.since = None;
            return false;
        }
        let since = match self.since {
            Some((lsn, since)) if lsn == replayed => since,
            _ => {
                self.since = Some((replayed, now));
                now
            }
        };
        allowed.is_some_and(|allowed| now.saturating_sub(since) > allowed.saturating_add(GRACE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_is_not_ready_while_it_lags_or_has_waiting_queries() {
        let facts = |seconds, waiting_count| ReplicaFacts {
            lag: Duration::from_secs(seconds),
            is_replay_paused: false,
            waiting_count,
        };
        for (seconds, limit, word) in [(4, 30, "ready"), (5, 30, "behind"), (4, 3, "behind")] {
            let health = facts(seconds, 0).health(Duration::from_secs(limit), None);
            assert_eq!(
                health.as_str(),
                word,
                "{seconds} s behind, {limit} s allowed"
            );
        }
        let limit = Duration::from_secs(30);
        for (now, before, word) in [
            (facts(0, 0), None, "ready"),
            (facts(0, 3), None, "ready"),
            (facts(0, 3), Some(facts(0, 0)), "ready"),
            (facts(0, 3), Some(facts(0, 1)), "busy"),
            (facts(31, 3), Some(facts(0, 1)), "behind"),
            (facts(0, 0), Some(facts(0, 1)), "ready"),
        ] {
            let health = now.health(limit, before.as_ref());
            assert_eq!(health.as_str(), word, "{now:?} after {before:?}");
        }
    }

    #[test]
    fn replay_is_overdue_when_it_stalls_too_long_with_wal_pending() {
        let mut stand = ReplayStall::default();
        let allowed = Some(Duration::from_secs(30));
        let mut probe = |replayed, received: Option<u64>, allowed, second| {
            let received = received.map(Lsn);
            stand.is_overdue(
                Lsn(replayed),
                received,
                allowed,
                Duration::from_secs(second),
            )
        };
        assert!(!probe(10, Some(10), allowed, 0), "idle");
        assert!(
            !probe(10, Some(20), allowed, 100),
            "more WAL was just received"
        );
        assert!(!probe(10, Some(30), allowed, 132), "within the limit");
        assert!(!probe(10, Some(30), None, 133), "the server waits for ever");
        assert!(probe(10, Some(30), allowed, 133));
        assert!(!probe(11, Some(30), allowed, 134), "replay is advancing");
        assert!(!probe(11, None, allowed, 200), "it reads from an archive");
        assert!(!probe(11, Some(30), allowed, 201), "the timer restarted");
    }
}

//! Decides when a slot is *polled*: read with short COPY calls under a steady load that the
//! walsender cannot keep up with.
//!
//! A walsender makes one system call per row, and COPY does not. However, every call rereads the WAL
//! from the slot's restart LSN and adds latency, so polling lasts only while it is the faster way.

use std::time::Duration;

use crate::{decode::wal::Format, slot::reader_choice::ReadProgress};

/// The shortest time from one COPY call to the next.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum walsender rate for polling to start, in bytes of WAL per second. A slower walsender is not limited by its
/// CPU: it is blocked, or is sending one huge transaction.
const RATE_MIN: u64 = 2 << 20;

/// Polling starts only if the WAL to reread is at most this multiple of the backlog. Rereading is
/// about twenty times as fast as a walsender, and the first two calls both do it.
const REREAD_PER_BACKLOG_MAX: u64 = 8;

/// Polling ends when an open transaction or a lagging consumer holds the restart LSN this far back.
/// The next walsender has to reread that WAL.
const REREAD_BYTES_MAX: u64 = 512 << 20;

/// Polling needs this many free replication slots: one for the temporary copy, one for a marker or an old row, and one
/// that is left for other clients.
const FREE_SLOTS_MIN: u32 = 3;

/// The period over which the rate of polling is measured. An older sample of a walsender is ignored.
const WINDOW: Duration = Duration::from_secs(2);

/// The walsender is tried again after this time, because it may have been slow only briefly.
const DURATION_MAX: Duration = Duration::from_secs(300);

/// Back-off after polling did not help.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// Returns whether a server may be polled. The minor versions that the WAL reader rejects leak memory
/// in every call, and release catalog rows too early.
#[must_use]
pub const fn is_supported(server_version: u32, free_slots: u32) -> bool {
    Format::of(server_version).is_some() && free_slots >= FREE_SLOTS_MIN
}

#[derive(Clone, Debug)]
pub(super) struct Polling {
    backlog_min: u64,
    /// The sample at the start of the current measurement.
    window: Option<ReadProgress>,
    active: Option<Active>,
    not_before: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Active {
    since: Duration,
    /// Bytes of WAL per second that the lagging walsender read.
    follow_rate: u64,
}

impl Polling {
    pub(super) const fn new(backlog_min: u64) -> Self {
        Self {
            backlog_min,
            window: None,
            active: None,
            not_before: Duration::ZERO,
        }
    }

    /// Returns the rate of the walsender that polling has replaced, or `None` if polling is off.
    pub(super) fn follow_rate(&self) -> Option<u64> {
        self.active.map(|it| it.follow_rate)
    }

    /// Returns whether polling may start soon, so that the restart LSN should be kept recent.
    pub(super) fn may_start_soon(&self, at: ReadProgress, unconfirmed: u64) -> bool {
        at.backlog >= self.backlog_min / 2
            && unconfirmed <= REREAD_BYTES_MAX / 2
            && at.now >= self.not_before
    }

    pub(super) fn observe_walsender(&mut self, at: ReadProgress, reread: u64) {
        let from = self.window.replace(at);
        let Some(from) = from.filter(|from| at.now.saturating_sub(from.now) <= WINDOW) else {
            return;
        };
        let follow_rate = at.rate_since(from);
        let is_falling_behind =
            at.backlog > from.backlog.max(self.backlog_min) && follow_rate >= RATE_MIN;
        let is_cheap = reread
            <= at
                .backlog
                .saturating_mul(REREAD_PER_BACKLOG_MAX)
                .min(REREAD_BYTES_MAX);
        if is_falling_behind && is_cheap && at.now >= self.not_before {
            self.active = Some(Active {
                since: at.now,
                follow_rate,
            });
        }
    }

    pub(super) fn observe_copy(&mut self, at: ReadProgress, reread: u64) {
        let Some((active, from)) = self.active.zip(self.window) else {
            return;
        };
        if at.now.saturating_sub(from.now) < WINDOW {
            return;
        }
        self.window = Some(at);
        let is_slow = at.rate_since(from) < active.follow_rate / 2;
        let has_failed = reread > REREAD_BYTES_MAX
            || (is_slow && at.backlog > from.backlog.max(self.backlog_min));
        if has_failed {
            self.failed(at.now);
        } else if is_slow || at.now.saturating_sub(active.since) >= DURATION_MAX {
            self.stop();
        }
    }

    pub(super) fn failed(&mut self, now: Duration) {
        self.not_before = now + RETRY_AFTER;
        self.stop();
    }

    pub(super) const fn stop(&mut self) {
        (self.active, self.window) = (None, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    /// Sizes are in MiB.
    fn at(seconds: u64, reached: u64, backlog: u64) -> ReadProgress {
        ReadProgress {
            reached: Lsn(reached << 20),
            backlog: backlog << 20,
            now: Duration::from_secs(seconds),
        }
    }

    /// Simulates a walsender that reads 20 MiB/s and falls behind. Returns whether polling starts.
    fn overload(polling: &mut Polling, second: u64) -> bool {
        polling.observe_walsender(at(second, 0, 5), 0);
        polling.observe_walsender(at(second + 1, 20, 10), 0);
        polling.follow_rate().is_some()
    }

    #[test]
    fn polling_starts_only_for_a_busy_walsender_that_falls_behind() {
        for (why, before, sample, reread, expected) in [
            ("overloaded", 5, at(1, 20, 10), 80, Some(20 << 20)),
            ("a small backlog", 1, at(1, 20, 4), 0, None),
            ("catching up", 11, at(1, 20, 10), 0, None),
            ("blocked", 5, at(1, 1, 10), 0, None),
            ("an old restart LSN", 5, at(1, 20, 10), 81, None),
            ("a stale sample", 5, at(3, 60, 10), 0, None),
        ] {
            let mut polling = Polling::new(4 << 20);
            polling.observe_walsender(at(0, 0, before), 0);
            polling.observe_walsender(sample, reread << 20);
            assert_eq!(polling.follow_rate(), expected, "{why}");
        }
    }

    #[test]
    fn old_minor_versions_and_servers_with_few_free_slots_are_not_polled() {
        assert!(is_supported(150_013, 3));
        assert!(!is_supported(150_012, 3) && !is_supported(180_000, 2));
    }

    #[test]
    fn polling_ends_with_the_load_and_backs_off_if_it_did_not_help() {
        for (why, sample, reread, continues, backs_off) in [
            ("steady load", at(3, 100, 1), 10, true, false),
            ("a short pause", at(2, 20, 0), 10, true, false),
            ("the load has ended", at(3, 30, 0), 10, false, false),
            ("slower than the walsender", at(3, 30, 50), 10, false, true),
            ("an open transaction", at(3, 100, 1), 600, false, true),
            ("the time limit", at(301, 12_000, 1), 10, false, false),
        ] {
            let mut polling = Polling::new(4 << 20);
            assert!(overload(&mut polling, 0));
            polling.observe_copy(sample, reread << 20);
            assert_eq!(polling.follow_rate().is_some(), continues, "{why}");
            polling.stop();
            let second = sample.now.as_secs();
            assert_eq!(overload(&mut polling, second), !backs_off, "{why}");
            polling.stop();
            assert!(overload(&mut polling, second + 30), "{why}");
        }
    }
}

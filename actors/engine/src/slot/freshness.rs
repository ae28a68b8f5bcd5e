//! Tracks the latest time at which a change log is known to have had every committed change.
//!
//! The age of the newest transaction overstates the lag of a source that is mostly idle.

use crate::lsn::{Lsn, PgTime};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Freshness {
    /// The change log has everything that was committed before this time. Zero if unknown.
    pub complete_at: PgTime,
    /// An end of the server's WAL that the change log has to reach next, and when it was seen.
    awaited: (Lsn, PgTime),
}

impl Freshness {
    /// Records that the server's WAL ends at `server_end`, and that the change log has reached `captured`.
    pub fn observe(&mut self, captured: Lsn, server_end: Lsn, now: PgTime) {
        let (awaited, seen_at) = self.awaited;
        if captured >= awaited {
            self.complete_at = if captured >= server_end { now } else { seen_at };
            self.awaited = (server_end, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_advances_only_when_an_observed_end_is_reached() {
        let mut freshness = Freshness::default();
        for (captured, server_end, now, complete_at) in [
            (5, 10, 100, 0),
            (10, 20, 101, 100),
            (20, 20, 102, 102),
            // Capture has stopped for a long time.
            (20, 30, 900, 102),
            (25, 40, 901, 102),
            (30, 40, 902, 900),
        ] {
            freshness.observe(Lsn(captured), Lsn(server_end), PgTime(now));
            assert_eq!(freshness.complete_at, PgTime(complete_at), "at {now}");
        }
    }
}

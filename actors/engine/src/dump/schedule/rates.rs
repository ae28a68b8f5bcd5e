//! Divides a dump source's rate limit among the ranges that are read from it.
//!
//! The leader assigns every range, whichever node reads it, and each range keeps to its share
//! ([`crate::dump::pace`]). It is therefore enough that the shares of the ranges being read never
//! add up to more than the limit. The limit is split equally by the number of ranges that may be
//! read concurrently. If less than half a share is left, a new range waits until another ends.
//!
//! A range's actual size is also charged before the next range starts, because pauses within a
//! range are capped. An external gateway does not pace its reads or report their size, so it is
//! charged the estimate.

use std::time::Duration;

/// Accounting for one dump source's rate limit.
#[derive(Clone, Debug, Default)]
pub(super) struct RateLimiter {
    /// Bytes per second. `None` means unlimited.
    limit: Option<u64>,
    /// Sum of the shares of the ranges being read.
    granted: u64,
    /// No range may start before this time.
    paid_until: Duration,
}

/// The share of a dump source's rate limit that is available to the next range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Share {
    Unlimited,
    /// The share in bytes per second, and the number of ranges that can still get a share.
    Bytes(u64, u32),
    /// No share is available now.
    Nothing,
}

impl RateLimiter {
    /// Sets the limit. A changed limit clears the outstanding charges, because those reads kept to
    /// the previous limit.
    pub(super) fn set_limit(&mut self, limit: Option<u64>) {
        if self.limit != limit {
            self.limit = limit;
            self.paid_until = Duration::ZERO;
        }
    }

    /// Returns the time at which the limit has covered all bytes charged so far. `None` without a
    /// limit.
    pub(super) fn available_at(&self) -> Option<Duration> {
        self.limit.map(|_| self.paid_until)
    }

    /// Returns the next range's share when the limit is split into `parts` equal shares.
    pub(super) fn share(&self, parts: u32, now: Duration) -> Share {
        let Some(limit) = self.limit else {
            return Share::Unlimited;
        };
        let part = (limit / u64::from(parts.max(1))).max(1);
        let left = limit.saturating_sub(self.granted);
        // A tiny share would make the range take far too long.
        if self.paid_until > now || left < part.div_ceil(2) {
            return Share::Nothing;
        }
        let count = u32::try_from(left.div_ceil(part)).unwrap_or(u32::MAX);
        Share::Bytes(part.min(left), count)
    }

    /// Grants `share` to a starting range and charges its estimated size. Returns the bytes
    /// charged.
    pub(super) fn begin(&mut self, share: u64, guess: u64, now: Duration) -> u64 {
        self.granted = self.granted.saturating_add(share);
        self.paid_until = self.paid_until.max(now);
        self.pay(guess, 0);
        self.limit.map_or(0, |_| guess)
    }

    /// Releases the share of a range that is no longer being read.
    pub(super) const fn end(&mut self, share: u64) {
        self.granted = self.granted.saturating_sub(share);
    }

    /// Corrects a range's estimated charge to its actual size.
    pub(super) fn settle(&mut self, charged: u64, delivered: u64) {
        self.pay(delivered, charged);
    }

    fn pay(&mut self, bytes: u64, paid: u64) {
        let Some(limit) = self.limit else {
            return;
        };
        let until = self.paid_until.saturating_add(time(bytes, limit));
        self.paid_until = until.saturating_sub(time(paid, limit));
    }
}

/// Returns how long `bytes` take at `rate` bytes per second.
pub(super) fn time(bytes: u64, rate: u64) -> Duration {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(rate.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START: Duration = Duration::from_secs(1);

    fn limiter(limit: u64) -> RateLimiter {
        RateLimiter {
            limit: Some(limit),
            ..RateLimiter::default()
        }
    }

    #[test]
    fn shares_are_equal_and_their_sum_never_exceeds_the_limit() {
        let mut entry = limiter(100);
        assert_eq!(entry.share(2, START), Share::Bytes(50, 2));
        entry.begin(50, 0, START);
        // The limit must now be split three ways.
        assert_eq!(entry.share(3, START), Share::Bytes(33, 2));
        entry.begin(33, 0, START);
        assert_eq!(entry.share(3, START), Share::Bytes(17, 1));
        entry.begin(17, 0, START);
        assert_eq!(entry.share(3, START), Share::Nothing);
        entry.end(50);
        assert_eq!(entry.share(3, START), Share::Bytes(33, 2));
    }

    #[test]
    fn bytes_already_read_delay_the_next_share() {
        let mut entry = limiter(100);
        entry.begin(100, 50, START);
        entry.end(100);
        assert_eq!(entry.share(1, START), Share::Nothing);
        let half = Duration::from_millis(500);
        assert_eq!(entry.share(1, START + half), Share::Bytes(100, 1));
        entry.settle(50, 200);
        assert_eq!(entry.share(1, START + half * 3), Share::Nothing);
        assert_eq!(entry.share(1, START + half * 4), Share::Bytes(100, 1));
    }

    #[test]
    fn without_a_limit_nothing_is_counted() {
        let mut entry = RateLimiter::default();
        entry.begin(0, u64::MAX, START);
        assert_eq!(entry.share(1, START), Share::Unlimited);
    }

    proptest! {
        #[test]
        fn granted_shares_never_exceed_the_limit_for_any_event_order(
            limit in 1_u64..1_000,
            steps in proptest::collection::vec((0_u32..9, any::<bool>()), 1..60),
        ) {
            let mut entry = limiter(limit);
            let mut given: Vec<u64> = Vec::new();
            for (parts, is_end) in steps {
                if is_end && let Some(share) = given.pop() {
                    entry.end(share);
                } else if let Share::Bytes(share, count) = entry.share(parts, START) {
                    prop_assert!(count > 0 && share > 0);
                    entry.begin(share, 0, START);
                    given.push(share);
                }
                prop_assert!(given.iter().sum::<u64>() <= limit);
                // When no range is being read, a share must be available.
                prop_assert!(!given.is_empty() || entry.share(parts, START) != Share::Nothing);
            }
        }
    }
}

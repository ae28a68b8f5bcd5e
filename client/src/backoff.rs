//! Reconnect back-off: how long to wait before the next attempt, and when to give up.
//!
//! The delay doubles from 100 ms to 10 s. Jitter picks a value in its upper half, so that the
//! consumers of a restarted node do not all reconnect at once. Time and randomness are passed in as
//! arguments.

use std::time::Duration;

use tokio::time::Instant;

/// The initial delay, long enough for a node to restart its listener.
const INITIAL_DELAY: Duration = Duration::from_millis(100);
/// The maximum delay. A node that comes back is found within this time.
const MAX_DELAY: Duration = Duration::from_secs(10);
/// A connection that lasts this long counts as successful even if it delivered nothing. A rejected session
/// or an unresponsive gateway would have ended the connection sooner.
const STABLE_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Records a failure and returns the next delay. `random` is in `0.0..1.0`.
    pub(crate) fn next(&mut self, random: f64) -> Duration {
        let full = INITIAL_DELAY
            .saturating_mul(1 << self.failures.min(10))
            .min(MAX_DELAY);
        self.failures = self.failures.saturating_add(1);
        full.mul_f64(0.5 + random.clamp(0.0, 1.0) / 2.0)
    }

    /// Resets the delay to its initial value.
    pub(crate) fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Tracks the attempts to keep one stream open.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    backoff: Backoff,
    /// When the latest attempt began.
    began: Option<Instant>,
    /// When the first of the current consecutive failures happened.
    failing_since: Option<Instant>,
}

impl Attempts {
    pub(crate) fn begin(&mut self, now: Instant) {
        self.began = Some(now);
    }

    /// Records a success. Called when a message arrives.
    pub(crate) fn succeeded(&mut self) {
        self.backoff.reset();
        self.failing_since = None;
    }

    /// Records a failure and returns the delay before the next attempt, or `None` if attempts have
    /// been failing for `limit`.
    pub(crate) fn failed(
        &mut self,
        now: Instant,
        limit: Option<Duration>,
        random: f64,
    ) -> Option<Duration> {
        if self
            .began
            .is_some_and(|started| now - started >= STABLE_AFTER)
        {
            self.succeeded();
        }
        let failing = now - *self.failing_since.get_or_insert(now);
        let goes_on = limit.is_none_or(|limit| failing < limit);
        goes_on.then(|| self.backoff.next(random))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_gives_up_after_a_long_outage_but_not_when_idle() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let limit = Some(Duration::from_secs(90));
        let mut attempts = Attempts::default();
        for hour in 0..3 {
            attempts.begin(at(hour * 3_600));
            let broke = at(hour * 3_600 + 3_599);
            let pause = attempts.failed(broke, limit, 1.0);
            assert_eq!(pause, Some(INITIAL_DELAY), "hour {hour}");
        }
        // From here on, every attempt is rejected after a few seconds.
        for second in (10_800..10_880).step_by(10) {
            attempts.begin(at(second));
            assert!(attempts.failed(at(second + 9), limit, 1.0).is_some());
        }
        attempts.begin(at(10_880));
        assert_eq!(attempts.failed(at(10_889), limit, 1.0), None);
    }

    #[test]
    fn the_backoff_doubles_up_to_the_maximum_and_resets_after_success() {
        let mut backoff = Backoff::default();
        let pauses: Vec<_> = (0..9).map(|_| backoff.next(1.0).as_millis()).collect();
        assert_eq!(
            pauses,
            [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]
        );
        backoff.reset();
        assert_eq!(backoff.next(0.0).as_millis(), 50);
    }
}

//! Exponential back-off for retries. Tracks only the failure count: the caller supplies the jitter
//! and does the waiting.

use std::time::Duration;

/// Exponential back-off with a cap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    cap: Duration,
    failure_count: u32,
}

impl Backoff {
    /// Creates a back-off whose delay doubles from `first` up to `cap`.
    #[must_use]
    pub const fn new(first: Duration, cap: Duration) -> Self {
        Self {
            first,
            cap,
            failure_count: 0,
        }
    }

    /// Records a failure and returns the delay before the next attempt. `jitter` (0.0 to 1.0)
    /// scales the delay to between 50% and 100% of the current step, so that clients do not all
    /// retry at once.
    pub fn next_delay(&mut self, jitter: f64) -> Duration {
        let factor = 1_u32.checked_shl(self.failure_count).unwrap_or(u32::MAX);
        let step = self.first.saturating_mul(factor).min(self.cap);
        self.failure_count = self.failure_count.saturating_add(1);
        let jitter = if jitter.is_nan() { 1.0 } else { jitter };
        step.mul_f64(0.5 + jitter.clamp(0.0, 1.0) / 2.0)
    }

    /// Resets the delay to `first`. Call this after a success.
    pub const fn reset(&mut self) {
        self.failure_count = 0;
    }

    /// Returns the number of failures since the last success.
    #[must_use]
    pub const fn failure_count(&self) -> u32 {
        self.failure_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLIS: fn(u64) -> Duration = Duration::from_millis;

    #[test]
    fn delays_double_up_to_the_cap() {
        let mut backoff = Backoff::new(MILLIS(100), MILLIS(1_000));
        let delays: Vec<_> = (0..6).map(|_| backoff.next_delay(1.0)).collect();
        assert_eq!(
            delays,
            [100, 200, 400, 800, 1_000, 1_000].map(MILLIS),
            "the full step"
        );
        backoff.reset();
        assert_eq!(backoff.next_delay(1.0), MILLIS(100));
        assert_eq!(backoff.failure_count(), 1);
    }

    #[test]
    fn jitter_reduces_the_delay_by_at_most_half() {
        for (jitter, expected) in [
            (0.0, 50),
            (0.5, 75),
            (1.0, 100),
            (-3.0, 50),
            (9.0, 100),
            (f64::NAN, 100),
        ] {
            let mut backoff = Backoff::new(MILLIS(100), MILLIS(1_000));
            assert_eq!(backoff.next_delay(jitter), MILLIS(expected), "{jitter}");
        }
    }

    #[test]
    fn a_large_failure_count_does_not_overflow() {
        let mut backoff = Backoff::new(MILLIS(1), MILLIS(10));
        for _ in 0..100 {
            assert!(backoff.next_delay(1.0) <= MILLIS(10));
        }
        backoff.failure_count = u32::MAX;
        assert_eq!(backoff.next_delay(1.0), MILLIS(10));
    }
}

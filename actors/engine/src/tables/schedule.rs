//! Decides when a source compares its tables with its table selection, and when failing comparisons cause a warning.
//!
//! Times are durations since any fixed instant.

use std::time::Duration;

use crate::duty_cycle::DutyCycle;

/// Comparisons take at most 1/N of the time, however often tables change.
const DUTY_DIVISOR: u32 = 50;

/// Maximum pause between two comparisons.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Compare again after this time even if the fingerprint is unchanged. The fingerprint does not
/// reflect a dropped replica identity index.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

/// How long comparisons may keep failing before the source warns. It covers a restart of PostgreSQL.
const FAILURE_GRACE: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub struct ComparisonSchedule {
    /// When the last comparison began.
    began: Duration,
    /// The time from `began` until the next comparison may begin.
    pause: Duration,
    duty_cycle: DutyCycle,
    /// When the first of the latest consecutive failures ended.
    failing_since: Option<Duration>,
}

impl Default for ComparisonSchedule {
    fn default() -> Self {
        Self {
            began: Duration::ZERO,
            pause: Duration::ZERO,
            duty_cycle: DutyCycle::new(DUTY_DIVISOR, PAUSE_MAX),
            failing_since: None,
        }
    }
}

impl ComparisonSchedule {
    /// `is_changed` is whether the tables or the selection differ from those of the last completed comparison.
    #[must_use]
    pub fn is_due(&self, is_changed: bool, now: Duration) -> bool {
        let age = now.saturating_sub(self.began);
        age >= self.pause && (is_changed || self.failing_since.is_some() || age > RECHECK_INTERVAL)
    }

    /// Records that a comparison has run, with any outcome.
    pub fn record_run(&mut self, began: Duration, now: Duration) {
        let interval = began.saturating_sub(self.began);
        self.pause = self.duty_cycle.record(interval, now.saturating_sub(began));
        self.began = began;
    }

    pub const fn record_success(&mut self) {
        self.failing_since = None;
    }

    /// Records that a comparison, or the probe for the tables' fingerprint, has failed.
    pub fn record_failure(&mut self, now: Duration) {
        self.failing_since.get_or_insert(now);
    }

    /// Returns whether failures have lasted long enough for a warning.
    #[must_use]
    pub fn has_failed_long(&self, now: Duration) -> bool {
        self.failing_since
            .is_some_and(|since| now.saturating_sub(since) >= FAILURE_GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn unchanged_tables_are_compared_rarely_unless_a_comparison_has_failed() {
        let mut schedule = ComparisonSchedule::default();
        schedule.record_run(SECOND, SECOND);
        assert!(schedule.is_due(true, 2 * SECOND) && !schedule.is_due(false, 2 * SECOND));
        assert!(schedule.is_due(false, RECHECK_INTERVAL + 2 * SECOND));
        schedule.record_failure(SECOND);
        assert!(schedule.is_due(false, 2 * SECOND));
    }

    #[test]
    fn a_slow_comparison_delays_the_next() {
        let mut schedule = ComparisonSchedule::default();
        schedule.record_run(Duration::ZERO, 10 * SECOND);
        assert!(!schedule.is_due(true, 11 * SECOND) && schedule.is_due(true, PAUSE_MAX));
    }

    #[test]
    fn only_consecutive_failures_add_up_to_a_warning() {
        let mut schedule = ComparisonSchedule::default();
        schedule.record_failure(SECOND);
        schedule.record_failure(FAILURE_GRACE);
        assert!(!schedule.has_failed_long(FAILURE_GRACE));
        assert!(schedule.has_failed_long(FAILURE_GRACE + SECOND));
        schedule.record_success();
        schedule.record_failure(2 * FAILURE_GRACE);
        assert!(!schedule.has_failed_long(2 * FAILURE_GRACE));
    }
}

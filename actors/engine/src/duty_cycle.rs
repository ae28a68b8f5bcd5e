//! Limits the share of time that a recurring task takes, without delaying it after an occasional slow run.

use std::time::Duration;

/// A leaky bucket: each run adds a multiple of its duration, and the bucket drains in real time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DutyCycle {
    factor: u32,
    pause_max: Duration,
    level: Duration,
}

impl DutyCycle {
    /// The task runs without a pause until the bucket is filled to this level.
    const BURST: Duration = Duration::from_secs(120);

    /// Limits the task to `1 / factor` of the time in the long run, unless that would need pauses
    /// longer than `pause_max`.
    #[must_use]
    pub const fn new(factor: u32, pause_max: Duration) -> Self {
        Self {
            factor,
            pause_max,
            level: Duration::ZERO,
        }
    }

    /// Records a run that started `interval` after the previous one. Returns the minimum time between the start of this
    /// run and the start of the next.
    pub fn record(&mut self, interval: Duration, took: Duration) -> Duration {
        let level = self.level.saturating_sub(interval);
        let level = level.saturating_add(took.saturating_mul(self.factor));
        self.level = level.min(Self::BURST.saturating_add(self.pause_max));
        self.level.saturating_sub(Self::BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE_MAX: Duration = Duration::from_secs(30);

    fn pauses(took: Duration, count: usize) -> Vec<Duration> {
        let mut cycle = DutyCycle::new(50, PAUSE_MAX);
        let mut interval = Duration::ZERO;
        let run = |_| {
            let pause = cycle.record(interval, took);
            interval = pause.max(took);
            pause
        };
        (0..count).map(run).collect()
    }

    #[test]
    fn a_few_slow_runs_cause_no_pause() {
        assert_eq!(pauses(Duration::from_millis(700), 3), [Duration::ZERO; 3]);
    }

    #[test]
    fn continuous_runs_are_limited_to_their_time_share() {
        let pauses = pauses(Duration::from_millis(100), 100);
        assert_eq!(pauses.last(), Some(&Duration::from_secs(5)));
    }

    #[test]
    fn the_pause_is_limited_and_ends_with_the_slow_runs() {
        let mut cycle = DutyCycle::new(50, PAUSE_MAX);
        for _ in 0..10 {
            assert_eq!(cycle.record(PAUSE_MAX, Duration::from_secs(10)), PAUSE_MAX);
        }
        let fast = Duration::from_millis(10);
        assert_eq!(cycle.record(PAUSE_MAX, fast), fast * 50);
    }
}

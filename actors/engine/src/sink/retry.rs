//! Decides when a sink retries after an error, when it halts, and when it has recovered.
//!
//! Times are durations since any fixed instant.

use std::time::Duration;

use super::error::SinkError;
use crate::{backoff::Backoff, codes::sink};

const FIRST_DELAY: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// A session without any write counts as recovered after this time, plus the error's [`SinkError::detection_time`]. The error
/// may otherwise be about to recur, as soon as the session delivers the same rows.
const IDLE_RECOVERY: Duration = Duration::from_secs(2);

/// How long a session must last before the back-off and the retry limit start again.
const IDLE_RESET: Duration = Duration::from_secs(60);

/// Determines when a failed write returns its error instead of being retried with the same batch.
#[derive(Clone, Copy, Debug)]
pub enum GiveUp {
    Never,
    /// Give up unless the target has accepted some events, which a new batch would repeat.
    UnlessProgressed,
    Always,
}

impl GiveUp {
    /// Returns whether to give up after `error`. A fenced sink always gives up, because only a new
    /// session can continue from the other instance's position.
    #[must_use]
    pub fn applies_to(self, error: &SinkError) -> bool {
        error.is_fenced()
            || match self {
                Self::Never => false,
                Self::UnlessProgressed => !error.has_progressed,
                Self::Always => true,
            }
    }
}

/// Whether a sink has recovered from its last error, judged from an open session that has not written anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    Unknown,
    /// The sink is reported as running, but the back-off and the retry limit are not reset yet.
    Probable,
    Complete,
}

#[derive(Debug)]
pub struct RetrySchedule {
    limit: Duration,
    backoff: Backoff,
    failing_since: Option<Duration>,
    idle_since: Option<Duration>,
    /// The detection time of the last error.
    detection_time: Duration,
}

impl RetrySchedule {
    /// The sink halts once it has failed for `limit`.
    #[must_use]
    pub const fn new(limit: Duration) -> Self {
        Self {
            limit,
            backoff: Backoff::new(FIRST_DELAY, DELAY_MAX),
            failing_since: None,
            idle_since: None,
            detection_time: Duration::ZERO,
        }
    }

    #[must_use]
    pub const fn limit(&self) -> Duration {
        self.limit
    }

    /// Returns the delay before the next attempt, or the error with which the sink halts. `jitter` is from 0.0 to 1.0.
    pub fn failed(
        &mut self,
        error: &SinkError,
        now: Duration,
        jitter: f64,
    ) -> Result<Duration, SinkError> {
        if !error.is_retryable() {
            return Err(error.clone());
        }
        (self.idle_since, self.detection_time) = (None, error.detection_time);
        // A rate-limiting target fails repeatedly while making progress, so progress counts as success.
        if error.has_progressed {
            self.succeeded();
        }
        if now.saturating_sub(*self.failing_since.get_or_insert(now)) >= self.limit {
            let (limit, code) = (self.limit, error.code.code);
            let message = format!("still failing after {limit:?}: {code}: {error}");
            return Err(SinkError::new(&sink::RETRIES_EXHAUSTED, message));
        }
        Ok(self.backoff.next_delay(jitter).max(error.retry_after))
    }

    /// Ends the series of errors. Returns whether there was one.
    pub const fn succeeded(&mut self) -> bool {
        self.backoff.reset();
        self.failing_since.take().is_some()
    }

    /// Records that the target and the session are open.
    pub fn idled(&mut self, now: Duration) -> Recovery {
        let idle_for = now.saturating_sub(*self.idle_since.get_or_insert(now));
        if self.failing_since.is_none() || idle_for >= IDLE_RESET {
            Recovery::Complete
        } else if idle_for >= IDLE_RECOVERY + self.detection_time {
            Recovery::Probable
        } else {
            Recovery::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECONDS: fn(u64) -> Duration = Duration::from_secs;

    fn unavailable() -> SinkError {
        SinkError::new(&sink::UNAVAILABLE, "down")
    }

    fn progressed() -> SinkError {
        let mut error = unavailable();
        error.has_progressed = true;
        error
    }

    #[test]
    fn a_sink_halts_at_the_limit_unless_it_has_progressed() {
        let mut schedule = RetrySchedule::new(SECONDS(10));
        let mut fail = |error: SinkError, at| {
            schedule
                .failed(&error, SECONDS(at), 1.0)
                .map_err(|it| it.code.code)
        };
        assert_eq!(fail(unavailable(), 0), Ok(FIRST_DELAY));
        assert_eq!(fail(unavailable(), 9), Ok(FIRST_DELAY * 2));
        assert_eq!(fail(progressed(), 15), Ok(FIRST_DELAY));
        assert_eq!(fail(unavailable(), 24), Ok(FIRST_DELAY * 2));
        assert_eq!(fail(unavailable(), 25), Err(sink::RETRIES_EXHAUSTED.code));
        assert_eq!(
            fail(SinkError::option("to", "invalid"), 25),
            Err(sink::INVALID_OPTION.code)
        );
    }

    #[test]
    fn the_targets_delay_overrides_a_shorter_back_off() {
        let mut error = unavailable();
        error.retry_after = SECONDS(7);
        let delay = RetrySchedule::new(SECONDS(10)).failed(&error, SECONDS(0), 1.0);
        assert_eq!(delay, Ok(SECONDS(7)));
    }

    #[test]
    fn an_idle_session_recovers_only_after_the_error_could_have_recurred() {
        use Recovery::{Complete, Probable, Unknown};
        for (detection_time, expected) in [
            (0, [Unknown, Probable, Probable, Probable, Complete]),
            (10, [Unknown, Unknown, Unknown, Probable, Complete]),
        ] {
            let (mut schedule, mut error) = (RetrySchedule::new(SECONDS(600)), unavailable());
            assert_eq!(schedule.idled(SECONDS(0)), Complete);
            error.detection_time = SECONDS(detection_time);
            schedule.failed(&error, SECONDS(90), 1.0).unwrap();
            assert_eq!(
                [100, 102, 111, 112, 160].map(|at| schedule.idled(SECONDS(at))),
                expected
            );
        }
    }

    #[test]
    fn a_fenced_write_is_never_repeated() {
        let errors = [
            unavailable(),
            progressed(),
            SinkError::new(&sink::FENCED, "fenced"),
        ];
        for (give_up, expected) in [
            (GiveUp::Never, [false, false, true]),
            (GiveUp::UnlessProgressed, [true, false, true]),
            (GiveUp::Always, [true, true, true]),
        ] {
            assert_eq!(
                errors.each_ref().map(|it| give_up.applies_to(it)),
                expected,
                "{give_up:?}"
            );
        }
    }
}

//! Rate limiting within a single dump range.
//!
//! The scheduler enforces the rate across ranges. Without pacing inside a range, a rate-limited
//! dump would still read in full-speed bursts, which would stall other work on the node's or the
//! dump source's machine.
//!
//! The reader therefore fetches a small step of rows ([`StepSize`]) and then pauses ([`RowPace`]).
//! Pausing alone is not enough: a server that is asked for all rows runs ahead until the kernel's
//! socket buffers, which hold megabytes, are full.

use std::time::Duration;

/// Shorter pauses are carried over to the next step, because timers have millisecond resolution.
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Longest pause, so that the session does not consider the reader hung. The scheduler makes up for
/// any shortfall after the range.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Computes the pauses that keep one range within its rate.
#[derive(Clone, Debug)]
pub struct RowPace {
    bytes_per_second: Option<u64>,
    bytes: u64,
}

impl RowPace {
    /// Starts a range. `None` disables pacing.
    #[must_use]
    pub const fn new(bytes_per_second: Option<u64>) -> Self {
        Self {
            bytes_per_second,
            bytes: 0,
        }
    }

    /// Records that `bytes` were read, `elapsed` after the range started. Returns how long to pause
    /// before reading more.
    pub fn after(&mut self, bytes: u64, elapsed: Duration) -> Option<Duration> {
        let rate = self.bytes_per_second?.max(1);
        self.bytes = self.bytes.saturating_add(bytes);
        let nanos = u128::from(self.bytes) * 1_000_000_000 / u128::from(rate);
        let due = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
        let pause = due.saturating_sub(elapsed).min(PAUSE_MAX);
        (pause >= PAUSE_MIN).then_some(pause)
    }
}

/// A step fetches this many milliseconds' worth of the rate. That is about one OS scheduler time
/// slice, too short for other processes to notice.
const STEP_MILLIS: u64 = 2;
/// Minimum step size at any rate. Each step has a fixed server cost equal to a few hundred rows.
const STEP_BYTES_MIN: u64 = 16 << 10;
/// Maximum step size. At rates that would need more, the limit has no noticeable effect.
const STEP_BYTES_MAX: u64 = 4 << 20;
/// Rows in the first step, when the row size is unknown. Small enough even for 1 MB rows.
const STEP_ROWS_FIRST: u32 = 16;
/// Maximum growth of the row count from one step to the next, because row sizes can vary within a
/// table.
const STEP_GROWTH_MAX: u32 = 8;

/// Chooses how many rows to fetch per step, so that a step is a few milliseconds' worth of the
/// rate.
#[derive(Clone, Debug)]
pub struct StepSize {
    bytes: u64,
    rows: u32,
}

impl StepSize {
    #[must_use]
    pub fn new(bytes_per_second: u64) -> Self {
        let bytes = bytes_per_second.saturating_mul(STEP_MILLIS) / 1_000;
        Self {
            bytes: bytes.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX),
            rows: STEP_ROWS_FIRST,
        }
    }

    /// Returns the row count for the next step, at least one.
    #[must_use]
    pub const fn rows(&self) -> u32 {
        self.rows
    }

    /// Adjusts the step size from the result of the last step. An empty step changes nothing.
    pub fn record(&mut self, rows: u64, bytes: u64) {
        if rows == 0 {
            return;
        }
        let fitting = self.bytes.saturating_mul(rows) / bytes.max(1);
        let most = self.rows.saturating_mul(STEP_GROWTH_MAX);
        self.rows = u32::try_from(fitting).unwrap_or(u32::MAX).clamp(1, most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_range_takes_the_time_that_its_rate_gives_it() {
        let mut pace = RowPace::new(Some(50 * MIB));
        let (mut now, mut pauses) = (Duration::ZERO, 0);
        for _ in 0..128 {
            // The time spent reading counts towards the rate.
            now += Duration::from_micros(500);
            if let Some(pause) = pace.after(MIB / 4, now) {
                now += pause;
                pauses += 1;
            }
        }
        let wanted = Duration::from_millis(640);
        assert!(now <= wanted && now >= wanted - PAUSE_MIN, "{now:?}");
        assert!(pauses > 100, "{pauses}");
    }

    #[test]
    fn there_is_no_pause_without_a_rate_limit_or_below_it() {
        let now = Duration::from_secs(1);
        assert_eq!(RowPace::new(None).after(u64::MAX, now), None);
        let mut pace = RowPace::new(Some(MIB));
        assert_eq!(pace.after(MIB / 2, now), None);
        assert_eq!(
            pace.after(MIB / 2 + 1_024, now),
            None,
            "unused budget accumulates"
        );
        assert!(pace.after(1_024 * 4, now).is_some());
    }

    #[test]
    fn a_pause_is_capped_at_the_maximum() {
        let mut pace = RowPace::new(Some(0));
        assert_eq!(pace.after(u64::MAX, Duration::ZERO), Some(PAUSE_MAX));
    }

    /// Runs `count` steps with rows of `row_bytes`, and returns each step's rows and bytes.
    fn steps(size: &mut StepSize, row_bytes: u64, count: usize) -> Vec<(u64, u64)> {
        let step = |_| {
            let rows = u64::from(size.rows());
            size.record(rows, rows * row_bytes);
            (rows, rows * row_bytes)
        };
        (0..count).map(step).collect()
    }

    #[test]
    fn a_step_covers_a_few_milliseconds_at_the_rate_limit() {
        let mut size = StepSize::new(50 * MIB);
        let small = steps(&mut size, 100, 8);
        assert_eq!(
            small.first(),
            Some(&(16, 1_600)),
            "the row size is not known yet"
        );
        let wanted = 50 * MIB / 500;
        assert!(small.iter().all(|(_, bytes)| *bytes <= wanted), "{small:?}");
        assert!(small.last().unwrap().1 > wanted - 100, "{small:?}");
        // When rows become large, only one step is oversized.
        let large = steps(&mut size, MIB, 4);
        assert_eq!(large.get(1..), Some([(1, MIB); 3].as_slice()));
        // When rows become small again, the step grows gradually.
        let rows: Vec<u64> = steps(&mut size, 100, 4).iter().map(|step| step.0).collect();
        assert_eq!(rows, [1, 8, 64, 512]);
    }

    #[test]
    fn the_step_size_is_bounded_for_any_rate() {
        for rate in [0, 1, MIB, 1 << 40, u64::MAX] {
            let mut size = StepSize::new(rate);
            let (_, bytes) = *steps(&mut size, 64, 12).last().unwrap();
            let bounds = STEP_BYTES_MIN - 64..=STEP_BYTES_MAX;
            assert!(bounds.contains(&bytes), "{rate}: {bytes}");
            size.record(0, 0);
            size.record(1, 0);
            size.record(u64::MAX, u64::MAX);
            assert!(size.rows() >= 1);
        }
    }
}

//! Searches for the read delay with the highest throughput during a backlog, when latency does not
//! matter.
//!
//! The best delay depends on both kernels, the network and the load. Each candidate is therefore
//! measured, the best is used, and the others are retried periodically.
//!
//! The receive buffer size is not varied. Shrinking it on an open connection makes the kernel drop
//! data in flight, and the stream then waits for TCP timeouts.

use std::time::Duration;

/// The candidate delays. `None` means normal pacing.
const DELAYS: [Option<Duration>; 4] = [
    None,
    Some(Duration::from_millis(10)),
    Some(Duration::from_millis(20)),
    Some(Duration::from_millis(40)),
];

/// The duration of one measurement round.
const ROUND_DURATION: Duration = Duration::from_millis(300);

/// One round in this many tries a candidate regardless of its earlier throughput.
const EXPLORE_INTERVAL_ROUNDS: usize = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct DelayTrial {
    /// Throughput in bytes/s for each of [`DELAYS`]. The latest round has half of the weight.
    rates: [Option<u64>; DELAYS.len()],
    current: usize,
    rounds: usize,
    /// The start time of the current round and the bytes read in it.
    round: Option<(Duration, u64)>,
}

impl DelayTrial {
    pub(super) fn delay(&self) -> Option<Duration> {
        DELAYS.get(self.current).copied().flatten()
    }

    /// Discards a round that the end of the backlog cut short.
    pub(super) const fn interrupt(&mut self) {
        self.round = None;
    }

    /// Records a read. A round ends only at a read that drained the socket. Otherwise its remaining
    /// bytes would be credited to the next round.
    pub(super) fn count(&mut self, bytes: usize, is_last: bool, now: Duration) {
        let (started, brought) = self.round.get_or_insert((now, 0));
        *brought += bytes as u64;
        let elapsed = now.saturating_sub(*started);
        if !is_last || elapsed < ROUND_DURATION {
            return;
        }
        let rate = *brought * 1_000 / elapsed.as_millis() as u64;
        if let Some(known) = self.rates.get_mut(self.current) {
            *known = Some(known.unwrap_or(rate).midpoint(rate));
        }
        (self.round, self.rounds) = (Some((now, 0)), self.rounds + 1);
        let rates = self.rates.iter().map(|rate| rate.unwrap_or(u64::MAX));
        self.current = match self.rounds % EXPLORE_INTERVAL_ROUNDS {
            0 => self.rounds / EXPLORE_INTERVAL_ROUNDS % DELAYS.len(),
            _ => rates.zip(0..).max().map_or(0, |(_, best)| best),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_rounds_use_the_fastest_delay_even_when_it_changes() {
        let (mut trial, mut now) = (DelayTrial::default(), Duration::ZERO);
        for (best, bytes) in DELAYS
            .into_iter()
            .cycle()
            .zip([2_000, 3_000, 2_000, 9_000, 2_000])
        {
            let mut turn = || {
                let is_best = trial.delay() == best;
                now += ROUND_DURATION;
                trial.count(if is_best { bytes } else { 1_000 }, true, now);
                is_best
            };
            assert!((0..300).filter(|_| turn()).count() > 230, "{best:?}");
        }
    }
}

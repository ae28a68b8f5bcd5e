//! Finds the nap that brings most while there is a backlog, when latency counts for nothing.
//!
//! Which one that is depends on the kernels at both ends and on the line, and changes with the load: so each is tried, the
//! best one is kept, and now and then another one is tried again. The receive buffer is not among what is tried: a smaller
//! one on an open connection makes the kernel drop what is on its way, and the stream waits for TCP's time-outs.

use std::time::Duration;

/// What is tried; `None` is the usual pace.
const NAPS: [Option<Duration>; 4] = [
    None,
    Some(Duration::from_millis(10)),
    Some(Duration::from_millis(20)),
    Some(Duration::from_millis(40)),
];

/// A nap is measured for this long.
const TURN: Duration = Duration::from_millis(300);

/// One turn in so many tries a nap whatever it has brought before.
const TRY_EVERY: usize = 8;

/// See the module.
#[derive(Clone, Debug, Default)]
pub(super) struct NapTrial {
    /// Bytes a second of each of [`NAPS`]; the last turn counts half.
    rates: [Option<u64>; NAPS.len()],
    current: usize,
    turns: usize,
    /// When the turn began, and what it has brought.
    turn: Option<(Duration, u64)>,
}

impl NapTrial {
    pub(super) fn nap(&self) -> Option<Duration> {
        NAPS.get(self.current).copied().flatten()
    }

    /// Forgets a turn that the end of the backlog has cut short.
    pub(super) const fn interrupt(&mut self) {
        self.turn = None;
    }

    /// Counts a read. A turn ends only at one that has emptied the socket, or the next would get its bytes.
    pub(super) fn count(&mut self, bytes: usize, is_last: bool, now: Duration) {
        let (began, brought) = self.turn.get_or_insert((now, 0));
        *brought += bytes as u64;
        let elapsed = now.saturating_sub(*began);
        if !is_last || elapsed < TURN {
            return;
        }
        let rate = *brought * 1_000 / elapsed.as_millis() as u64;
        if let Some(known) = self.rates.get_mut(self.current) {
            *known = Some(known.unwrap_or(rate).midpoint(rate));
        }
        (self.turn, self.turns) = (Some((now, 0)), self.turns + 1);
        let rates = self.rates.iter().map(|rate| rate.unwrap_or(u64::MAX));
        self.current = match self.turns % TRY_EVERY {
            0 => self.turns / TRY_EVERY % NAPS.len(),
            _ => rates.zip(0..).max().map_or(0, |(_, best)| best),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_turns_go_to_what_brings_most_also_when_that_changes() {
        let (mut trial, mut now) = (NapTrial::default(), Duration::ZERO);
        for (best, bytes) in NAPS
            .into_iter()
            .cycle()
            .zip([2_000, 3_000, 2_000, 9_000, 2_000])
        {
            let mut turn = || {
                let is_best = trial.nap() == best;
                now += TURN;
                trial.count(if is_best { bytes } else { 1_000 }, true, now);
                is_best
            };
            assert!((0..300).filter(|_| turn()).count() > 230, "{best:?}");
        }
    }
}

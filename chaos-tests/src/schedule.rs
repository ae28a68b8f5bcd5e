//! When faults come, for how long, and in which order. Pure: time and randomness come in.

use std::{str::FromStr, time::Duration};

use clap::{Args, ValueEnum};
use rand::{Rng as _, rngs::StdRng, seq::SliceRandom as _};

/// At least this often a minute something is struck.
const FAULTS_PER_MINUTE_MIN: u64 = 2;

/// Attempts for each fault that was wanted; some find nothing to break.
const ATTEMPTS_PER_FAULT: u32 = 4;

/// How long a run goes on.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Length {
    /// How long, in minutes.
    #[arg(long, default_value = "10", value_parser = parse_minutes)]
    minutes: Duration,
    /// How often something is struck; instead of a time.
    #[arg(long, conflicts_with = "minutes")]
    kills: Option<u32>,
}

impl Length {
    /// Until so many faults took place.
    pub(crate) const fn faults(count: u32) -> Self {
        Self {
            minutes: Duration::ZERO,
            kills: Some(count),
        }
    }

    /// Tells whether another fault is due after so many that took place, and so many attempts.
    pub(crate) fn goes_on(self, faults: u32, attempts: u32, elapsed: Duration) -> bool {
        match self.kills {
            Some(wanted) => faults < wanted && attempts / ATTEMPTS_PER_FAULT < wanted,
            None => elapsed < self.minutes,
        }
    }

    /// Returns how many faults there must be.
    pub(crate) fn faults_min(self) -> u32 {
        let in_time = self.minutes.as_secs() * FAULTS_PER_MINUTE_MIN / 60;
        let in_time = u32::try_from(in_time).unwrap_or(u32::MAX).max(1);
        self.kills.unwrap_or(in_time)
    }
}

/// Parses minutes, more than none and at most a day.
pub(crate) fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse().ok();
    let minutes = minutes.filter(|minutes: &f64| *minutes > 0.0 && *minutes <= 1440.0);
    let time = minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    time.ok_or_else(|| format!("\"{text}\" is not a number of minutes, at most 1440"))
}

/// Shortest and longest pause between two faults; written in seconds, as `0.1-2.5` or `1`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    shortest_ms: u64,
    longest_ms: u64,
}

impl Pause {
    pub(crate) fn draw(self, rng: &mut StdRng) -> Duration {
        Duration::from_millis(rng.random_range(self.shortest_ms..=self.longest_ms))
    }
}

impl FromStr for Pause {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (shortest, longest) = text.split_once('-').unwrap_or((text, text));
        let to_ms = |seconds: &str| {
            let seconds: f64 = seconds
                .parse()
                .map_err(|_| format!("\"{text}\" is not seconds such as 0.1-2.5"))?;
            let is_sensible = (0.0..=3600.0).contains(&seconds);
            is_sensible
                .then_some((seconds * 1000.0) as u64)
                .ok_or_else(|| format!("\"{text}\": from 0 to 3600 seconds"))
        };
        let (shortest_ms, longest_ms) = (to_ms(shortest)?, to_ms(longest)?);
        if shortest_ms > longest_ms {
            return Err(format!("\"{text}\": the shorter one comes first"));
        }
        Ok(Self {
            shortest_ms,
            longest_ms,
        })
    }
}

/// Returns the name of a fault or a menu, in the history as on the command line.
pub(crate) fn name_of(kind: &impl ValueEnum) -> String {
    let value = kind.to_possible_value();
    value.map(|it| it.get_name().to_owned()).unwrap_or_default()
}

/// Returns the faults that were chosen, or all when none were.
pub(crate) fn chosen_or_all<F: ValueEnum>(chosen: &[F]) -> &[F] {
    match chosen {
        [] => F::value_variants(),
        chosen => chosen,
    }
}

/// Deals faults: each card once before any comes again, in an order of chance.
#[derive(Debug)]
pub(crate) struct Deck<F> {
    cards: Vec<F>,
    left: Vec<F>,
}

impl<F: ValueEnum> Deck<F> {
    /// A deck of these cards; of one for each fault when there are none.
    pub(crate) fn of(cards: &[F]) -> Self {
        Self {
            cards: chosen_or_all(cards).to_vec(),
            left: Vec::new(),
        }
    }

    pub(crate) fn deal(&mut self, rng: &mut StdRng) -> F {
        loop {
            if let Some(fault) = self.left.pop() {
                return fault;
            }
            self.left.clone_from(&self.cards);
            self.left.shuffle(rng);
        }
    }
}

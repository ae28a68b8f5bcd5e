//! Fault scheduling: the pauses between faults, the length of a run and the order of faults. This
//! module is pure: time and randomness are passed in.

use std::{str::FromStr, time::Duration};

use clap::{Args, ValueEnum};
use rand::{RngExt as _, rngs::StdRng, seq::SliceRandom as _};

/// Minimum fault rate for a valid run.
const FAULTS_PER_MINUTE_MIN: u64 = 2;

/// Attempts allowed per requested fault, because some attempts find no target.
const ATTEMPTS_PER_FAULT: u32 = 4;

/// The length of a run.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Length {
    /// Duration in minutes.
    #[arg(long, default_value = "10", value_parser = parse_minutes)]
    minutes: Duration,
    /// Number of faults to inject, instead of a duration.
    #[arg(long, conflicts_with = "minutes")]
    kills: Option<u32>,
}

impl Length {
    /// A run that ends after `count` injected faults.
    pub(crate) const fn faults(count: u32) -> Self {
        Self {
            minutes: Duration::ZERO,
            kills: Some(count),
        }
    }

    /// Whether another fault is due, given the injected faults and the attempts so far.
    pub(crate) fn should_continue(self, faults: u32, attempts: u32, elapsed: Duration) -> bool {
        match self.kills {
            Some(wanted) => faults < wanted && attempts / ATTEMPTS_PER_FAULT < wanted,
            None => elapsed < self.minutes,
        }
    }

    /// Returns the minimum number of faults for a valid run.
    pub(crate) fn faults_min(self) -> u32 {
        let in_time = self.minutes.as_secs() * FAULTS_PER_MINUTE_MIN / 60;
        let in_time = u32::try_from(in_time).unwrap_or(u32::MAX).max(1);
        self.kills.unwrap_or(in_time)
    }
}

/// Parses a positive number of minutes, at most one day.
pub(crate) fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse().ok();
    let minutes = minutes.filter(|minutes: &f64| *minutes > 0.0 && *minutes <= 1440.0);
    let time = minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    time.ok_or_else(|| format!("\"{text}\" is not a number of minutes, at most 1440"))
}

/// Minimum and maximum pause between faults. Parsed from seconds, such as `0.1-2.5` or `1`.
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
            let seconds: f64 = seconds.parse().map_err(|_| {
                format!("\"{text}\" is not a number or range of seconds such as 0.1-2.5")
            })?;
            let is_sensible = (0.0..=3600.0).contains(&seconds);
            is_sensible
                .then_some((seconds * 1000.0) as u64)
                .ok_or_else(|| format!("\"{text}\": from 0 to 3600 seconds"))
        };
        let (shortest_ms, longest_ms) = (to_ms(shortest)?, to_ms(longest)?);
        if shortest_ms > longest_ms {
            return Err(format!("\"{text}\": the shorter pause must come first"));
        }
        Ok(Self {
            shortest_ms,
            longest_ms,
        })
    }
}

/// Returns the name of a fault or fault set, as used in the history and on the command line.
pub(crate) fn name_of(kind: &impl ValueEnum) -> String {
    let value = kind.to_possible_value();
    value.map(|it| it.get_name().to_owned()).unwrap_or_default()
}

/// Returns the chosen faults, or all faults if none were chosen.
pub(crate) fn chosen_or_all<F: ValueEnum>(chosen: &[F]) -> &[F] {
    match chosen {
        [] => F::value_variants(),
        chosen => chosen,
    }
}

/// Deals faults in random order, using every card once before repeating any.
#[derive(Debug)]
pub(crate) struct Deck<F> {
    cards: Vec<F>,
    left: Vec<F>,
}

impl<F: ValueEnum> Deck<F> {
    /// Creates a deck of `cards`. If that is empty, the deck has one card per fault.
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

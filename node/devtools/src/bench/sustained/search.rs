//! The search for the highest sustainable rate: picks the next rate and evaluates the trials.
//!
//! A rate that is too high fails within seconds, while a sustainable rate takes the whole trial.
//! The search therefore starts slightly above the estimate and steps down. It steps up only as long
//! as no trial has failed.

use serde::{Serialize, Serializer};

/// The first rate, relative to the estimate.
const FIRST: f64 = 1.05;

/// Factors for stepping down. The steps grow because repeated failures come from stalls, which a
/// slightly lower rate does not fix.
const DOWN: [f64; 6] = [0.92, 0.92, 0.88, 0.8, 0.7, 0.5];

/// Factors for stepping up.
const UP: [f64; 3] = [1.12, 1.2, 1.5];

/// Writers that commit less than this fraction of the requested rate are saturated.
const PACE_RATIO_MIN: f64 = 0.98;

/// The factor that limited the rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Limit {
    /// The reader lagged at a higher rate.
    Reader,
    /// PostgreSQL could not commit faster.
    Writers,
    /// The disk has no space for a higher rate.
    Disk,
    /// No higher rate was tried.
    Search,
}

/// The outcome of one trial. Rates are in changes per second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(super) struct Trial {
    #[serde(rename = "asked_rate")]
    pub(super) target_rate: f64,
    #[serde(rename = "rate")]
    pub(super) committed: f64,
    pub(super) seconds: f64,
    pub(super) lag_seconds_max: f64,
    /// `None` if the rate was sustained.
    #[serde(rename = "held", serialize_with = "has_held")]
    pub(super) failed_by: Option<Limit>,
}

fn has_held<S: Serializer>(failed_by: &Option<Limit>, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bool(failed_by.is_none())
}

/// The trials of one reader.
#[derive(Clone, Debug)]
pub(super) struct Search {
    estimate: f64,
    rate_max: f64,
    pub(super) trials: Vec<Trial>,
}

impl Search {
    pub(super) const fn new(estimate: f64, rate_max: f64) -> Self {
        Self {
            estimate,
            rate_max,
            trials: Vec::new(),
        }
    }

    /// Returns `None` when the search is finished.
    pub(super) fn next_rate(&self) -> Option<f64> {
        let rate = match self.trials.split_last() {
            None => self.estimate * FIRST,
            Some((last, before)) if self.best().is_none() => {
                last.target_rate.min(last.committed) * DOWN.get(before.len())?
            }
            Some((last, before))
                if self.limit() == Limit::Search && last.target_rate < self.rate_max =>
            {
                last.target_rate * UP.get(before.len())?
            }
            Some(_) => return None,
        };
        Some(rate.min(self.rate_max))
    }

    /// Returns the fastest successful trial.
    pub(super) fn best(&self) -> Option<&Trial> {
        let held = self.trials.iter().filter(|trial| trial.failed_by.is_none());
        held.max_by(|one, other| one.committed.total_cmp(&other.committed))
    }

    /// Returns the slowest failed trial.
    pub(super) fn failed(&self) -> Option<&Trial> {
        self.trials.iter().rfind(|trial| trial.failed_by.is_some())
    }

    pub(super) fn limit(&self) -> Limit {
        let mut held = self.trials.iter().filter(|trial| trial.failed_by.is_none());
        if held.any(|trial| trial.committed < trial.target_rate * PACE_RATIO_MIN) {
            return Limit::Writers;
        }
        let failed_by = self.failed().and_then(|trial| trial.failed_by);
        failed_by.unwrap_or(Limit::Search)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANY: f64 = f64::INFINITY;

    /// Simulates a search for the given reader and writer capacities. Returns the rate, the limit
    /// and the number of trials.
    fn found(mut search: Search, reader: f64, writers: f64) -> (Option<u64>, Limit, usize) {
        while let Some(target_rate) = search.next_rate() {
            let committed = target_rate.min(writers);
            search.trials.push(Trial {
                target_rate,
                committed,
                seconds: 1.0,
                lag_seconds_max: 0.0,
                failed_by: (committed > reader).then_some(Limit::Reader),
            });
        }
        let rate = search.best().map(|best| best.committed.round() as u64);
        (rate, search.limit(), search.trials.len())
    }

    #[test]
    fn an_accurate_estimate_needs_two_trials() {
        let found = found(Search::new(100.0, ANY), 100.0, ANY);
        assert_eq!(found, (Some(97), Limit::Reader, 2));
    }

    #[test]
    fn a_low_estimate_is_raised_until_a_rate_fails() {
        let found = found(Search::new(100.0, ANY), 125.0, ANY);
        assert_eq!(found, (Some(118), Limit::Reader, 3));
    }

    #[test]
    fn the_search_uses_the_committed_rate_not_the_requested_rate() {
        let kept_up = found(Search::new(ANY, ANY), ANY, 80.0);
        assert_eq!(kept_up, (Some(80), Limit::Writers, 1));
        let lagged = found(Search::new(500.0, ANY), 95.0, 100.0);
        assert_eq!(lagged, (Some(92), Limit::Reader, 2));
    }

    #[test]
    fn every_search_ends() {
        let never = found(Search::new(100.0, ANY), 0.0, ANY);
        assert_eq!(never, (None, Limit::Reader, DOWN.len() + 1));
        let always = found(Search::new(100.0, ANY), ANY, ANY);
        assert_eq!(always, (Some(212), Limit::Search, UP.len() + 1));
        let bounded = found(Search::new(100.0, 50.0), ANY, ANY);
        assert_eq!(bounded, (Some(50), Limit::Search, 1));
    }
}

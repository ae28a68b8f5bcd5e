//! Decides when the periodic comparisons of a logical replica's schema with its source's show a real difference.
//!
//! These comparisons pause nothing, so they read the two schemas at slightly different positions. A migration can then look
//! like a difference. A difference therefore counts only when consecutive comparisons find it with the same definitions.

use std::{collections::BTreeMap, time::Duration};

use super::schema::{Difference, Key};
use crate::excerpt::{excerpt, short_list};

/// The evidence from a comparison during which the source's catalog did not change, and from any other comparison.
const QUIET_EVIDENCE: u8 = 3;
const BUSY_EVIDENCE: u8 = 1;
/// The evidence at which a difference is reported.
const EVIDENCE_NEEDED: u8 = 2 * QUIET_EVIDENCE;

/// Maximum number of differences that are remembered between two comparisons.
const TRACKED_MAX: usize = 1_000;

/// Maximum number of differences that a warning names. Their text must fit into one option of the cluster state.
const NAMED_MAX: usize = 3;

/// The number of consecutive failed comparisons that causes a warning. A migration's locks can make several fail.
const FAILURES_MAX: u32 = 12;

/// Maximum pause before the comparison that confirms a difference or ends a warning.
const RECHECK_PAUSE_MAX: Duration = Duration::from_mins(1);

/// The conclusion from the comparisons so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Drift {
    None,
    /// The first comparison has found differences that the next one must confirm.
    Unconfirmed,
    /// A description of the confirmed differences.
    Confirmed(String),
    /// Why the latest comparisons have failed.
    Unchecked(String),
}

#[derive(Debug)]
struct Sighting {
    difference: Difference,
    evidence: u8,
}

#[derive(Debug, Default)]
pub struct DriftTracker {
    /// The differences of the latest comparison, or `None` before the first.
    found: Option<BTreeMap<Key, Sighting>>,
    failure_count: u32,
}

impl DriftTracker {
    /// Records a comparison. `is_quiet` is whether the source's catalog did not change while it ran.
    pub fn record(&mut self, differences: Vec<Difference>, is_quiet: bool) -> Drift {
        self.failure_count = 0;
        let earlier = self.found.take();
        let gain = if is_quiet {
            QUIET_EVIDENCE
        } else {
            BUSY_EVIDENCE
        };
        let mut is_any_repeated = false;
        let sightings = differences.into_iter().take(TRACKED_MAX).map(|difference| {
            let same = earlier.as_ref().and_then(|it| it.get(&difference.key));
            let same = same.filter(|it| it.difference == difference);
            is_any_repeated |= same.is_some();
            let evidence = same.map_or(0, |it| it.evidence).saturating_add(gain);
            let key = difference.key.clone();
            let sighting = Sighting {
                difference,
                evidence,
            };
            (key, sighting)
        });
        let found = self.found.insert(sightings.collect());
        let confirmed = found.values().filter(|it| it.evidence >= EVIDENCE_NEEDED);
        let confirmed = confirmed.map(|it| excerpt(&it.difference.to_string()).into_owned());
        match short_list(confirmed, NAMED_MAX, "; ") {
            text if !text.is_empty() => Drift::Confirmed(text),
            _ if is_any_repeated || earlier.is_none() && !found.is_empty() => Drift::Unconfirmed,
            _ => Drift::None,
        }
    }

    /// Records a failed comparison. Returns a conclusion once too many have failed in a row.
    pub fn record_failure(&mut self, cause: &str) -> Option<Drift> {
        self.failure_count = self.failure_count.saturating_add(1);
        (self.failure_count >= FAILURES_MAX).then(|| Drift::Unchecked(excerpt(cause).into_owned()))
    }

    /// Returns whether the latest comparison has failed.
    #[must_use]
    pub const fn is_failing(&self) -> bool {
        self.failure_count > 0
    }

    /// Returns whether another comparison is needed even if neither catalog has changed.
    #[must_use]
    pub fn needs_comparison(&self) -> bool {
        let mut sightings = self.found.iter().flat_map(BTreeMap::values);
        self.is_failing() || sightings.any(|it| it.evidence < EVIDENCE_NEEDED)
    }

    /// Returns whether the latest comparison found any difference, confirmed or not.
    #[must_use]
    pub fn has_differences(&self) -> bool {
        self.found.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// Returns the pause before the next comparison. `has_warning` includes a warning that an earlier node has stored.
    #[must_use]
    pub fn pause(&self, interval: Duration, has_warning: bool) -> Duration {
        match has_warning || self.has_differences() {
            true => interval.min(RECHECK_PAUSE_MAX),
            false => interval,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{apply::schema::Entry, cluster::OPTION_VALUE_BYTES_MAX};

    fn view(name: &str, source: &str, replica: &str) -> Difference {
        let entry = |definition: &str| Entry {
            definition: definition.to_owned(),
            ..Entry::default()
        };
        Difference {
            key: Key {
                kind: "view".to_owned(),
                identity: name.to_owned(),
                ..Key::default()
            },
            source: Some(entry(source)),
            replica: Some(entry(replica)),
        }
    }

    #[test]
    fn a_difference_is_reported_from_its_second_comparison_until_it_is_gone() {
        let (mut tracker, wrong) = (DriftTracker::default(), || vec![view("v", "1", "2")]);
        let confirmed = Drift::Confirmed("view v differs".to_owned());
        assert_eq!(tracker.record(wrong(), true), Drift::Unconfirmed);
        assert!(tracker.needs_comparison());
        assert_eq!(tracker.record(wrong(), true), confirmed);
        assert!(!tracker.needs_comparison());
        for _ in 0..300 {
            assert_eq!(tracker.record(wrong(), false), confirmed);
        }
        assert_eq!(tracker.record(Vec::new(), false), Drift::None);
    }

    #[test]
    fn an_object_that_keeps_changing_is_no_difference() {
        let mut tracker = DriftTracker::default();
        tracker.record(Vec::new(), true);
        for version in 0..10 {
            let moving = view("v", &version.to_string(), &(version + 1).to_string());
            assert_eq!(tracker.record(vec![moving], true), Drift::None);
        }
    }

    #[test]
    fn a_busy_catalog_delays_a_report_but_does_not_prevent_it() {
        let mut tracker = DriftTracker::default();
        let is_confirmed = |_: &u8| {
            let drift = tracker.record(vec![view("v", "1", "2")], false);
            matches!(drift, Drift::Confirmed(_))
        };
        assert_eq!((1..10).find(is_confirmed), Some(6));
    }

    #[test]
    fn only_consecutive_failures_cause_a_warning() {
        let mut tracker = DriftTracker::default();
        for _ in 0..2 {
            tracker.record(Vec::new(), true);
            for _ in 1..FAILURES_MAX {
                assert_eq!(tracker.record_failure("locked"), None);
            }
        }
        let unchecked = Drift::Unchecked("locked".to_owned());
        assert_eq!(tracker.record_failure("locked"), Some(unchecked));
        assert!(tracker.needs_comparison());
    }

    #[test]
    fn a_difference_or_a_warning_shortens_a_long_pause() {
        let (mut tracker, hour) = (DriftTracker::default(), Duration::from_hours(1));
        assert_eq!(tracker.pause(hour, false), hour);
        assert_eq!(tracker.pause(hour, true), RECHECK_PAUSE_MAX);
        tracker.record(vec![view("v", "1", "2")], true);
        assert_eq!(tracker.pause(hour, false), RECHECK_PAUSE_MAX);
        assert_eq!(tracker.pause(Duration::ZERO, false), Duration::ZERO);
    }

    #[test]
    fn the_longest_description_fits_into_an_option() {
        let long = |number| view(&format!("{number}{}", "🐘".repeat(2_000)), "1", "2");
        let (mut tracker, all) = (DriftTracker::default(), Vec::from_iter((0..9).map(long)));
        tracker.record(all.clone(), true);
        let Drift::Confirmed(text) = tracker.record(all, true) else {
            panic!("not confirmed");
        };
        assert!(text.ends_with("; and 6 more") && text.len() <= OPTION_VALUE_BYTES_MAX);
    }
}

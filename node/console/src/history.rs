//! The recent values of sources and destinations, for charts and rates. They are kept in memory only.

use std::collections::{BTreeMap, VecDeque};

use jiff::Timestamp;

/// How long points are kept.
pub(crate) const SPAN_SECONDS: i64 = 3_600;

/// A series keeps one point per interval of this length. A later sample in the interval replaces the point.
const SPACING_SECONDS: i64 = 10;

/// If two samples are further apart than this, no rate is computed and the chart draws no line between them.
pub(crate) const GAP_SECONDS: i64 = 45;

/// One point of a chart. An unknown value is NaN, which takes less memory than an `Option`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    /// Seconds since the Unix epoch.
    pub(crate) at: i64,
    pub(crate) delay_seconds: f32,
    pub(crate) retained_bytes: f32,
    /// The peak changes per second among the samples that were merged into this point.
    pub(crate) rate: f32,
}

/// One sample of a source or a destination.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading<'a> {
    pub(crate) id: &'a str,
    /// A counter of changes, which may restart at zero.
    pub(crate) change_count: u64,
    pub(crate) delay_seconds: Option<f64>,
    pub(crate) retained_bytes: Option<u64>,
}

#[derive(Debug)]
struct Series {
    counted: (u64, Timestamp),
    rate: Option<f64>,
    points: VecDeque<Point>,
}

#[derive(Debug, Default)]
pub(crate) struct History(BTreeMap<String, Series>);

impl History {
    /// Records the readings, and drops every series that has no reading. Only the first `charted_max`
    /// readings keep chart points; the others keep only their rate.
    pub(crate) fn record<'a>(
        &mut self,
        readings: impl Iterator<Item = Reading<'a>>,
        charted_max: usize,
        now: Timestamp,
    ) {
        let mut before = std::mem::take(&mut self.0);
        for (number, reading) in readings.enumerate() {
            let (id, mut series) = before.remove_entry(reading.id).unwrap_or_else(|| {
                let new = Series {
                    counted: (u64::MAX, now),
                    rate: None,
                    points: VecDeque::new(),
                };
                (reading.id.to_owned(), new)
            });
            series.count(reading.change_count, now);
            match number < charted_max {
                true => series.push(reading, now),
                false => series.points = VecDeque::new(),
            }
            self.0.insert(id, series);
        }
    }

    /// Returns the changes per second between the last two samples.
    pub(crate) fn rate(&self, id: &str) -> Option<f64> {
        self.0.get(id)?.rate
    }

    pub(crate) fn points(&self, id: &str) -> Vec<Point> {
        self.0
            .get(id)
            .map(|it| it.points.iter().copied().collect())
            .unwrap_or_default()
    }
}

impl Series {
    fn count(&mut self, change_count: u64, now: Timestamp) {
        let (before, at) = self.counted;
        let seconds = now.duration_since(at).as_secs_f64();
        // Two samples in quick succession would give a rate that is mostly noise.
        if seconds < 0.5 && before != u64::MAX {
            return;
        }
        let added = change_count
            .checked_sub(before)
            .filter(|_| seconds <= GAP_SECONDS as f64);
        self.rate = added.map(|added| added as f64 / seconds);
        self.counted = (change_count, now);
    }

    fn push(&mut self, reading: Reading<'_>, now: Timestamp) {
        let at = now.as_second();
        let replaced = self
            .points
            .pop_back_if(|it| it.at / SPACING_SECONDS == at / SPACING_SECONDS);
        let peak_rate = replaced.map_or(f32::NAN, |it| it.rate);
        self.points
            .retain(|it| (at - SPAN_SECONDS..=at).contains(&it.at));
        self.points.push_back(Point {
            at,
            delay_seconds: reading.delay_seconds.map_or(f32::NAN, |it| it as f32),
            retained_bytes: reading.retained_bytes.map_or(f32::NAN, |it| it as f32),
            rate: self.rate.map_or(peak_rate, |it| peak_rate.max(it as f32)),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(history: &mut History, ids: &[&str], change_count: u64, second: i64) {
        let readings = ids.iter().map(|id| Reading {
            id,
            change_count,
            delay_seconds: None,
            retained_bytes: None,
        });
        history.record(readings, 1, Timestamp::from_second(second).unwrap());
    }

    #[test]
    fn a_counter_that_restarts_has_no_rate_for_one_sample() {
        let mut history = History::default();
        for (count, second, rate) in [
            (100, 0, None),
            (300, 2, Some(100.0)),
            (10, 4, None),
            (10, 6, Some(0.0)),
        ] {
            record(&mut history, &["a"], count, second);
            assert_eq!(history.rate("a"), rate);
        }
    }

    #[test]
    fn the_history_is_bounded_and_forgets_removed_objects() {
        let mut history = History::default();
        for second in 0..2 * SPAN_SECONDS {
            record(&mut history, &["a", "b"], 0, second);
        }
        assert_eq!(
            (history.points("a").len(), history.points("b").len()),
            (361, 0)
        );
        record(&mut history, &["b"], 0, 2 * SPAN_SECONDS);
        assert_eq!(history.0.len(), 1);
    }
}

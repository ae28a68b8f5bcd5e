//! A line chart of one value over the last hour.
//!
//! The plot is an SVG that stretches to any width. Its labels are HTML, so they keep their size.

use askama::Template;
use jiff::Timestamp;
use pgcapture_api::phrase;
use pgcapture_config::units::{human_bytes, human_count};

use super::inline::rate_text;
use crate::history::{GAP_SECONDS, Point, SPAN_SECONDS};

/// The number of intervals on each axis.
const INTERVALS: u8 = 4;

/// The widths of the time axis in seconds. The smallest that holds all points is used.
const SPANS: [i64; 3] = [240, 1_200, SPAN_SECONDS];

/// Candidate tick intervals for a value axis that shows durations, in seconds.
const TIME_STEPS: [f64; 20] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0, 60.0, 120.0, 300.0,
    900.0, 1_800.0, 3_600.0, 21_600.0,
];

#[derive(Clone, Copy, Debug)]
pub(crate) enum Measure {
    Delay,
    RetainedWal,
    Rate,
}

#[derive(Template)]
#[template(path = "chart.html")]
pub(crate) struct Chart {
    description: String,
    /// The labels of the value axis, from top to bottom.
    values: Vec<String>,
    times: Vec<String>,
    /// One path for each run of points without a gap, in a box of 100 by 100.
    runs: Vec<Run>,
    /// The y coordinate and the label of the horizontal line that marks a limit.
    limit: Option<(f64, String)>,
}

struct Run {
    points: String,
    first_x: f64,
    last_x: f64,
}

impl Measure {
    fn of(self, point: &Point) -> f64 {
        f64::from(match self {
            Self::Delay => point.delay_seconds,
            Self::RetainedWal => point.retained_bytes,
            Self::Rate => point.rate,
        })
    }

    fn text(self, value: f64) -> String {
        match self {
            Self::Delay if value == 0.0 => "0".to_owned(),
            // Rounding must not turn 0.015 s into 14 ms.
            Self::Delay => phrase::seconds(value + 1e-9),
            Self::RetainedWal => human_bytes(value as u64),
            Self::Rate if value.fract() == 0.0 => format!("{}/s", human_count(value as u64)),
            Self::Rate => rate_text(Some(value)),
        }
    }

    /// Returns a round tick interval, large enough that the value axis includes `most`.
    fn step(self, most: f64) -> f64 {
        let least = most / f64::from(INTERVALS);
        let round = |unit: f64| {
            let units = (0..7).map(|power| unit.powi(power));
            let factors = [
                1.0, 2.0, 3.0, 5.0, 10.0, 20.0, 30.0, 50.0, 100.0, 200.0, 250.0,
            ];
            units
                .flat_map(|unit| factors.map(|it| it * unit))
                .find(|it| *it >= least)
        };
        let step = match self {
            Self::Delay => TIME_STEPS.into_iter().find(|it| *it >= least),
            Self::RetainedWal => round(1_024.0),
            Self::Rate => round(1_000.0),
        };
        step.unwrap_or((least / 86_400.0).ceil() * 86_400.0)
    }
}

impl Chart {
    pub(crate) fn new(
        measure: Measure,
        points: &[Point],
        limit: Option<u64>,
        now: Timestamp,
    ) -> Self {
        let (end, limit) = (now.as_second(), limit.map(|it| it as f64));
        let known: Vec<_> = points
            .iter()
            .map(|it| (it.at, measure.of(it)))
            .filter(|(_, it)| it.is_finite())
            .collect();
        let age = known.first().map_or(0, |(at, _)| end - at);
        let span = SPANS
            .into_iter()
            .find(|it| *it >= age)
            .unwrap_or(SPAN_SECONDS);
        let most = known.iter().map(|(_, it)| *it).fold(0.0, f64::max);
        let step = measure.step(most.max(limit.unwrap_or_default()));
        let y = |value: f64| 100.0 - 100.0 * value / (step * f64::from(INTERVALS));
        let x = |at: i64| (100.0 - 100.0 * (end - at) as f64 / span as f64).clamp(0.0, 100.0);
        let runs = known.chunk_by(|a, b| b.0 - a.0 <= GAP_SECONDS).map(|run| {
            let points: Vec<_> = run
                .iter()
                .map(|(at, value)| format!("{:.1},{:.1}", x(*at), y(*value)))
                .collect();
            Run {
                points: points.join(" "),
                first_x: run.first().map_or(0.0, |it| x(it.0)),
                last_x: run.last().map_or(0.0, |it| x(it.0)),
            }
        });
        let times = (0..=INTERVALS).rev().map(|number| {
            match span * i64::from(number) / i64::from(INTERVALS) / 60 {
                0 => "now".to_owned(),
                minutes => format!("−{minutes} min"),
            }
        });
        Self {
            description: match known.last() {
                Some((_, last)) => format!(
                    "Now {}, at most {} in the last {} min",
                    measure.text(*last),
                    measure.text(most),
                    span / 60
                ),
                None => "No measurement yet".to_owned(),
            },
            values: (0..=INTERVALS)
                .rev()
                .map(|it| measure.text(step * f64::from(it)))
                .collect(),
            times: times.collect(),
            runs: runs.collect(),
            limit: limit.map(|it| (y(it), format!("limit {}", measure.text(it)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chart(points: &[(i64, f32)], limit: Option<u64>) -> Chart {
        let points = points.iter().map(|&(at, retained_bytes)| Point {
            at,
            retained_bytes,
            delay_seconds: f32::NAN,
            rate: f32::NAN,
        });
        Chart::new(
            Measure::RetainedWal,
            &points.collect::<Vec<_>>(),
            limit,
            Timestamp::from_second(1_000).unwrap(),
        )
    }

    #[test]
    fn the_axis_has_round_values_and_includes_the_limit() {
        let chart = chart(&[(990, 5e8)], Some(10 << 30));
        assert_eq!(chart.values, ["12 GiB", "9 GiB", "6 GiB", "3 GiB", "0 B"]);
        assert_eq!(chart.times, ["−4 min", "−3 min", "−2 min", "−1 min", "now"]);
        assert_eq!(chart.limit.unwrap().1, "limit 10 GiB");
    }

    #[test]
    fn no_line_crosses_a_time_without_measurements() {
        let chart = chart(
            &[(760, 0.0), (784, 4.0), (880, f32::NAN), (1_000, 2.0)],
            None,
        );
        let runs: Vec<_> = chart.runs.iter().map(|it| it.points.as_str()).collect();
        assert_eq!(runs, ["0.0,100.0 10.0,0.0", "100.0,50.0"]);
    }
}

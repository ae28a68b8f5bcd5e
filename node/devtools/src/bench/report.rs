//! Benchmark results, printed as a table or as one JSON object.
//!
//! The JSON has one number per metric; the minimum and maximum of rates appear only in the table.
//! Metrics that do not apply are omitted. A metric recorded per round needs an entry in `FIGURES`.

use std::{io, ops::Range};

use clap::ValueEnum;
use hdrhistogram::Histogram;
use pgcapture_cli::{
    Format, Global,
    show::output::{self, Column, View},
};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::measure::{Spread, processors};

/// The metrics in output order, as JSON key and table label.
const FIGURES: &[(&str, &str)] = &[
    ("ratio_interval", "now / before, 95 % interval"),
    ("bare_producer_rate", "pulsar-perf, per second"),
    ("bare_disk_rate", "raw disk, per second"),
    ("log_bytes_per_change", "stored bytes per change"),
    ("cpu_seconds_per_million", "CPU s per 1 M, ours"),
    ("broker_cpu_seconds_per_million", "  broker and bookie"),
    ("kafka_cpu_seconds_per_million", "  Kafka"),
    ("consumer_cpu_seconds_per_million", "  consumer"),
    ("server_cpu_seconds_per_million", "  server"),
    ("peer_cpu_seconds_per_million", "CPU s per 1 M, peer"),
    ("peer_server_cpu_seconds_per_million", "  its server"),
    ("processors_busy", "CPUs busy, ours"),
    ("peer_processors_busy", "CPUs busy, peer"),
    ("p50_ms", "latency p50 ms"),
    ("p99_ms", "latency p99 ms"),
    ("max_ms", "latency max ms"),
    ("peer_p50_ms", "latency p50 ms, peer"),
    ("peer_p99_ms", "latency p99 ms, peer"),
    ("peer_max_ms", "latency max ms, peer"),
    ("p50_alone_ms", "latency p50 ms alone"),
    ("p99_alone_ms", "latency p99 ms alone"),
    ("p50_ratio", "p50 ratio"),
    ("p99_ratio", "p99 ratio"),
    ("p99_noise", "p99 ratio noise"),
    ("redelivered", "redelivered"),
    ("rss_before_mib", "RSS MiB before"),
    ("rss_peak_mib", "RSS MiB at most"),
    ("rss_mib", "RSS MiB"),
    ("peer_rss_peak_mib", "RSS MiB at most, peer"),
    ("rss_ratio", "RSS ratio"),
    ("record_bytes", "bytes per record"),
    ("peer_record_bytes", "bytes per record, peer"),
];

/// Candidate bucket widths in milliseconds. The first that needs at most [`BUCKETS_MAX`] buckets is
/// used.
const WIDTHS_MS: [u64; 12] = [1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 5_000, 15_000];
/// Maximum number of buckets between the shortest and longest wait. Wider buckets would hide the
/// distribution's shape.
const BUCKETS_MAX: u64 = 12;
/// Length of the longest bar, in characters.
const BAR_MAX: u64 = 30;

/// The values recorded in the rounds of a benchmark.
#[derive(Debug, Default)]
pub(super) struct Figures {
    /// pgcapture's rate per second in each round.
    pub(super) ours: Vec<f64>,
    /// The baseline's rate in the same rounds. Empty if there is no baseline.
    pub(super) theirs: Vec<f64>,
    peer: &'static str,
    recorded: Vec<(&'static str, f64)>,
}

impl Figures {
    /// Creates an empty set for a comparison with the named baseline.
    pub(super) fn with_baseline(peer: &'static str) -> Self {
        Self {
            peer,
            ..Self::default()
        }
    }

    /// Records one round's value for a metric in [`FIGURES`].
    pub(super) fn record(&mut self, name: &'static str, value: f64) {
        debug_assert!(FIGURES.iter().any(|figure| figure.0 == name), "{name}");
        self.recorded.push((name, value));
    }

    fn spread(&self, name: &str) -> Option<Spread> {
        let noted = self.recorded.iter().filter(|noted| noted.0 == name);
        Spread::of(noted.map(|noted| noted.1))
    }
}

/// A benchmark report. Fill it in this order: parameters, [`Self::runs`], metrics.
#[derive(Debug)]
pub(super) struct Report {
    fields: Map<String, Value>,
    headline: Vec<String>,
    lines: Vec<[String; 3]>,
    /// The content of the table's third column: `SPREADS`, `AIMS` or `NOTES`.
    pub(super) third_column: u8,
}

/// Values of `third_column`: the column shows the minimum and maximum, a target value, or a note.
const SPREADS: u8 = 0;
pub(super) const AIMS: u8 = 1;
pub(super) const NOTES: u8 = 2;

/// A table row. `BESIDE` selects the column headers.
#[derive(Serialize)]
struct Line<const BESIDE: u8>([String; 3]);

impl<const BESIDE: u8> View for Line<BESIDE> {
    const COLUMNS: &'static [Column] = match BESIDE {
        SPREADS => &[("FIGURE", false), ("MEDIAN", false), ("MIN..MAX", false)],
        AIMS => &[("FIGURE", false), ("VALUE", false), ("AIM", false)],
        _ => &[("FIGURE", false), ("VALUE", false), ("NOTE", false)],
    };

    fn cells(&self) -> Vec<String> {
        self.0.to_vec()
    }
}

impl Report {
    pub(super) fn new(benchmark: &str) -> Self {
        Self {
            fields: Map::from_iter([("benchmark".to_owned(), benchmark.into())]),
            headline: vec![benchmark.to_owned()],
            lines: Vec::new(),
            third_column: SPREADS,
        }
    }

    /// Adds a benchmark parameter. Null values are omitted.
    pub(super) fn param(mut self, name: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        if !value.is_null() {
            self.headline.extend(describe_param(name, &value));
            self.field(name, value);
        }
        self
    }

    /// Adds the number of runs and of CPUs.
    pub(super) fn runs(self, runs: u32) -> Self {
        self.param("runs", runs).param("processors", processors())
    }

    /// Adds the results of all rounds. Each metric is reported as its median, except for the cases
    /// matched below.
    pub(super) fn figures(mut self, figures: &Figures) -> Self {
        self.rates(figures);
        for (name, _) in FIGURES {
            let Some(spread) = figures.spread(name) else {
                continue;
            };
            self = match *name {
                "p50_ratio" | "p99_ratio" | "p99_noise" => self.spread(name, spread),
                "rss_before_mib" => self.figure(name, spread.min),
                "rss_peak_mib" | "rss_mib" | "peer_rss_peak_mib" => self.figure(name, spread.max),
                _ => self.figure(name, spread.median),
            };
        }
        self
    }

    /// Adds a single value.
    pub(super) fn figure(mut self, name: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        if let Some(number) = value.as_f64() {
            self.line(label_of(name), format!("{number:.2}"), "");
            self.field(name, value);
        }
        self
    }

    /// Adds a metric whose minimum and maximum also appear in the JSON.
    pub(super) fn spread(mut self, name: &str, spread: Spread) -> Self {
        self.spread_line(label_of(name), spread, 2);
        self.field(name, json!(spread));
        self
    }

    /// Adds our rate, the baseline's rate and their per-round ratio.
    fn rates(&mut self, figures: &Figures) {
        let Figures { ours, theirs, .. } = figures;
        if let Some(rate) = Spread::of(ours.iter().copied()) {
            self.spread_line("ours, per second", rate, 0);
            self.field("rate", rate.median);
        }
        let ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs);
        if let Some((rate, ratio)) = Spread::of(theirs.iter().copied()).zip(Spread::of(ratios)) {
            self.spread_line(figures.peer, rate, 0);
            self.spread_line("ratio", ratio, 2);
            self.field("peer", figures.peer);
            self.field("peer_rate", rate.median);
            self.field("ratio", ratio.median);
        }
    }

    /// Adds one of several comparisons, nested under `name`.
    pub(super) fn comparison(mut self, name: &str, figures: &Figures) -> Self {
        let mut one = Self::new(name).figures(figures);
        one.fields.remove("benchmark");
        self.field(name, one.fields);
        for [what, median, spread] in one.lines {
            self.line(&format!("{name}: {what}"), median, spread);
        }
        self
    }

    /// Adds a histogram of the waits, with a few equal-width buckets.
    pub(super) fn histogram(mut self, waits: &Histogram<u64>) -> Self {
        let buckets = Bucket::of(waits);
        let highest = buckets.iter().map(|bucket| bucket.count).max();
        for bucket in &buckets {
            let bounds = format!("  {}..{} ms", bucket.from_ms, bucket.below_ms);
            let bar = bucket.bar(highest.unwrap_or_default());
            self.line(&bounds, bucket.count.to_string(), bar);
        }
        self.field("histogram", json!(buckets));
        self
    }

    fn spread_line(&mut self, what: &str, spread: Spread, digits: usize) {
        let Spread { median, min, max } = spread;
        let spread = format!("{min:.digits$}..{max:.digits$}");
        self.line(what, format!("{median:.digits$}"), spread);
    }

    /// Adds a field to the JSON output only.
    pub(super) fn field(&mut self, name: &str, value: impl Into<Value>) {
        self.fields.insert(name.to_owned(), value.into());
    }

    /// Adds a row to the table output only.
    pub(super) fn line(&mut self, what: &str, median: String, spread: impl Into<String>) {
        self.lines.push([what.to_owned(), median, spread.into()]);
    }

    pub(super) fn print(mut self, global: &Global) -> io::Result<()> {
        if matches!(global.output, Format::Table | Format::Wide) {
            output::stderr(&format!("{}\n", self.headline.join(", ")));
            let lines = self.lines.into_iter();
            return match self.third_column {
                SPREADS => output::list(global, &Vec::from_iter(lines.map(Line::<SPREADS>))),
                AIMS => output::list(global, &Vec::from_iter(lines.map(Line::<AIMS>))),
                _ => output::list(global, &Vec::from_iter(lines.map(Line::<NOTES>))),
            };
        }
        // Results from a debug build are meaningless.
        self.field("debug_build", cfg!(debug_assertions));
        output::value(global, &self.fields)
    }
}

/// One histogram bucket.
#[derive(Clone, Copy, Debug, Serialize)]
struct Bucket {
    /// Inclusive lower bound.
    from_ms: u64,
    /// Exclusive upper bound.
    below_ms: u64,
    count: u64,
}

impl Bucket {
    /// Groups the waits, recorded in microseconds, into buckets. Empty buckets in between are
    /// included.
    fn of(waits: &Histogram<u64>) -> Vec<Self> {
        if waits.is_empty() {
            return Vec::new();
        }
        let (shortest, longest) = (waits.min() / 1_000, waits.max() / 1_000);
        let span = |width: u64| shortest / width..longest / width + 1;
        let fits = |width: &u64| {
            let Range { start, end } = span(*width);
            end - start <= BUCKETS_MAX
        };
        let [.., widest] = WIDTHS_MS;
        let width = WIDTHS_MS.into_iter().find(fits).unwrap_or(widest);
        let bucket = |index: u64| Self {
            from_ms: index * width,
            below_ms: (index + 1) * width,
            count: waits
                .iter_recorded()
                .filter(|step| step.value_iterated_to() / 1_000 / width == index)
                .map(|step| step.count_since_last_iteration())
                .sum(),
        };
        span(width).map(bucket).collect()
    }

    /// Returns a bar scaled relative to `highest`. Rounds up so that a non-empty bucket is always
    /// visible.
    fn bar(&self, highest: u64) -> String {
        let length = (self.count * BAR_MAX).div_ceil(highest.max(1));
        "#".repeat(usize::try_from(length).unwrap_or_default())
    }
}

/// Returns the command-line spelling of a value.
pub(super) fn value_name(value: impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map(|it| it.get_name().to_owned()).unwrap_or_default()
}

fn label_of(figure: &str) -> &str {
    let found = FIGURES.iter().find(|(name, _)| *name == figure);
    found.map_or(figure, |(_, words)| words)
}

/// Formats a parameter for the headline. Returns `None` for a parameter that is not worth showing.
fn describe_param(name: &str, value: &Value) -> Option<String> {
    let number = value.as_f64().unwrap_or_default();
    let mib = value.as_u64().unwrap_or_default() >> 20;
    let text = value.as_str().unwrap_or_default();
    Some(match name {
        "mode" | "delivery" => text.to_owned(),
        "client" | "log" | "reader" | "table" => format!("{text} {name}"),
        "rows" => format!("{number} changes"),
        "transaction_rows" => format!("{number} rows per transaction"),
        "wal_bytes" => format!("{mib} MiB of WAL"),
        "log_bytes" => format!("{mib} MiB of change log"),
        "written_rate" => format!("{number:.0} transactions/s"),
        "seconds" => format!("{number} s"),
        "nodes" | "processors" | "runs" | "sessions" | "workers" | "writers" | "tables"
        | "sources" => {
            format!("{number} {name}")
        }
        "round_trip_ms" => format!("{number} ms round trip"),
        "instances" => format!("{number} servers"),
        "limit_mib" => format!("at most {number} MiB/s"),
        "partitions" => format!("{number} partition(s)"),
        "peer_heap_mib" => format!("a heap of at most {number} MiB for the peer"),
        "from" => format!("from the {text}"),
        "with_raft_leader" if value.as_bool()? => "including the Raft leader".to_owned(),
        "socket" => format!("socket {text}"),
        "server_version" => format!("PostgreSQL {text}"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_report_contains_only_results_and_parameters() {
        let mut figures = Figures::with_baseline("peer");
        (figures.ours, figures.theirs) = (vec![2.0, 9.0, 8.0], vec![1.0, 3.0, 2.0]);
        figures.record("p50_ms", 1.0);
        let report = Report::new("test")
            .param("rows", 5)
            .param("workers", None::<u32>)
            .runs(3)
            .figures(&figures);
        let names: Vec<&String> = report.fields.keys().collect();
        let wanted = [
            "benchmark",
            "rows",
            "runs",
            "processors",
            "rate",
            "peer",
            "peer_rate",
            "ratio",
            "p50_ms",
        ];
        assert_eq!(names, wanted);
        let field = |name: &str| report.fields.get(name).cloned();
        assert_eq!(field("ratio"), Some(3.0.into()), "the median of the ratios");
        assert_eq!(field("peer_rate"), Some(2.0.into()));
        let headline = report.headline.join(", ");
        assert!(headline.starts_with("test, 5 changes, 3 runs, "));
        let cells: Vec<String> = report.lines.iter().map(|line| line.join("|")).collect();
        let lines = [
            "ours, per second|8|2..9",
            "peer|2|1..3",
            "ratio|3.00|2.00..4.00",
            "latency p50 ms|1.00|",
        ];
        assert_eq!(cells, lines);
    }

    fn of(waits_ms: &[u64]) -> Vec<(u64, u64, u64)> {
        let mut waits = Histogram::<u64>::new_with_max(60_000_000, 3).unwrap();
        for wait in waits_ms {
            waits.record(wait * 1_000).unwrap();
        }
        let buckets = Bucket::of(&waits).into_iter();
        buckets
            .map(|bucket| (bucket.from_ms, bucket.below_ms, bucket.count))
            .collect()
    }

    #[test]
    fn each_wait_is_in_one_bucket_and_empty_inner_buckets_are_kept() {
        assert_eq!(of(&[]), []);
        assert_eq!(
            of(&[30, 31, 33]),
            [(30, 31, 1), (31, 32, 1), (32, 33, 0), (33, 34, 1)]
        );
        let wide = of(&[60, 70, 99, 300]);
        assert_eq!(wide.len(), 11);
        assert_eq!(wide.first(), Some(&(50, 75, 2)));
        assert_eq!(wide.last(), Some(&(300, 325, 1)));
        assert_eq!(wide.iter().map(|bucket| bucket.2).sum::<u64>(), 4);
    }

    #[test]
    fn a_nonempty_bucket_always_has_a_visible_bar() {
        let bucket = |count| Bucket {
            from_ms: 0,
            below_ms: 1,
            count,
        };
        assert_eq!(bucket(1).bar(1_000), "#");
        assert_eq!(bucket(0).bar(1_000), "");
        assert_eq!(bucket(1_000).bar(1_000).len(), 30);
    }
}

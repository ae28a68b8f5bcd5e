//! What a measurement found, as a table for people and as one JSON object.
//!
//! A program finds one number a figure: spreads of rates stand in the table only. What does not apply is
//! left out.

use std::io;

use pgcapture_commands::{
    Format, Global,
    show::output::{self, View},
};
use serde::Serialize;
use serde_json::{Map, Value};

use super::{
    histogram::Bucket,
    measure::{Spread, processors},
};

/// Figures: the name for programs and the words for people.
const FIGURES: &[(&str, &str)] = &[
    ("rate", "ours, per second"),
    ("ratio", "ratio"),
    ("ratio_interval", "now / before, 95 % interval"),
    ("bare_producer_rate", "pulsar-perf, per second"),
    ("bare_disk_rate", "the bare disk, per second"),
    ("cpu_seconds_per_million", "CPU s per 1 M, ours"),
    ("broker_cpu_seconds_per_million", "  broker and bookie"),
    ("consumer_cpu_seconds_per_million", "  consumer"),
    ("server_cpu_seconds_per_million", "  server"),
    ("peer_cpu_seconds_per_million", "CPU s per 1 M, peer"),
    ("peer_server_cpu_seconds_per_million", "  its server"),
    ("processors_busy", "processors busy, ours"),
    ("peer_processors_busy", "processors busy, peer"),
    ("p50_ms", "latency p50 ms"),
    ("p99_ms", "latency p99 ms"),
    ("max_ms", "latency max ms"),
    ("p50_alone_ms", "latency p50 ms alone"),
    ("p99_alone_ms", "latency p99 ms alone"),
    ("p50_ratio", "p50 ratio"),
    ("p99_ratio", "p99 ratio"),
    ("p99_noise", "p99 ratio of nothing"),
    ("redelivered", "redelivered"),
    ("rss_before_mib", "RSS MiB before"),
    ("rss_peak_mib", "RSS MiB at most"),
    ("rss_mib", "RSS MiB"),
];

/// The result of a measurement, filled in order: what was run, [`Self::runs`], the figures.
#[derive(Clone, Debug)]
pub(super) struct Report {
    fields: Map<String, Value>,
    headline: Vec<String>,
    lines: Vec<Line>,
    beside: Beside,
}

/// What the third column has.
#[derive(Clone, Copy, Debug)]
enum Beside {
    Spreads,
    Aims,
    Notes,
}

/// One line of the table.
#[derive(Clone, Debug, Serialize)]
struct Line {
    what: String,
    median: String,
    spread: String,
}

impl View for Line {
    const COLUMNS: &'static [output::Column] =
        &[("FIGURE", false), ("MEDIAN", false), ("MIN..MAX", false)];

    fn cells(&self) -> Vec<String> {
        vec![self.what.clone(), self.median.clone(), self.spread.clone()]
    }
}

/// A line with an aim.
#[derive(Clone, Debug, Serialize)]
struct Aimed(Line);

impl View for Aimed {
    const COLUMNS: &'static [output::Column] =
        &[("FIGURE", false), ("VALUE", false), ("AIM", false)];

    fn cells(&self) -> Vec<String> {
        self.0.cells()
    }
}

/// A line with a note.
#[derive(Clone, Debug, Serialize)]
struct Noted(Line);

impl View for Noted {
    const COLUMNS: &'static [output::Column] =
        &[("FIGURE", false), ("VALUE", false), ("NOTE", false)];

    fn cells(&self) -> Vec<String> {
        self.0.cells()
    }
}

impl Report {
    /// Begins the report of a measurement.
    pub(super) fn new(benchmark: &str) -> Self {
        Self {
            fields: Map::from_iter([("benchmark".to_owned(), benchmark.into())]),
            headline: vec![benchmark.to_owned()],
            lines: Vec::new(),
            beside: Beside::Spreads,
        }
    }

    /// Begins one whose figures are shown beside aims.
    pub(super) fn with_aims(benchmark: &str) -> Self {
        Self {
            beside: Beside::Aims,
            ..Self::new(benchmark)
        }
    }

    /// Has the figures shown beside notes.
    pub(super) const fn with_notes(mut self) -> Self {
        self.beside = Beside::Notes;
        self
    }

    /// Tells something of what was run.
    pub(super) fn what(mut self, name: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        if !value.is_null() {
            self.headline.extend(words(name, &value));
            self.part(name, value);
        }
        self
    }

    /// Tells how often it was run, and on what.
    pub(super) fn runs(self, runs: u32) -> Self {
        self.what("runs", runs).what("processors", processors())
    }

    /// Adds one number; those of rounds by their median.
    pub(super) fn figure(mut self, name: &str, value: impl Into<Value>) -> Self {
        let value = value.into();
        if let Some(number) = value.as_f64() {
            self.line(words_of(name), format!("{number:.2}"), "");
            self.part(name, value);
        }
        self
    }

    /// Adds a figure whose spread matters to programs as well.
    pub(super) fn spread(mut self, name: &str, spread: Option<Spread>) -> Self {
        if let Some(spread) = spread {
            self.spread_line(words_of(name), spread, 2);
            let Spread { median, min, max } = spread;
            let spread = serde_json::json!({ "median": median, "min": min, "max": max });
            self.part(name, spread);
        }
        self
    }

    /// Adds the rates of the rounds, a second.
    pub(super) fn rates(mut self, ours: &[f64]) -> Self {
        if let Some(spread) = Spread::of(ours.iter().copied()) {
            self.spread_line(words_of("rate"), spread, 0);
            self.part("rate", spread.median);
        }
        self
    }

    /// The same beside those of a peer in the same rounds, and their ratio; none when there was no peer.
    pub(super) fn rates_beside(self, ours: &[f64], peer: &'static str, theirs: &[f64]) -> Self {
        let mut report = self.rates(ours);
        let ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs);
        let spreads = Spread::of(theirs.iter().copied()).zip(Spread::of(ratios));
        if let Some((rate, ratio)) = spreads {
            report.spread_line(peer, rate, 0);
            report.spread_line(words_of("ratio"), ratio, 2);
            report.part("peer", peer);
            report.part("peer_rate", rate.median);
            report.part("ratio", ratio.median);
        }
        report
    }

    /// The same as one comparison of several, under a name of its own.
    pub(super) fn comparison(
        mut self,
        name: &str,
        ours: &[f64],
        peer: &'static str,
        theirs: &[f64],
    ) -> Self {
        let mut one = Self::new(name).rates_beside(ours, peer, theirs);
        one.fields.remove("benchmark");
        self.part(name, one.fields);
        for line in one.lines {
            self.line(&format!("{name}: {}", line.what), line.median, line.spread);
        }
        self
    }

    /// Adds the waits themselves, where they are few.
    pub(super) fn histogram(mut self, buckets: &[Bucket]) -> Self {
        let highest = buckets.iter().map(|bucket| bucket.count).max();
        for bucket in buckets {
            let bar = bucket.bar(highest.unwrap_or_default());
            self.line(&bucket.bounds(), bucket.count.to_string(), bar);
        }
        let buckets: Vec<Value> = buckets.iter().map(Bucket::as_json).collect();
        self.part("histogram", buckets);
        self
    }

    fn spread_line(&mut self, what: &str, spread: Spread, digits: usize) {
        let Spread { median, min, max } = spread;
        let spread = format!("{min:.digits$}..{max:.digits$}");
        self.line(what, format!("{median:.digits$}"), spread);
    }

    /// Adds what programs find in another shape than people.
    pub(super) fn part(&mut self, name: &str, value: impl Into<Value>) {
        self.fields.insert(name.to_owned(), value.into());
    }

    /// Adds a line for people alone.
    pub(super) fn line(&mut self, what: &str, median: String, spread: impl Into<String>) {
        let (what, spread) = (what.to_owned(), spread.into());
        self.lines.push(Line {
            what,
            median,
            spread,
        });
    }

    /// Prints it.
    pub(super) fn print(mut self, global: &Global) -> io::Result<()> {
        if matches!(global.output, Format::Table | Format::Wide) {
            output::talk(&format!("{}\n", self.headline.join(", ")));
            let lines = self.lines.into_iter();
            return match self.beside {
                Beside::Spreads => output::list(global, lines.as_slice()),
                Beside::Aims => output::list(global, &Vec::from_iter(lines.map(Aimed))),
                Beside::Notes => output::list(global, &Vec::from_iter(lines.map(Noted))),
            };
        }
        // The figures of a debug build mean nothing.
        self.part("debug_build", cfg!(debug_assertions));
        output::value(global, &self.fields)
    }
}

fn words_of(figure: &str) -> &str {
    let found = FIGURES.iter().find(|(name, _)| *name == figure);
    found.map_or(figure, |(_, words)| words)
}

/// How the headline tells what was run; nothing when that is a matter of course.
fn words(name: &str, value: &Value) -> Option<String> {
    let number = value.as_f64().unwrap_or_default();
    let mib = value.as_u64().unwrap_or_default() >> 20;
    let text = value.as_str().unwrap_or_default();
    Some(match name {
        "mode" | "delivery" => text.to_owned(),
        "client" | "log" | "reader" | "table" => format!("{text} {name}"),
        "rows" => format!("{number} changes"),
        "transaction_rows" => format!("{number} rows a transaction"),
        "wal_bytes" => format!("{mib} MiB of WAL"),
        "log_bytes" => format!("{mib} MiB of log"),
        "written_rate" => format!("{number:.0} transactions/s"),
        "seconds" => format!("{number} s"),
        "nodes" | "processors" | "runs" | "sessions" | "workers" | "writers" | "tables" => {
            format!("{number} {name}")
        }
        "instances" => format!("{number} servers"),
        "limit_mib" => format!("at most {number} MiB/s"),
        "from" => format!("from the {text}"),
        "with_raft_leader" if value.as_bool()? => "the Raft leader as well".to_owned(),
        "socket" => format!("socket {text}"),
        "server_version" => format!("PostgreSQL {text}"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_finds_the_figures_and_what_was_run_and_nothing_else() {
        let report = Report::new("test")
            .what("rows", 5)
            .what("workers", None::<u32>)
            .runs(3)
            .rates_beside(&[2.0, 9.0, 8.0], "peer", &[1.0, 3.0, 2.0])
            .figure("p50_ms", 1.0)
            .figure("p99_ms", None::<f64>);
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
        let cells: Vec<String> = report
            .lines
            .iter()
            .map(|line| line.cells().join("|"))
            .collect();
        let lines = [
            "ours, per second|8|2..9",
            "peer|2|1..3",
            "ratio|3.00|2.00..4.00",
            "latency p50 ms|1.00|",
        ];
        assert_eq!(cells, lines);
    }
}

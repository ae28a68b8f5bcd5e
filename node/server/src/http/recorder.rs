//! The process-wide metrics recorder.
//!
//! The Prometheus exporter cannot remove a series. The gauges of a removed source would keep an alert
//! firing, and every name ever used would stay in memory. All series are therefore kept in a registry of
//! our own. Counters and gauges are copied into a temporary exporter for each scrape. An exporter cannot
//! be given a histogram's buckets, so each histogram has an exporter of its own.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, atomic::Ordering},
};

use metrics::{
    Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Level, Metadata, Recorder, SharedString,
    Unit, atomics::AtomicU64,
};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use metrics_util::registry::{Registry, Storage};
use pgcapture_config::version;
use pgcapture_engine::metrics::{GROUPS, Kind, Metric};

/// Histogram buckets for durations, in seconds. They range from commit-to-delivery latency on
/// loopback to a one-minute outage.
const DURATION_BUCKETS: [f64; 16] = [
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
    15.0, 60.0,
];

const METADATA: Metadata<'static> = Metadata::new(module_path!(), Level::INFO, None);

static INSTALLED: OnceLock<Option<Arc<NodeRecorder>>> = OnceLock::new();

#[derive(Debug)]
pub(super) struct NodeRecorder {
    values: Registry<Key, SeriesStorage>,
}

#[derive(Debug)]
struct SeriesStorage;

impl Storage<Key> for SeriesStorage {
    type Counter = Arc<AtomicU64>;
    type Gauge = Arc<AtomicU64>;
    type Histogram = Arc<HistogramSeries>;

    fn counter(&self, _: &Key) -> Self::Counter {
        Arc::default()
    }

    fn gauge(&self, _: &Key) -> Self::Gauge {
        Arc::default()
    }

    fn histogram(&self, key: &Key) -> Self::Histogram {
        let durations = Matcher::Suffix("_seconds".to_owned());
        let builder = PrometheusBuilder::new().set_buckets_for_metric(durations, &DURATION_BUCKETS);
        let exporter = builder.expect("there are buckets").build_recorder();
        if let Some(known) = catalog().find(|known| known.name == key.name()) {
            exporter.describe_histogram(known.name.into(), None, known.help.into());
        }
        Arc::new(HistogramSeries {
            samples: exporter.register_histogram(key, &METADATA),
            exporter: exporter.handle(),
        })
    }
}

#[derive(Debug)]
struct HistogramSeries {
    samples: Histogram,
    exporter: PrometheusHandle,
}

impl HistogramFn for HistogramSeries {
    fn record(&self, value: f64) {
        self.samples.record(value);
    }
}

/// Installs the process-wide metrics recorder. Later calls do nothing.
pub fn install_metrics() {
    INSTALLED.get_or_init(|| {
        let recorder = Arc::new(NodeRecorder::new());
        // An embedding program may have installed its own recorder. It then has to expose the
        // metrics itself.
        metrics::set_global_recorder(Arc::clone(&recorder)).ok()?;
        let labels = [("version", version::NUMBER), ("commit", version::commit())];
        metrics::gauge!("pgcapture_build_info", &labels).set(1.0);
        Some(recorder)
    });
}

pub(super) fn installed() -> Option<&'static NodeRecorder> {
    INSTALLED.get()?.as_deref()
}

/// Aggregates the samples of the histograms.
pub(super) fn run_upkeep() {
    if let Some(recorder) = installed() {
        let values = &recorder.values;
        values.visit_histograms(|_, series| series.exporter.run_upkeep());
    }
}

/// Removes the series that `is_wanted` rejects, unless a component still holds them.
pub(super) fn retain(is_wanted: impl Fn(&Key) -> bool) {
    if let Some(recorder) = installed() {
        recorder.retain(is_wanted);
    }
}

/// Renders all metrics in Prometheus's text format. The series that `report` records exist only for
/// this call.
pub(super) fn render(report: impl FnOnce()) -> String {
    installed().map_or_else(String::new, |recorder| recorder.render(report))
}

impl NodeRecorder {
    fn new() -> Self {
        Self {
            values: Registry::new(SeriesStorage),
        }
    }

    fn retain(&self, is_wanted: impl Fn(&Key) -> bool) {
        let is_kept = |key: &Key, value: &Arc<_>| Arc::strong_count(value) > 1 || is_wanted(key);
        self.values.retain_counters(is_kept);
        self.values.retain_gauges(is_kept);
        self.values
            .retain_histograms(|key, series| Arc::strong_count(series) > 1 || is_wanted(key));
    }

    fn render(&self, report: impl FnOnce()) -> String {
        let exporter = PrometheusBuilder::new().build_recorder();
        self.values.visit_counters(|key, value| {
            let counter = exporter.register_counter(key, &METADATA);
            counter.absolute(value.load(Ordering::Acquire));
        });
        self.values.visit_gauges(|key, value| {
            let gauge = exporter.register_gauge(key, &METADATA);
            gauge.set(f64::from_bits(value.load(Ordering::Acquire)));
        });
        metrics::with_local_recorder(&exporter, || {
            describe();
            report();
        });
        // The exporter's counters hold only integers, so CPU time is recorded in a gauge.
        let text = exporter.handle().render().replace(
            "# TYPE process_cpu_seconds_total gauge",
            "# TYPE process_cpu_seconds_total counter",
        );
        text + &self.render_histograms()
    }

    /// The series of one metric must be adjacent, and share one description.
    fn render_histograms(&self) -> String {
        let mut by_name = BTreeMap::<String, String>::new();
        self.values.visit_histograms(|key, series| {
            let text = by_name.entry(key.name().to_owned()).or_default();
            let is_first = text.is_empty();
            let rendered = series.exporter.render();
            let lines = rendered.split_inclusive('\n');
            text.extend(lines.filter(|line| *line != "\n" && (is_first || !line.starts_with('#'))));
        });
        by_name.into_values().map(|text| text + "\n").collect()
    }
}

impl Recorder for NodeRecorder {
    // Ignore descriptions here, because `describe` takes them from the metrics catalog.
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.values.get_or_create_counter(key, |value| {
            Counter::from_arc(Arc::<AtomicU64>::clone(value))
        })
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.values
            .get_or_create_gauge(key, |value| Gauge::from_arc(Arc::<AtomicU64>::clone(value)))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        self.values.get_or_create_histogram(key, |series| {
            Histogram::from_arc(Arc::<HistogramSeries>::clone(series))
        })
    }
}

fn catalog() -> impl Iterator<Item = &'static Metric> {
    GROUPS.iter().flat_map(|part| part.metrics)
}

/// Registers the description of each metric.
fn describe() {
    for known in catalog() {
        match known.kind {
            Kind::Counter => metrics::describe_counter!(known.name, known.help),
            Kind::Gauge => metrics::describe_gauge!(known.name, known.help),
            Kind::Histogram => metrics::describe_histogram!(known.name, known.help),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_that_is_rendered_once_is_described_and_then_forgotten() {
        let recorder = NodeRecorder::new();
        let text = recorder.render(|| metrics::counter!("pgcapture_sink_rows_total").absolute(7));
        assert!(text.contains("# HELP pgcapture_sink_rows_total"), "{text}");
        assert!(text.contains("pgcapture_sink_rows_total 7"), "{text}");
        assert_eq!(recorder.render(|| ()), "");
    }

    #[test]
    fn an_unwanted_series_is_removed_once_its_last_handle_is_dropped() {
        let recorder = NodeRecorder::new();
        let held = metrics::with_local_recorder(&recorder, || {
            metrics::gauge!("pgcapture_gap_open").set(1);
            metrics::counter!("pgcapture_gaps_total")
        });
        recorder.retain(|_| false);
        held.increment(2);
        let text = recorder.render(|| ());
        assert!(text.contains("pgcapture_gaps_total 2"), "{text}");
        assert!(!text.contains("pgcapture_gap_open"), "{text}");
        drop(held);
        recorder.retain(|_| false);
        assert_eq!(recorder.render(|| ()), "");
    }
}

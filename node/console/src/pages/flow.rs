//! The diagram from each source through its change log to its destinations.

use std::{cmp::Reverse, collections::BTreeMap};

use askama::Template;
use pgcapture_api::{
    lag::{self, Cause, LagView, Severity},
    overview::{OverviewView, Subject, source_problems},
    phrase,
    source::name_of,
};
use pgcapture_proto::admin::v1::Source;

use super::{common::Request, sources::reader_name};
use crate::{
    html::inline::{NONE, level, rate_text},
    paths,
    sampler::Memory,
};

/// Maximum number of sources in the diagram. It shows those that need attention most, and links to the rest.
const SOURCES_MAX: usize = 6;
const DESTINATIONS_MAX: usize = 6;

#[derive(Template)]
#[template(path = "flow.html")]
pub(super) struct Flow {
    lanes: Vec<Lane>,
    hidden_count: usize,
}

struct Lane {
    source: Vertex,
    edge: Edge,
    log: Vertex,
    destinations: Vec<(Edge, Vertex)>,
    /// The link to the destinations that are not shown, and their number.
    more: Option<(String, usize)>,
}

struct Vertex {
    href: String,
    kind: &'static str,
    name: String,
    note: String,
    level: &'static str,
}

struct Edge {
    rate: String,
    delay: String,
    level: &'static str,
    is_flowing: bool,
}

impl Edge {
    fn new(rate: Option<f64>, delay_seconds: Option<f64>, severity: Severity) -> Self {
        Self {
            rate: rate_text(rate),
            delay: delay_seconds.map_or_else(|| NONE.to_owned(), phrase::seconds),
            level: level(severity),
            is_flowing: rate.is_some_and(|it| it > 0.0),
        }
    }
}

impl Flow {
    pub(super) fn new(request: &Request) -> Self {
        let report = &request.report;
        let mut lags = BTreeMap::<&str, Vec<&LagView>>::new();
        for lag in &report.lags {
            lags.entry(&lag.source).or_default().push(lag);
        }
        let sources = report.snapshot.sources.sources.iter().map(|source| {
            let worst = source_problems(source, report.at)
                .first()
                .map(|it| (it.severity, it.cause));
            (
                source,
                worst,
                lags.remove(name_of(source)).unwrap_or_default(),
            )
        });
        let mut sources: Vec<_> = sources.collect();
        sources.sort_by_key(|(_, own, lags)| {
            Reverse(
                own.map(|it| it.0)
                    .max(lags.first().map(|it| it.severity))
                    .unwrap_or(Severity::Ok),
            )
        });
        let memory = request.visit.shared.sampler.memory();
        let lanes = sources.iter().take(SOURCES_MAX);
        Self {
            lanes: lanes
                .map(|(source, worst, lags)| lane(source, *worst, lags, &report.overview, &memory))
                .collect(),
            hidden_count: sources.len().saturating_sub(SOURCES_MAX),
        }
    }
}

fn lane(
    source: &Source,
    worst: Option<(Severity, Cause)>,
    lags: &[&LagView],
    overview: &OverviewView,
    memory: &Memory,
) -> Lane {
    let name = name_of(source);
    let (severity, cause) = worst.unwrap_or((Severity::Ok, Cause::None));
    let is_in_log = matches!(
        cause,
        Cause::DiskFull | Cause::LogBlocked | Cause::LogSlow | Cause::NodeDown
    );
    let own = |is_here: bool, usual: String| match is_here && worst.is_some() {
        true if cause == Cause::Other => (level(severity), "has a warning".to_owned()),
        true => (level(severity), cause.label().to_owned()),
        false => (level(Severity::Ok), usual),
    };
    let status = source.status.as_ref();
    let tables = status
        .and_then(|it| it.tables.as_ref())
        .map(|it| phrase::count(it.captured_count as usize, "table"));
    let is_pulsar = source
        .definition
        .as_ref()
        .is_some_and(|it| it.log.starts_with("pulsar"));
    let (source_level, source_note) = own(!is_in_log, tables.unwrap_or_default());
    let reader = reader_name(status.map_or("", |it| &it.reader));
    let (log_level, log_note) = own(is_in_log, reader.to_owned());
    let is_slowed = !matches!(
        cause,
        Cause::LongTransaction | Cause::RetainedWal | Cause::Other
    );
    let delay = lag::source_delay(source).map(|it| it.as_secs_f64());
    let hidden = lags
        .len()
        .checked_sub(DESTINATIONS_MAX)
        .filter(|it| *it > 0);
    Lane {
        source: Vertex {
            href: paths::item("/sources", name),
            kind: "PostgreSQL",
            name: name.to_owned(),
            note: source_note,
            level: source_level,
        },
        edge: Edge::new(
            memory.sources.rate(name),
            delay,
            if is_slowed { severity } else { Severity::Ok },
        ),
        log: Vertex {
            href: paths::item("/sources", name),
            kind: "Change log",
            name: if is_pulsar {
                "in Pulsar".to_owned()
            } else {
                format!("on {}", source.owner)
            },
            note: log_note,
            level: log_level,
        },
        destinations: lags
            .iter()
            .take(DESTINATIONS_MAX)
            .map(|it| destination(it, overview, memory))
            .collect(),
        more: hidden.map(|count| (paths::with_query("/lag", &[("q", name)]), count)),
    }
}

fn destination(lag: &LagView, overview: &OverviewView, memory: &Memory) -> (Edge, Vertex) {
    let severity = if lag.cause == Cause::LongTransaction {
        Severity::Ok
    } else {
        lag.severity
    };
    // A destination that is on time can still have stale tables or dead letters.
    let subject = Subject::of(lag);
    let other = overview
        .problems()
        .find(|it| it.subject == subject && it.severity > Severity::Note);
    let (own_severity, note) = match (severity, other) {
        (Severity::Ok, Some(problem)) => (problem.severity, "on time, but has a problem"),
        (Severity::Ok, None) => (severity, Cause::None.label()),
        (Severity::Note | Severity::Warning | Severity::Error, _) => (severity, lag.cause.label()),
    };
    let vertex = Vertex {
        href: paths::destination(lag.kind, &lag.name),
        kind: lag.kind.as_str(),
        name: lag.name.clone(),
        note: note.to_owned(),
        level: level(own_severity),
    };
    (
        Edge::new(
            memory.destinations.rate(&lag.id),
            lag.delay_seconds,
            severity,
        ),
        vertex,
    )
}

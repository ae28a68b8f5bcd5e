//! Explains the delay of each consumer, sink and logical replica: its size, its stages and its cause.
//!
//! The *delay* is the age of the oldest committed change that the *destination* has not
//! acknowledged. `stages` splits it, and `source` and `destination` name the cause.

mod cause;
mod destination;
pub(crate) mod source;
mod stages;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use pgcapture_config::units::human_bytes;
use pgcapture_engine::{codes, excerpt::excerpt, log::backend::LogBackend};
use pgcapture_proto::admin::v1::{ClusterStatus, Consumer, Source};
use schemars::JsonSchema;
use serde::Serialize;

pub(crate) use self::cause::Reason;
use self::destination::Destination;
pub use self::{
    cause::{Cause, LATE_AFTER, Severity},
    destination::Kind,
    source::{FORECAST_MAX, delay as source_delay},
    stages::Stages,
};
use crate::{
    consumer::serves,
    diagnostic::DiagnosticView,
    phrase,
    snapshot::Snapshot,
    source::{name_of, stream_of},
};

/// Less retained WAL than this is not worth mentioning.
const RETAINED_BYTES_MIN: u64 = 1 << 20;

/// Maximum number of names that an error lists.
const LISTED_MAX: usize = 10;

/// The delay of a consumer, sink or logical replica, and its cause.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct LagView {
    /// A consumer's uri, `sink:NAME` or `replica:NAME`.
    pub id: String,
    pub kind: Kind,
    pub name: String,
    pub source: String,
    pub severity: Severity,
    pub cause: Cause,
    /// The age of the oldest committed change that is not acknowledged. `None` if unknown.
    pub delay_seconds: Option<f64>,
    pub stages: Stages,
    /// Bytes of WAL between the committed position and the end of the change log.
    pub lag_bytes: Option<u64>,
    /// The WAL that PostgreSQL retains until this destination acknowledges.
    pub wal_retained_bytes: u64,
    /// The delay and its cause in one sentence.
    pub summary: String,
    /// The error code of the cause, or empty.
    pub code: String,
    /// The suggested next step, or empty.
    pub next: String,
    /// The two parts of `summary`, around its first colon.
    #[serde(skip)]
    pub title: String,
    #[serde(skip)]
    pub detail: String,
    /// A counter of the changes that it has processed. It can restart at zero.
    #[serde(skip)]
    pub change_count: u64,
}

/// Explains every destination, the most severe and most delayed first.
pub fn explain(snapshot: &Snapshot, now: Timestamp) -> Vec<LagView> {
    let sources = snapshot.sources.sources.iter();
    let by_name: BTreeMap<_, _> = sources.clone().map(|it| (name_of(it), it)).collect();
    let by_stream: BTreeMap<_, _> = sources.map(|it| (stream_of(it), it)).collect();
    let (mut destinations, mut internal) = (Vec::new(), BTreeMap::new());
    for consumer in snapshot.consumers.iter().flat_map(|it| &it.consumers) {
        if let Some(owner) = serves(consumer) {
            internal.insert(owner, consumer);
        } else if let Some(source) = by_stream.get(consumer.stream.as_str()) {
            destinations.push((Destination::Consumer(consumer), *source));
        }
    }
    for sink in snapshot.sinks.iter().flatten() {
        let subscription = internal.get(&format!("sink {}", sink.name)).copied();
        let source = by_name.get(sink.source.as_str());
        destinations.extend(source.map(|it| (Destination::Sink(sink, subscription), *it)));
    }
    let replicas = snapshot.replicas.iter().flatten();
    for replica in replicas.filter(|it| it.follower.is_some()) {
        let subscription = internal.get(&format!("replica {}", replica.name)).copied();
        let source = by_name.get(replica.source.as_str());
        destinations.extend(source.map(|it| (Destination::Replica(replica, subscription), *it)));
    }
    let views = destinations.into_iter();
    let mut views: Vec<_> = views
        .map(|(it, source)| view(it, source, &snapshot.cluster, now))
        .collect();
    // Destinations that are on time stay in the order of their names, so that a list does not jump.
    let lateness = |it: &LagView| match it.severity > Severity::Note {
        true => it.delay_seconds.unwrap_or_default(),
        false => 0.0,
    };
    views.sort_by(|a, b| {
        let by_delay = || lateness(b).total_cmp(&lateness(a));
        b.severity
            .cmp(&a.severity)
            .then_with(by_delay)
            .then_with(|| a.id.cmp(&b.id))
    });
    views
}

fn view(
    destination: Destination<'_>,
    source: &Source,
    cluster: &ClusterStatus,
    now: Timestamp,
) -> LagView {
    let stages = Stages::split(source, destination.pending(), destination.unacked_for());
    // Changes may be waiting in the WAL of a source that is not being read.
    let is_read = stages.commit_to_reader.is_some() || source::stopped(source).is_none();
    let delay = stages.total().filter(|it| is_read || !it.is_zero());
    let is_late = delay.is_some_and(|it| it >= destination.late_after());
    let waiting = || destination.waiting_for_node(cluster);
    // A sink or replica that cannot read its changes retries, although its target is fine.
    let is_unreadable = |it: &Reason| {
        [
            codes::log::OWNER_UNREACHABLE.code,
            codes::sink::NO_STREAM.code,
        ]
        .contains(&it.code.as_str())
    };
    let stopped = destination.stopped();
    let reason = stopped
        .map(|own| waiting().filter(|_| is_unreadable(&own)).unwrap_or(own))
        .or_else(|| source::stopped(source))
        .or_else(|| source::slow(source).filter(|_| is_late && stages.is_mostly_upstream()))
        .or_else(|| waiting().filter(|_| is_late || delay.is_none()))
        .or_else(|| is_late.then(|| destination.slow(&stages, now)))
        .or_else(|| delay.is_none().then(|| Reason::unknown(name_of(source))))
        .or_else(|| source::long_transaction(source, now).map(Reason::into_note))
        .unwrap_or_else(|| destination.on_time());
    let subject = format!(
        "{} {}",
        destination.kind().as_str(),
        excerpt(destination.name())
    );
    let title = match delay {
        Some(delay) if is_late => format!("{subject} is {} late", phrase::duration(delay)),
        _ if reason.cause == Cause::Unknown => format!("the delay of {subject} is unknown"),
        _ if reason.cause == Cause::InitialCopy => format!("{subject} is not ready"),
        _ if reason.severity > Severity::Note => format!("{subject} is not advancing"),
        _ => format!("{subject} is up to date"),
    };
    let subscription = destination.subscription();
    let retained = subscription
        .filter(|_| cluster.members.len() > 1)
        .map_or(0, |it| retained_for(it, source));
    let mut detail = reason.text;
    if is_late && reason.cause.is_downstream() && retained >= RETAINED_BYTES_MIN {
        let bytes = human_bytes(retained);
        detail.push_str(&format!(", and the primary retains {bytes} of WAL for it"));
        detail.push_str(&source::limit_forecast(source));
    }
    let title = phrase::capitalized(&title);
    LagView {
        id: destination.id(),
        kind: destination.kind(),
        name: destination.name().to_owned(),
        source: name_of(source).to_owned(),
        severity: reason.severity,
        cause: reason.cause,
        delay_seconds: delay.as_ref().map(Duration::as_secs_f64),
        stages,
        lag_bytes: subscription.and_then(|it| it.lag_bytes),
        wal_retained_bytes: retained,
        summary: sentence(&title, &detail),
        code: reason.code,
        next: reason.next,
        title,
        detail,
        change_count: destination.change_count(),
    }
}

pub(crate) fn sentence(title: &str, detail: &str) -> String {
    match detail.trim_end_matches('.') {
        "" => format!("{title}."),
        detail => format!("{title}: {detail}."),
    }
}

/// In a cluster, a slot does not pass a subscription's committed position, unless a broker stores the
/// change log.
fn retained_for(subscription: &Consumer, source: &Source) -> u64 {
    let log = source.definition.as_ref().map_or("", |it| &it.log);
    let is_embedded = log.is_empty() || log == LogBackend::Embedded.to_string();
    match (&source.status, subscription.floor, subscription.lag_bytes) {
        (Some(status), Some(position), Some(1..)) if is_embedded => {
            let bytes = status.server_end_lsn.saturating_sub(position.lsn);
            bytes.min(status.wal_retained_bytes)
        }
        _ => 0,
    }
}

/// Finds a destination by its id, or by a name that only one destination has.
///
/// # Errors
///
/// Fails if no destination or several destinations have that name.
pub fn find<'a>(all: &'a [LagView], name: &str) -> Result<&'a LagView, DiagnosticView> {
    if let Some(view) = all.iter().find(|it| it.id == name) {
        return Ok(view);
    }
    let is_named = |it: &&LagView| {
        it.name == name || it.name.split_once('/').is_some_and(|(_, own)| own == name)
    };
    let named: Vec<_> = all.iter().filter(is_named).collect();
    let list = |views: &[&LagView]| {
        let ids = views.iter().take(LISTED_MAX).map(|it| excerpt(&it.id));
        let more = if views.len() > LISTED_MAX {
            ", …"
        } else {
            ""
        };
        ids.collect::<Vec<_>>().join(", ") + more
    };
    let name = excerpt(name);
    let (code, text, next) = match named.as_slice() {
        [view] => return Ok(view),
        [] => (
            &codes::node::NOT_FOUND,
            format!("no consumer, sink or logical replica is named \"{name}\""),
            "list them with `pgcapture lag`",
        ),
        several => (
            &codes::node::BAD_REQUEST,
            format!("\"{name}\" is ambiguous: {}", list(several)),
            "pass one of these names",
        ),
    };
    Err(DiagnosticView {
        code: code.code.to_owned(),
        text,
        next: next.to_owned(),
    })
}

//! Samples the cluster's status once for all visitors.
//!
//! While a page is open, everything is sampled every few seconds. Otherwise only the members and the
//! sources are sampled, and less often, so that the charts have a past when a page is opened.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use jiff::Timestamp;
use pgcapture_api::{
    cluster::EventView,
    health::has_quorum,
    lag::{self, LagView},
    overview::OverviewView,
    redact::Redact as _,
    snapshot::Snapshot,
    source::name_of,
};
use pgcapture_proto::admin::v1::{ClusterStatus, ListEventsRequest, ListSourcesResponse};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};

use crate::{
    error::Error,
    grpc::{Api, Lists, views},
    history::{History, Reading},
};

const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum sampling interval while a page is open. The interval grows by a second for every
/// [`OBJECTS_PER_SECOND`] sources and destinations, to limit the cost in a large cluster.
const INTERVAL_MIN: Duration = Duration::from_secs(2);
const INTERVAL_MAX: Duration = Duration::from_secs(8);
const OBJECTS_PER_SECOND: usize = 2_500;

/// A page counts as open for this long after its last request.
const WATCHED_FOR: Duration = Duration::from_secs(15);

/// How long a request waits for a first sample, or for the sample after an action.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Maximum number of destinations with a chart. They are chosen by severity, and then by longest delay.
const CHARTED_DESTINATIONS_MAX: usize = 200;

const RECENT_EVENTS: u32 = 6;

/// The cluster's status for display, either complete or with row values redacted.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) at: Timestamp,
    /// When this node last saw a quorum, if it has since it started.
    pub(crate) quorum_at: Option<Timestamp>,
    pub(crate) snapshot: Snapshot,
    pub(crate) lags: Vec<LagView>,
    pub(crate) overview: OverviewView,
    /// The recent events, newest first.
    pub(crate) events: Result<Vec<EventView>, Error>,
}

#[derive(Clone, Debug)]
struct Sample {
    began: Instant,
    full: Arc<Report>,
    /// The report without the error texts that may quote row values.
    redacted: Arc<Report>,
}

#[derive(Debug, Default)]
pub(crate) struct Memory {
    requested_at: Option<Instant>,
    quorum_at: Option<Timestamp>,
    pub(crate) sources: History,
    pub(crate) destinations: History,
}

#[derive(Debug, Default)]
pub(crate) struct Sampler {
    /// `None` while no page is open.
    latest: watch::Sender<Option<Result<Sample, Error>>>,
    wake: Notify,
    memory: Mutex<Memory>,
}

impl Sampler {
    /// Returns the latest report, or `None` if the first one is not ready yet.
    pub(crate) async fn report(&self, sees_rows: bool) -> Option<Result<Arc<Report>, Error>> {
        self.memory().requested_at = Some(Instant::now());
        let mut latest = self.latest.subscribe();
        if latest.borrow().is_none() {
            self.wake.notify_one();
        }
        let sample = timeout(WAIT_MAX, latest.wait_for(Option::is_some))
            .await
            .ok()?
            .ok()?
            .clone()?;
        Some(sample.map(|it| if sees_rows { it.full } else { it.redacted }))
    }

    /// Waits briefly for a new sample, so that the page after an action shows its effect.
    pub(crate) async fn refresh(&self) {
        let (mut latest, now) = (self.latest.subscribe(), Instant::now());
        self.memory().requested_at = Some(now);
        self.wake.notify_one();
        let is_new =
            |it: &Option<Result<Sample, Error>>| matches!(it, Some(Ok(it)) if it.began >= now);
        if timeout(WAIT_MAX, latest.wait_for(is_new)).await.is_err() {
            tracing::debug!("the console shows the previous sample until the next one is ready");
        }
    }

    /// Ignores poisoning: at worst, a chart lacks a point.
    pub(crate) fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) async fn run(&self, api: Api) {
        let mut interval = IDLE_INTERVAL;
        loop {
            tokio::select! {
                () = sleep(interval) => {}
                () = self.wake.notified() => {}
            }
            let requested_at = self.memory().requested_at;
            if requested_at.is_some_and(|at| at.elapsed() < WATCHED_FOR) {
                let sample = self.sample(&api).await;
                interval = sample
                    .as_ref()
                    .map_or(INTERVAL_MIN, |it| watched_interval(&it.full));
                self.latest.send_replace(Some(sample));
                continue;
            }
            self.latest.send_replace(None);
            interval = IDLE_INTERVAL;
            match api.members_and_sources().await {
                Ok((cluster, sources)) => self.record_sources(&cluster, &sources, Timestamp::now()),
                Err(error) => tracing::debug!(?error, "the console cannot sample the sources"),
            }
        }
    }

    async fn sample(&self, api: &Api) -> Result<Sample, Error> {
        let (began, mut cluster) = (Instant::now(), api.cluster());
        let events = cluster.list_events(ListEventsRequest {
            limit: RECENT_EVENTS,
        });
        let (lists, events) = tokio::join!(api.lists(true), events);
        let (lists, at) = (lists?, Timestamp::now());
        self.record_sources(&lists.cluster, &lists.sources, at);
        let events = events.map(|it| views(it.into_inner().events.into_iter().rev().collect()));
        let (events, quorum_at) = (events.map_err(Error::from), self.memory().quorum_at);
        let report = |lists: Lists| {
            let snapshot = Snapshot::from(lists);
            let lags = lag::explain(&snapshot, at);
            Arc::new(Report {
                at,
                quorum_at,
                overview: OverviewView::new(&snapshot, &lags, at),
                snapshot,
                lags,
                events: events.clone(),
            })
        };
        let redacted = redacted(&lists).map(report);
        let full = report(lists);
        let readings = full.lags.iter().map(|it| Reading {
            id: &it.id,
            change_count: it.change_count,
            delay_seconds: it.delay_seconds,
            retained_bytes: None,
        });
        self.memory()
            .destinations
            .record(readings, CHARTED_DESTINATIONS_MAX, at);
        Ok(Sample {
            began,
            redacted: redacted.unwrap_or_else(|| Arc::clone(&full)),
            full,
        })
    }

    fn record_sources(
        &self,
        cluster: &ClusterStatus,
        sources: &ListSourcesResponse,
        now: Timestamp,
    ) {
        let readings = sources.sources.iter().map(|source| {
            let status = source.status.as_ref();
            Reading {
                id: name_of(source),
                change_count: status.map_or(0, |it| it.row_count),
                delay_seconds: lag::source_delay(source).map(|it| it.as_secs_f64()),
                retained_bytes: status.map(|it| it.wal_retained_bytes).filter(|it| *it > 0),
            }
        });
        let mut memory = self.memory();
        memory.sources.record(readings, usize::MAX, now);
        if has_quorum(cluster) {
            memory.quorum_at = Some(now);
        }
    }
}

/// Returns a copy of `lists` with row values redacted from error texts, or `None` if there is nothing to redact.
fn redacted(lists: &Lists) -> Option<Lists> {
    let (mut sinks, mut replicas) = (lists.sinks.clone(), lists.replicas.clone());
    sinks.iter_mut().for_each(|it| it.redact());
    replicas.iter_mut().for_each(|it| it.redact());
    let is_same = sinks.as_ref().ok() == lists.sinks.as_ref().ok()
        && replicas.as_ref().ok() == lists.replicas.as_ref().ok();
    (!is_same).then(|| Lists {
        sinks,
        replicas,
        ..lists.clone()
    })
}

fn watched_interval(report: &Report) -> Duration {
    let objects = report.snapshot.sources.sources.len() + report.lags.len();
    INTERVAL_MAX.min(INTERVAL_MIN + Duration::from_secs((objects / OBJECTS_PER_SECOND) as u64))
}

//! Measures the retained WAL of paused sources, which have no agent to do it.
//!
//! The result is only reported. The policy of the limit does not apply to a paused source.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use pgcapture_actors::{
    agent::{AgentStatus, Diagnostic, Probes},
    postgres::{Config, catalog::SlotState},
};
use pgcapture_engine::{
    codes::source::{NAME, WAL_NOT_MEASURED},
    slot::wal_guard::{WalBudget, WalForecast, WalGuard},
};
use tokio::time::Instant;

use super::error::SourceError;

/// Maximum number of concurrent probes.
const PROBES_MAX: usize = 32;

/// A paused source that this node owns.
pub(super) struct PausedSource {
    pub(super) name: String,
    pub(super) slot: String,
    pub(super) config: Result<Config, SourceError>,
    pub(super) guard: Option<WalGuard>,
}

/// The last measurement of each paused source.
#[derive(Debug)]
pub(super) struct PausedWal {
    started: Instant,
    measurements: Mutex<BTreeMap<String, Measurement>>,
}

#[derive(Debug, Default)]
struct Measurement {
    /// The limit that `budget` was created for.
    guard: Option<WalGuard>,
    budget: Option<WalBudget>,
    retained_bytes: u64,
    forecast: WalForecast,
    /// Why the last probe failed.
    warning: Option<Diagnostic>,
}

impl PausedWal {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            measurements: Mutex::default(),
        }
    }

    /// Measures each of `sources` once, and forgets all others.
    pub(super) async fn measure(&self, sources: &[PausedSource], probes: &Probes) {
        self.lock()
            .retain(|name, _| sources.iter().any(|it| it.name == *name));
        // Sources of one database share a probe only while it is referenced.
        let configs = sources.iter().filter_map(|it| it.config.as_ref().ok());
        let shared: Vec<_> = configs.map(|config| probes.of(config)).collect();
        let since = Instant::now();
        stream::iter(sources)
            .for_each_concurrent(PROBES_MAX, |source| self.measure_one(source, probes, since))
            .await;
        drop(shared);
    }

    async fn measure_one(&self, source: &PausedSource, probes: &Probes, since: Instant) {
        let slot = read_slot(source, probes, since).await;
        let mut measurements = self.lock();
        let measurement = measurements.entry(source.name.clone()).or_default();
        match slot {
            Ok(slot) => measurement.record(&slot, source.guard, self.started.elapsed()),
            Err(text) => measurement.record_failure(&source.name, text),
        }
    }

    /// Adds the last measurement to the status of a paused source.
    pub(super) fn add_to(&self, name: &str, status: &mut AgentStatus) {
        if let Some(measurement) = self.lock().get(name) {
            status.wal_retained_bytes = measurement.retained_bytes;
            status.wal_forecast = measurement.forecast;
            status.warnings.extend(measurement.warning.clone());
        }
    }

    pub(super) fn forecasts(&self) -> BTreeMap<String, WalForecast> {
        let measurements = self.lock();
        let all = measurements.iter();
        all.map(|(name, it)| (name.clone(), it.forecast)).collect()
    }

    /// Ignores lock poisoning: the next probe replaces a partial measurement.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Measurement>> {
        self.measurements
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Measurement {
    fn record(&mut self, slot: &SlotState, guard: Option<WalGuard>, now: Duration) {
        if self.guard != guard {
            (self.guard, self.budget) = (guard, guard.map(WalBudget::new));
        }
        let (retained, safe) = (slot.retained_bytes, slot.safe_bytes());
        let budget = self.budget.as_mut();
        let forecast = budget.map(|budget| budget.observe(now, retained, safe));
        self.forecast = forecast.unwrap_or_default();
        self.retained_bytes = retained;
        self.warning = None;
    }

    /// Keeps the last figures, because the WAL may still be retained.
    fn record_failure(&mut self, source: &str, text: String) {
        let code = WAL_NOT_MEASURED.code;
        let next = WAL_NOT_MEASURED.next.replace(NAME, source);
        if self.warning.as_ref().is_none_or(|it| it.text != text) {
            tracing::warn!(source, code, next, "{text}");
        }
        self.warning = Some(Diagnostic { code, text, next });
    }
}

/// Returns the source's slot, or the reason why its retained WAL is unknown.
async fn read_slot(
    source: &PausedSource,
    probes: &Probes,
    since: Instant,
) -> Result<SlotState, String> {
    let config = source.config.as_ref();
    let config = config.map_err(|error| format!("cannot measure retained WAL: {error}"))?;
    let found = probes.of(config).probe(config, since).await;
    let found = found.ok_or("cannot measure retained WAL: the database cannot be queried")?;
    let name = &source.slot;
    match found.slots.get(name) {
        None => Err(format!("slot \"{name}\" does not exist")),
        Some(slot) if slot.invalidation_reason.is_some() => {
            Err(format!("slot \"{name}\" was invalidated by the server"))
        }
        Some(slot) => Ok(slot.clone()),
    }
}

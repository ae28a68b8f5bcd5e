//! Measures the retained WAL of idle sources: those that are paused, halted or failing to start. An
//! agent measures only while it reads.
//!
//! The result is only reported. The policy of the limit does not apply to an idle source.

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

/// An idle source that this node owns.
pub(super) struct IdleSource {
    pub(super) name: String,
    pub(super) slot: String,
    pub(super) config: Result<Config, SourceError>,
    pub(super) guard: Option<WalGuard>,
    pub(super) is_paused: bool,
}

/// The last measurement of each idle source.
#[derive(Debug)]
pub(super) struct IdleWal {
    started: Instant,
    measurements: Mutex<BTreeMap<String, Measurement>>,
}

#[derive(Debug, Default)]
struct Measurement {
    /// The limit that `budget` was created for.
    guard: Option<WalGuard>,
    budget: Option<WalBudget>,
    /// The retained bytes and their forecast. `None` until a probe has succeeded.
    figures: Option<(u64, WalForecast)>,
    /// Why the last probe failed.
    warning: Option<Diagnostic>,
}

impl IdleWal {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            measurements: Mutex::default(),
        }
    }

    /// Measures each of `sources` once, and forgets all others.
    pub(super) async fn measure(&self, sources: &[IdleSource], probes: &Probes) {
        self.lock()
            .retain(|name, _| sources.iter().any(|it| it.name == *name));
        // Hold the probes for the whole round, because sources share a probe only while it is referenced.
        let configs = sources.iter().filter_map(|it| it.config.as_ref().ok());
        let shared: Vec<_> = configs.map(|config| probes.of(config)).collect();
        let since = Instant::now();
        stream::iter(sources)
            .for_each_concurrent(PROBES_MAX, |source| self.measure_one(source, probes, since))
            .await;
        drop(shared);
    }

    async fn measure_one(&self, source: &IdleSource, probes: &Probes, since: Instant) {
        let slot = read_slot(source, probes, since).await;
        let mut measurements = self.lock();
        let measurement = measurements.entry(source.name.clone()).or_default();
        let (name, now) = (&source.slot, self.started.elapsed());
        let problem = match slot {
            Ok(Some(slot)) if slot.invalidation_reason.is_none() => {
                measurement.record(slot.retained_bytes, slot.safe_bytes(), source.guard, now);
                None
            }
            Ok(slot) => {
                measurement.record(0, None, source.guard, now);
                let state = slot.map_or("does not exist", |_| "was invalidated by the server");
                Some(format!("slot \"{name}\" {state}"))
            }
            // Keep the last figures, because the WAL may still be retained.
            Err(text) => Some(text),
        };
        // Warn only for a paused source. A halted or failing source already reports its own error.
        measurement.set_warning(&source.name, problem.filter(|_| source.is_paused));
    }

    /// Adds the last measurement to the status of an idle source.
    pub(super) fn add_to(&self, name: &str, status: &mut AgentStatus) {
        if let Some(measurement) = self.lock().get(name) {
            if let Some(figures) = measurement.figures {
                (status.wal_retained_bytes, status.wal_forecast) = figures;
            }
            status.warnings.extend(measurement.warning.clone());
        }
    }

    pub(super) fn forecasts(&self) -> BTreeMap<String, WalForecast> {
        let measurements = self.lock();
        let all = measurements.iter();
        all.filter_map(|(name, it)| Some((name.clone(), it.figures?.1)))
            .collect()
    }

    /// Ignores lock poisoning: the next probe replaces a partial measurement.
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Measurement>> {
        self.measurements
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl Measurement {
    fn record(&mut self, retained: u64, safe: Option<u64>, guard: Option<WalGuard>, now: Duration) {
        if self.guard != guard {
            (self.guard, self.budget) = (guard, guard.map(WalBudget::new));
        }
        let budget = self.budget.as_mut();
        let forecast = budget.map(|budget| budget.observe(now, retained, safe));
        self.figures = Some((retained, forecast.unwrap_or_default()));
    }

    fn set_warning(&mut self, source: &str, problem: Option<String>) {
        let Some(text) = problem else {
            self.warning = None;
            return;
        };
        let code = WAL_NOT_MEASURED.code;
        let next = WAL_NOT_MEASURED.next.replace(NAME, source);
        if self.warning.as_ref().is_none_or(|it| it.text != text) {
            tracing::warn!(source, code, next, "{text}");
        }
        self.warning = Some(Diagnostic { code, text, next });
    }
}

/// Returns the source's slot if it exists, or the reason why its retained WAL is unknown.
async fn read_slot(
    source: &IdleSource,
    probes: &Probes,
    since: Instant,
) -> Result<Option<SlotState>, String> {
    let config = source.config.as_ref();
    let config = config.map_err(|error| format!("cannot measure retained WAL: {error}"))?;
    let found = probes.of(config).probe(config, since).await;
    let found = found.ok_or("cannot measure retained WAL: the database cannot be queried")?;
    Ok(found.slots.get(&source.slot).cloned())
}

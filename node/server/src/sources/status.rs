//! Source status for the API, metrics and readiness.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use pgcapture_actors::{
    agent::{AgentState, AgentStatus, Diagnostic},
    clock,
};
use pgcapture_config::{
    check::{Check, CheckSeverity},
    units::human_duration,
};
use pgcapture_engine::{cluster::Source, codes, lsn::PgTime, slot::wal_guard::WalForecast};

use super::{Running, Sources, error::diagnostic};

/// The state of a source that an operator has paused. It has no agent.
const PAUSED: &str = "paused";

/// All source states. On the source's owner, the state gauge is 1 for the current one.
const STATES: [&str; 8] = [
    AgentState::Starting.as_str(),
    AgentState::Following.as_str(),
    AgentState::CatchingUp.as_str(),
    AgentState::Blocked.as_str(),
    AgentState::Retrying.as_str(),
    AgentState::Halted.as_str(),
    AgentState::Stopped.as_str(),
    PAUSED,
];

/// The warnings whose gauges exist from the start. Any other warning gets its gauge when it first occurs.
const WARNINGS: [&str; 13] = [
    codes::source::READER_DIFFERS.code,
    codes::log::DISK_LOW.code,
    codes::source::IDENTITY_MISSING.code,
    codes::source::TABLES_MISSING.code,
    codes::source::PUBLICATION_PARTIAL.code,
    codes::source::SYNCHRONOUS.code,
    codes::source::PGLOGICAL_TABLES.code,
    codes::source::PARTITIONS_RENAMED.code,
    codes::source::WALSENDER_SILENT.code,
    codes::source::WAL_NOT_MEASURED.code,
    codes::pulsar::SUBSCRIPTION_IN_USE.code,
    codes::pulsar::SUBSCRIPTION_FAILED.code,
    codes::pulsar::NO_STATE_TOPIC.code,
];

impl Sources {
    /// Returns the source's state name and its agent's status. A `paused` source has no agent.
    #[must_use]
    pub fn status(&self, source: &Source) -> (&'static str, AgentStatus) {
        let agent = {
            let running = self.running.borrow();
            let running = running.get(&source.name);
            running.map(|running| running.handle.status())
        };
        let mut status = match &agent {
            Some(status) => status.borrow().clone(),
            None => AgentStatus::default(),
        };
        if source.paused || !measures_wal(status.state) {
            self.idle_wal.add_to(&source.name, &mut status);
        }
        if status.diagnostic.is_none() {
            status.diagnostic = self.diagnostics().get(&source.name).cloned();
        }
        // Query the change log directly, because the agent notices a blocked log only when its
        // queue is full.
        let blocked = (agent.is_some() || !source.has_database())
            .then(|| self.logs.blocked(&source.name))
            .flatten();
        let is_blocked = blocked.is_some() && status.diagnostic.is_none();
        if let Some(reason) = blocked.filter(|_| is_blocked) {
            let reported = reason.split_once(": ");
            let reported = reported.and_then(|(code, text)| Some((codes::find(code)?, text)));
            let (problem, text) = reported.unwrap_or((&codes::log::DISK_FULL, &reason));
            status.diagnostic = Some(diagnostic(problem, text.to_owned()));
        }
        if self.logs.is_low_on_space(&source.name) {
            let short = &codes::log::DISK_LOW;
            status
                .warnings
                .push(diagnostic(short, short.title.to_owned()));
        }
        if agent.is_some() && self.logs.memory().is_exceeded() {
            let text = format!("node {} stays above limits.memory", self.node);
            status
                .warnings
                .push(diagnostic(&codes::node::MEMORY_TOO_SMALL, text));
        }
        status.warnings.extend(self.topic_warnings(&source.name));
        status
            .warnings
            .extend(self.blocked_writes_warning(&source.name));
        let word = match agent {
            _ if source.paused => PAUSED,
            _ if is_blocked => AgentState::Blocked.as_str(),
            None if status.diagnostic.is_some() => AgentState::Retrying.as_str(),
            None if self.follows_open_log(source) => AgentState::Following.as_str(),
            _ => status.state.as_str(),
        };
        (word, status)
    }

    fn blocked_writes_warning(&self, name: &str) -> Option<Diagnostic> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let blocked = self
            .unfence_attempts()
            .blocked_for(&state, name, clock::now())?;
        let text = format!(
            "a switchover has blocked writes for {}",
            human_duration(blocked)
        );
        Some(diagnostic(&codes::upgrade::WRITES_BLOCKED, text))
    }

    fn topic_warnings(&self, source: &str) -> Vec<Diagnostic> {
        let warnings = self.logs.topic_log(source).map(|log| log.warnings());
        let warnings = warnings.unwrap_or_default().into_iter();
        warnings
            .map(|(code, text)| diagnostic(code, text))
            .collect()
    }

    /// Returns whether this node is reading the source and the source is not paused.
    #[must_use]
    pub fn is_read(&self, source: &Source) -> bool {
        let running = self.running.borrow();
        let status = running.get(&source.name).map(|it| it.handle.status());
        let state = status.map(|status| status.borrow().state);
        let is_read = matches!(state, Some(AgentState::Following | AgentState::CatchingUp));
        (is_read || self.follows_open_log(source)) && !source.paused
    }

    /// Returns whether another program writes the source's change log, and this node has opened it.
    fn follows_open_log(&self, source: &Source) -> bool {
        !source.has_database() && self.logs.is_usable(&source.name)
    }

    /// Returns whether the source has no agent that measures its retained WAL.
    pub(super) fn is_idle(&self, source: &Source) -> bool {
        let running = self.running.borrow();
        let status = running.get(&source.name).map(|it| it.handle.status());
        source.paused || status.is_none_or(|status| !measures_wal(status.borrow().state))
    }

    /// Returns the retained WAL forecast of each source of this node.
    #[must_use]
    pub fn wal_outlooks(&self) -> BTreeMap<String, WalForecast> {
        let running = self.running.borrow();
        let forecast = |(name, running): (&String, &Running)| {
            (name.clone(), running.handle.status().borrow().wal_forecast)
        };
        let mut forecasts: BTreeMap<_, _> = running.iter().map(forecast).collect();
        forecasts.extend(self.idle_wal.forecasts());
        forecasts
    }

    /// Returns the warnings of each source whose agent runs on this node.
    #[must_use]
    pub fn warnings(&self) -> BTreeMap<String, Vec<Diagnostic>> {
        let running = self.running.borrow();
        let warnings = |(name, running): (&String, &Running)| {
            let status = running.handle.status();
            let warnings = status.borrow().warnings.clone();
            (name.clone(), warnings)
        };
        running.iter().map(warnings).collect()
    }

    /// Returns the actions that agents took automatically since the last call, each with its
    /// source.
    #[must_use]
    pub fn take_agent_events(&self) -> Vec<(String, String)> {
        self.shared.events.take()
    }

    /// Returns whether consumers should use another node because this node's disk is full.
    #[must_use]
    pub fn should_shed_consumers(&self) -> bool {
        self.report.borrow().is_full && self.consensus.state().borrow().nodes.len() > 1
    }

    /// Returns the problems of the disk and of each source that needs attention.
    #[must_use]
    pub fn problems(&self) -> Vec<Check> {
        let state = std::sync::Arc::clone(&self.consensus.state().borrow());
        let check = |name: String, Diagnostic { code, text, next }: Diagnostic| Check {
            name,
            severity: CheckSeverity::Error,
            code: code.into(),
            text,
            next,
        };
        let problem_of = |source: &Source| {
            let (word, status) = self.status(source);
            Some(check(
                format!("source {} {word}", source.name),
                status.diagnostic?,
            ))
        };
        let disk = (self.report.borrow().is_full).then(|| {
            Check::with_code(CheckSeverity::Error, &codes::log::DISK_FULL, "")
                .with_name("the disk of this node is full")
        });
        let unprotected = |source: &Source| {
            let mut warnings = self.topic_warnings(&source.name).into_iter();
            let found = warnings.find(|it| it.code == codes::pulsar::SUBSCRIPTION_FAILED.code)?;
            Some(check(format!("source {}", source.name), found))
        };
        disk.into_iter()
            .chain(state.definitions().filter_map(unprotected))
            .chain(state.definitions().filter_map(problem_of))
            .collect()
    }

    /// Sets the gauges of the disk and of every slot.
    pub fn report_metrics(&self) {
        match self.logs.disk_space() {
            Ok(space) => {
                metrics::gauge!("pgcapture_data_dir_size_bytes").set(space.bytes as f64);
                metrics::gauge!("pgcapture_data_dir_free_bytes").set(space.free as f64);
            }
            Err(error) => tracing::debug!(%error, "cannot determine the free disk space"),
        }
        let state = std::sync::Arc::clone(&self.consensus.state().borrow());
        for source in state.sources.values() {
            let (word, status) = self.status(source);
            let is_own = self.owns(&state, source);
            let labels = [
                ("source", source.name.clone()),
                ("slot", source.slot.clone()),
            ];
            let gauge = |name: &'static str, value: f64| metrics::gauge!(name, &labels).set(value);
            gauge("pgcapture_slot_epoch", source.epoch.0 as f64);
            gauge("pgcapture_slot_lag_bytes", lag_bytes(&status) as f64);
            gauge("pgcapture_slot_lag_seconds", lag(&status).as_secs_f64());
            // Only the durable position covers WAL without captured changes. Without it, an idle
            // source would look like a stalled one.
            let received = status.received_lsn.max(status.durable_lsn);
            gauge("pgcapture_slot_received_lsn_bytes", received.0 as f64);
            gauge(
                "pgcapture_slot_confirmed_lsn_bytes",
                status.confirmed_lsn.0 as f64,
            );
            gauge(
                "pgcapture_slot_wal_retained_bytes",
                status.wal_retained_bytes as f64,
            );
            let forecast = status.wal_forecast;
            let seconds = forecast
                .seconds_to_limit
                .map_or(f64::INFINITY, |seconds| seconds as f64);
            gauge(
                "pgcapture_slot_wal_guard_bytes",
                forecast.limit_bytes as f64,
            );
            gauge("pgcapture_slot_wal_seconds_to_guard", seconds);
            report_tables(&source.name, &status);
            self.report_warnings(&source.name, &status.warnings);
            let gaps = state.gaps(&source.name).iter();
            let open = gaps.filter(|gap| is_own && gap.to.is_none());
            gauge("pgcapture_gap_open", open.count() as f64);
            for known in STATES {
                let is_now = f64::from(u8::from(is_own && known == word));
                let state = ("state", known.to_owned());
                let [source, slot] = labels.clone();
                metrics::gauge!("pgcapture_slot_state", &[source, slot, state]).set(is_now);
            }
        }
    }

    /// Sets the gauge of each warning to 1 while it is active, and to 0 otherwise.
    fn report_warnings(&self, source: &str, active: &[Diagnostic]) {
        let mut codes = self
            .warning_codes
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        codes.extend(WARNINGS);
        codes.extend(active.iter().map(|warning| warning.code));
        for &code in codes.iter() {
            let is_active = active.iter().any(|warning| warning.code == code);
            let labels = [("source", source.to_owned()), ("code", code.to_owned())];
            metrics::gauge!("pgcapture_source_warning", &labels).set(u8::from(is_active));
        }
    }
}

const fn measures_wal(state: AgentState) -> bool {
    matches!(
        state,
        AgentState::Following | AgentState::CatchingUp | AgentState::Blocked
    )
}

/// Sets a source's gauges for captured tables and the active reader.
fn report_tables(source: &str, status: &AgentStatus) {
    let tables = status.tables.as_deref();
    let counts = tables.map_or((0, 0), |it| (it.captured.len(), it.left_out.len()));
    let gauge = |name: &'static str, value: usize| {
        metrics::gauge!(name, "source" => source.to_owned()).set(value as f64);
    };
    gauge("pgcapture_source_tables_captured", counts.0);
    gauge("pgcapture_source_tables_left_out", counts.1);
    gauge(
        "pgcapture_reader_verified_bytes",
        status.reader.verified_bytes as usize,
    );
    for reader in ["log", "slot"] {
        let labels = [("source", source.to_owned()), ("reader", reader.to_owned())];
        metrics::gauge!("pgcapture_source_reader", &labels)
            .set(u8::from(status.reader.name == reader));
    }
}

/// Bytes of WAL that the server has written and the change log does not hold yet.
pub(crate) fn lag_bytes(status: &AgentStatus) -> u64 {
    let safe = status.durable_lsn.max(status.confirmed_lsn);
    status.server_end_lsn.bytes_since(safe)
}

/// Returns an upper bound on the time since the change log last held every committed change, or zero without lag.
pub(crate) fn lag(status: &AgentStatus) -> Duration {
    let complete_at = status.commit_time.max(status.freshness.complete_at);
    if lag_bytes(status) == 0 || complete_at == PgTime(0) {
        return Duration::ZERO;
    }
    let age = clock::now()
        .unix_micros()
        .saturating_sub(complete_at.unix_micros());
    Duration::from_micros(u64::try_from(age).unwrap_or(0))
}

//! Polls the slot's health, the end of the WAL and the publication's identity with SQL, because the
//! replication stream does not report them.
//!
//! The probe runs every few seconds and is shared with the node's other agents. It opens a new
//! connection each time, because a persistent session would block a smart shutdown of the server.
//!
//! A dropped or recreated publication is a gap. PostgreSQL 14 to 17 fail permanently at that
//! position. PostgreSQL 18 skips the changes, with a warning only in the server log.
//!
//! Retained WAL above its limit is reported and handled according to the policy.

use std::sync::Arc;

use metrics::counter;
use pgcapture_engine::{
    cluster::ForcedAdvance,
    codes::source as codes,
    lsn::Lsn,
    slot::{
        history::History,
        synchronous::SyncRole,
        wal_guard::{WalBudget, WalForecast, WalGuard, WalLevel, WalPolicy},
    },
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::{debug, error, info, warn};

use super::{
    lost::{GUARD_REASON, Lost},
    parts::PipelineParts,
    probes::ServerProbe,
    reading,
    spec::Durability,
    warnings,
};
use crate::{
    log::Tail,
    postgres::{
        Config, Connection, Replication,
        catalog::{DatabaseState, wake_standbys},
    },
};

/// Retained WAL above which the server is asked to log its running transactions, which keeps the
/// slot's `restart_lsn` recent for the cost of a small record.
///
/// A takeover must decode again from `restart_lsn`, at about 200 MB/s, before it delivers new
/// changes.
const REFRESH_RESTART_LSN_ABOVE: u64 = 32 << 20;

#[derive(Debug)]
pub(super) struct SlotWatch {
    pub(super) parts: Arc<PipelineParts>,
    /// The durable end of the change log.
    pub(super) tail: watch::Receiver<Tail>,
    /// The target of the latest forced advance of the slot.
    pub(super) forced_advance: watch::Sender<Lsn>,
    /// The `application_name` of this agent's connections.
    pub(super) application_name: String,
    /// The reader's role in synchronous replication.
    pub(super) sync: watch::Sender<SyncRole>,
    pub(super) config: Config,
    /// Sends the table fingerprint to the table comparison task after every probe, or `None` if the probe has failed.
    pub(super) tables: watch::Sender<Option<Arc<str>>>,
    /// The server probe, shared with other agents.
    pub(super) server_probe: Arc<ServerProbe>,
    /// The publication's OID when reading began.
    pub(super) publication_oid: u32,
    /// Whether `publication_oid` is committed to the cluster state.
    pub(super) is_publication_saved: bool,
    /// The end of the server's WAL when reading began.
    pub(super) connected_at: Lsn,
    /// The history of the server that is being read.
    pub(super) history: History,
    /// Whether `history` is committed to the cluster state.
    pub(super) is_history_saved: bool,
}

/// Why reading must end.
pub(super) enum WatchOutcome {
    Lost(Lost),
    /// Retained WAL has reached its limit, and the slot must be dropped.
    GuardReached(WalForecast),
}

/// The result of one probe.
enum ProbeOutcome {
    Healthy,
    Lost(Lost),
    /// Retained WAL has reached its limit.
    OverLimit(WalGuard, WalForecast),
}

impl SlotWatch {
    /// Polls until reading must end. A failed probe does not end it, because the replication stream has
    /// its own timeouts.
    pub(super) async fn run(mut self) -> WatchOutcome {
        let started = Instant::now();
        let mut budget = self.parts.spec.wal_guard.map(WalBudget::new);
        loop {
            // Sleep before the first probe too, because the takeover has just probed the server.
            sleep(self.parts.spec.limits.probe_interval).await;
            match self.probe(budget.as_mut(), started).await {
                ProbeOutcome::Healthy => {}
                ProbeOutcome::OverLimit(guard, forecast) => match guard.policy {
                    WalPolicy::Alert => {}
                    WalPolicy::DropWithGap => return WatchOutcome::GuardReached(forecast),
                    WalPolicy::Spill => self.spill(guard).await,
                },
                ProbeOutcome::Lost(lost) => return WatchOutcome::Lost(lost),
            }
        }
    }

    /// Probes the server once. `started` is the time at which this watch began.
    async fn probe(&mut self, budget: Option<&mut WalBudget>, started: Instant) -> ProbeOutcome {
        let spec = Arc::clone(&self.parts.spec);
        let Some(found) = self.server_probe.probe(&self.config, started).await else {
            self.tables.send_replace(None);
            // The password may have changed.
            if let Ok(config) = self.parts.host.connection().await {
                self.config = config.with_application_name(self.config.application_name());
            }
            return ProbeOutcome::Healthy;
        };
        if found.publications.get(&spec.publication) != Some(&self.publication_oid) {
            return ProbeOutcome::Lost(Lost::publication(&spec));
        }
        self.save_publication().await;
        self.save_history().await;
        self.warn(&found).await;
        self.parts.status.send_modify(|status| {
            status
                .oldest_transaction
                .clone_from(&found.oldest_transaction);
        });
        let Some(slot) = found.slots.get(&spec.slot) else {
            return ProbeOutcome::Healthy;
        };
        let retained = slot.retained_bytes;
        let server_end = self.history.position_of_end(found.flush_lsn);
        reading::record_active(&self.parts, Some(slot), self.connected_at, server_end).await;
        self.parts.status.send_modify(|status| {
            status.wal_retained_bytes = retained;
            status.server_end_lsn = status.server_end_lsn.max(server_end);
            let captured = status.durable_lsn.max(status.confirmed_lsn);
            status
                .freshness
                .observe(captured, server_end, crate::clock::now());
        });
        let is_over = spec
            .wal_guard
            .is_some_and(|guard| retained >= guard.limit_bytes);
        let over_limit = match (budget, spec.wal_guard) {
            (Some(budget), Some(guard)) => {
                let forecast = budget.observe(started.elapsed(), retained, slot.safe_bytes());
                self.report_forecast(forecast);
                let is_reached = forecast.level == WalLevel::Reached;
                is_reached.then_some(ProbeOutcome::OverLimit(guard, forecast))
            }
            _ => None,
        };
        if (retained > REFRESH_RESTART_LSN_ABOVE || is_over)
            && let Err(error) = self
                .server_probe
                .log_running_transactions(&self.config, &found)
                .await
        {
            debug!(source = %spec.source, %error, "cannot log a snapshot of running transactions");
        }
        over_limit.unwrap_or(ProbeOutcome::Healthy)
    }

    /// Updates the reader's role in synchronous replication and the related warning, and passes on
    /// the table fingerprint.
    async fn warn(&self, found: &DatabaseState) {
        let part = found.standbys.part(&self.application_name);
        let is_new = self.sync.send_if_modified(|known| {
            let is_new = *known != part;
            *known = part;
            is_new
        });
        if is_new && part == SyncRole::Abstain {
            self.wake_standbys().await;
        }
        let synchronous = warnings::synchronous(&found.standbys, &self.application_name, part);
        let now = synchronous.into_iter().collect();
        let codes = [codes::SYNCHRONOUS.code];
        warnings::update(&self.parts, &codes, now);
        self.tables.send_replace(found.tables_fingerprint.clone());
    }

    /// Makes the other standbys report their positions, which releases the commits that were
    /// waiting for pgcapture.
    async fn wake_standbys(&self) {
        let woken = async {
            let mut connection = Connection::connect(&self.config, Replication::Off).await?;
            wake_standbys(&mut connection).await
        };
        if let Err(error) = woken.await {
            debug!(source = %self.parts.spec.source, %error, "cannot prompt the other standbys to report \
                 their positions; they will report on their own");
        }
    }

    /// Retries committing the publication's OID. During a rolling upgrade, the cluster can store it
    /// only once all nodes support it.
    async fn save_publication(&mut self) {
        if self.is_publication_saved {
            return;
        }
        let (epoch, oid) = (self.parts.spec.epoch, self.publication_oid);
        match self.parts.host.save_publication(epoch, oid).await {
            Ok(is_saved) => self.is_publication_saved = is_saved,
            Err(error) => {
                debug!(source = %self.parts.spec.source, %error, "cannot store the publication OID in the \
                     cluster state yet");
            }
        }
    }

    /// Retries committing the server history, like `save_publication`.
    async fn save_history(&mut self) {
        if self.is_history_saved {
            return;
        }
        match self
            .parts
            .host
            .save_history(self.parts.spec.epoch, &self.history)
            .await
        {
            Ok(is_saved) => self.is_history_saved = is_saved,
            Err(error) => {
                debug!(source = %self.parts.spec.source, %error, "cannot store the server's history in the \
                     cluster state yet");
            }
        }
    }

    /// Advances the slot until retained WAL falls to the alert threshold, if consumers are holding
    /// it back. A failed commit is retried at the next probe.
    ///
    /// Does nothing with `Durability::Log`, where consumers do not hold back the slot.
    async fn spill(&self, guard: WalGuard) {
        if self.parts.spec.durability == Durability::Log {
            return;
        }
        let source = self.parts.spec.source.as_str();
        let (durable, before) = (self.tail.borrow().resume_lsn, *self.forced_advance.borrow());
        let (end, confirmed) = {
            let status = self.parts.status.borrow();
            (status.server_end_lsn.max(durable), status.confirmed_lsn)
        };
        let Some(to) = guard.forced_advance_target(end, durable, confirmed.max(before)) else {
            return;
        };
        let reason = GUARD_REASON.to_owned();
        match self
            .parts
            .host
            .force_advance(self.parts.spec.epoch, ForcedAdvance { to, reason })
            .await
        {
            Ok(()) => {
                let code = codes::WAL_GUARD.code;
                warn!(source, code, %to, "forcibly advancing the slot; consumers continue from this node's \
                     change log");
                counter!("pgcapture_slot_let_go_total", "source" => source.to_owned()).increment(1);
                self.forced_advance.send_replace(to);
            }
            Err(error) => {
                let code = error.error_code.code;
                warn!(source, code, %error, "cannot forcibly advance the slot yet");
            }
        }
    }

    /// Stores the retained WAL forecast in the status, and logs a change of level.
    fn report_forecast(&self, forecast: WalForecast) {
        let source = self.parts.spec.source.as_str();
        let mut before = WalLevel::Within;
        self.parts.status.send_modify(|status| {
            before = std::mem::replace(&mut status.wal_forecast, forecast).level;
        });
        let (limit, seconds) = (forecast.limit_bytes, forecast.seconds_to_limit);
        let code = codes::WAL_GUARD.code;
        if before != forecast.level {
            match forecast.level {
                WalLevel::Within => info!(source, "retained WAL is back below the alert threshold"),
                WalLevel::Warning => {
                    warn!(
                        source,
                        code,
                        limit,
                        ?seconds,
                        "the slot's retained WAL has reached the alert threshold"
                    );
                }
                WalLevel::Reached => error!(source, code, limit, "{}", codes::WAL_GUARD.title),
            }
        }
    }
}

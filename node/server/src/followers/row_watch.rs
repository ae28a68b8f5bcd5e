//! Periodically compares a logical replica's rows with its source's, and stores a warning while they differ.
//!
//! [`pgcapture_engine::apply::verify::row_check`] makes the decisions.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use pgcapture_actors::{
    apply::Upstream as _,
    causes::with_causes,
    clock,
    log::gate::{Gate, GateGuard},
    postgres::verify::at_risk_tables,
    verify::{ReplicaContext, Snapshots, compare_slice},
};
use pgcapture_config::check_interval::{CheckInterval, RowCheck};
use pgcapture_engine::{
    apply::verify::{
        VerifyResult,
        at_risk::{AtRiskSelection, AtRiskStep},
        row_check::{
            DEFAULT_CHECK_FAILURE_PAUSE, Failures, LAG_MAX, Round, Slice, pause_before_round,
        },
    },
    cluster::SpecChange,
    codes::{
        ErrorCode,
        apply::{ROWS_DIFFER, ROWS_UNCHECKED},
    },
    lsn::Lsn,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    periodic::CheckedReplica,
    spec::{holds, row_check},
    status::FollowerState,
};

/// Pause while the replica is not ready for a comparison, or a verification is running.
const READY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The default check waits this long at first, so that it adds no load to a restart or to the end of an initial copy.
const DEFAULT_START_DELAY: Duration = Duration::from_mins(5);

/// The outcome of an attempt to run a slice.
enum Attempt {
    RoundEnded,
    RoundContinues,
    /// The replica applies changes, but lags too much.
    Lagging,
    /// The replica or its source is not running, or a verification is.
    NotReady,
}

pub(super) struct RowWatch {
    pub(super) replica: CheckedReplica,
    pub(super) gate: Gate,
}

impl RowWatch {
    /// Runs until the future is dropped or the node shuts down.
    pub(super) async fn run(self) {
        let watch = |setting| self.watch(setting);
        self.replica.run(row_check, watch).await;
    }

    fn name(&self) -> &str {
        &self.replica.follower.name
    }

    async fn watch(&self, setting: Option<RowCheck>) -> Infallible {
        if setting.is_none() {
            sleep(DEFAULT_START_DELAY).await;
        }
        match setting.unwrap_or_default() {
            RowCheck::Auto => self.watch_at_risk().await,
            RowCheck::AllTables(CheckInterval::Every(interval)) => self.watch_all(interval).await,
            RowCheck::AllTables(CheckInterval::Off) => pending().await,
        }
    }

    async fn watch_all(&self, interval: Duration) -> Infallible {
        let last_end = self.replica.state().rows_checked_at(self.name());
        sleep(pause_before_round(interval, last_end, clock::now())).await;
        loop {
            self.run_round(Round::default(), interval).await;
            sleep(interval).await;
        }
    }

    async fn watch_at_risk(&self) -> Infallible {
        loop {
            let selection = self.select_at_risk().await;
            self.store_selection(&selection).await;
            let last_end = self.replica.state().rows_checked_at(self.name());
            let AtRiskStep { round, pause } = selection.step(last_end, clock::now());
            if let Some(round) = round {
                self.run_round(round, pause).await;
            }
            sleep(pause).await;
        }
    }

    /// Retries until the source's catalog has been read.
    async fn select_at_risk(&self) -> AtRiskSelection {
        let mut failures = Failures::default();
        loop {
            while self.replica.lag_while_following().is_none() {
                sleep(READY_POLL_INTERVAL).await;
            }
            let started = Instant::now();
            match Box::pin(self.read_at_risk()).await {
                Ok(selection) => return selection,
                Err(cause) => self.record_failure(&mut failures, &cause, started).await,
            }
            sleep(DEFAULT_CHECK_FAILURE_PAUSE).await;
        }
    }

    async fn store_selection(&self, selection: &AtRiskSelection) {
        let (state, replica) = (self.replica.state(), self.name());
        if let Some(tables) = selection.omitted()
            && state.row_check_omitted(replica) != Some(&tables)
        {
            tracing::warn!(
                replica,
                tables,
                next = format!(
                    "run `pgcapture replica verify {replica}`, or give --row-check an interval"
                ),
                "the default row check omits tables that can differ, because they are too large"
            );
        }
        self.store(state.record_selection(replica, selection)).await;
    }

    async fn read_at_risk(&self) -> Result<AtRiskSelection, String> {
        let CheckedReplica {
            follower, upstream, ..
        } = &self.replica;
        let source = upstream.config().map_err(|error| with_causes(&error))?;
        let (publication, has_all_tables) = (upstream.publication(), follower.tables.is_empty());
        let tables = at_risk_tables(&source, &publication, has_all_tables).await;
        let (mut tables, is_held) = (
            tables.map_err(|error| with_causes(&error))?,
            holds(follower),
        );
        tables.retain(|table| is_held(&table.name));
        Ok(AtRiskSelection::of(tables))
    }

    async fn run_round(&self, mut round: Round, interval: Duration) {
        loop {
            let pause = match self.try_slice(&mut round).await {
                Attempt::RoundEnded => return,
                Attempt::RoundContinues => round.pause(interval),
                Attempt::Lagging => {
                    if let Some(cause) = round.record_lag(READY_POLL_INTERVAL) {
                        self.report_unchecked(&cause).await;
                    }
                    READY_POLL_INTERVAL
                }
                Attempt::NotReady => READY_POLL_INTERVAL,
            };
            sleep(pause).await;
        }
    }

    async fn try_slice(&self, round: &mut Round) -> Attempt {
        let _permit = self.replica.permits.rows.acquire().await;
        match self.replica.lag_while_following() {
            None => Attempt::NotReady,
            Some(lag) if lag > LAG_MAX => Attempt::Lagging,
            Some(_) => self
                .gate
                .run_in_background(|gate| Box::pin(self.run_slice(gate, round)))
                .await
                .unwrap_or(Attempt::NotReady),
        }
    }

    /// Keeps the gate until the result is stored, so that it cannot overwrite the result of a later repair.
    async fn run_slice(&self, gate: GateGuard, round: &mut Round) -> Attempt {
        let CheckedReplica {
            follower, upstream, ..
        } = &self.replica;
        let started = Instant::now();
        let source = match upstream.config() {
            Ok(source) => source,
            Err(error) => {
                self.record_failure(&mut round.failures, &with_causes(&error), started)
                    .await;
                return Attempt::RoundContinues;
            }
        };
        let snapshots = Snapshots {
            source,
            target: self.replica.target.clone(),
            id: follower.log_id(),
            log: Arc::clone(&self.replica.log),
            gate,
            context: self,
            progress: watch::Sender::default(),
        };
        let publication = upstream.publication();
        let compared = compare_slice(&snapshots, &publication, holds(follower), round).await;
        snapshots.gate.open();
        match compared {
            Ok(slice) => self.record(round, slice).await,
            Err(error) => {
                self.record_failure(&mut round.failures, &with_causes(&error), started)
                    .await;
                Attempt::RoundContinues
            }
        }
    }

    async fn record(&self, round: &mut Round, mut slice: Slice) -> Attempt {
        let (state, replica) = (self.replica.state(), self.name());
        let end = round.record(&mut slice);
        let change = state.record_slice(replica, &slice, end.as_ref(), clock::now());
        if !self.store(change).await {
            // The differences of this slice would otherwise stay unreported until the next round.
            round.repeat(&slice);
            return Attempt::RoundContinues;
        }
        let stored = self.replica.state();
        let differing = stored.differing_tables(replica);
        let has_differences = slice
            .reports
            .iter()
            .any(|it| it.result == VerifyResult::Different);
        if has_differences && differing != state.differing_tables(replica) {
            self.warn(&ROWS_DIFFER, &differing.to_string());
        }
        let failure = stored.row_check_failure(replica);
        if let Some(cause) = failure.filter(|_| failure != state.row_check_failure(replica)) {
            self.warn(&ROWS_UNCHECKED, cause);
        }
        end.map_or(Attempt::RoundContinues, |_| Attempt::RoundEnded)
    }

    async fn record_failure(&self, failures: &mut Failures, cause: &str, started: Instant) {
        if failures.is_empty() {
            tracing::info!(
                replica = self.name(),
                cause,
                "the row check of a replica has failed, and will be repeated"
            );
        }
        if let Some(cause) = failures.record(cause, started.elapsed()) {
            self.report_unchecked(&cause).await;
        }
    }

    /// Starts the warning that the rows cannot be checked, unless the replica already has it.
    async fn report_unchecked(&self, cause: &str) {
        let (state, replica) = (self.replica.state(), self.name());
        if state.row_check_failure(replica).is_none()
            && self
                .store(state.record_row_check_failure(replica, cause))
                .await
        {
            self.warn(&ROWS_UNCHECKED, cause);
        }
    }

    /// Returns whether the change was committed.
    async fn store(&self, change: Option<SpecChange>) -> bool {
        let stored = self.replica.upstream.sources.change_spec(change).await;
        if let Err(error) = &stored {
            let (replica, code) = (self.name(), error.error_code().code);
            tracing::warn!(replica, code, %error, "cannot store the result of a replica's row check");
        }
        stored.is_ok()
    }

    fn warn(&self, problem: &ErrorCode, detail: &str) {
        let replica = self.name();
        let (code, next) = (problem.code, problem.next.replace("NAME", replica));
        tracing::warn!(replica, code, next, detail, "{}", problem.title);
    }
}

impl ReplicaContext for RowWatch {
    fn position(&self, lsn: Lsn) -> Lsn {
        self.replica.upstream.position(lsn)
    }

    /// The timeout of a slice covers a replica that stops.
    fn stall_reason(&self) -> Option<String> {
        None
    }

    fn is_recopying(&self) -> bool {
        self.replica.status.borrow().state == FollowerState::Copying
    }
}

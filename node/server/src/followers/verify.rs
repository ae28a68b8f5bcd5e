//! Compares a logical replica with its source, on the node that writes the replica.

use std::{collections::BTreeMap, time::Duration};

use pgcapture_actors::{
    causes::with_causes,
    log::gate::Gate,
    verify::{ReplicaContext, Snapshots, Verifier},
};
use pgcapture_engine::{
    apply::{
        drift::Drift,
        verify::{Verification, VerifyOptions, VerifyProgress, VerifyResult},
    },
    cluster::{Follower, State},
    codes::{ErrorCode, verify as codes},
    lsn::Lsn,
    tables::coverage::TableSpec,
};
use tokio::{sync::watch, time::timeout};

use super::{FollowerState, Followers, spec::patterns, status::Running};
use crate::sources::SourceError;

/// How long a verification waits for the replica's worker to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);

impl Followers {
    /// Compares a replica with its source at one position. Dropping the future cancels the
    /// comparison.
    ///
    /// # Errors
    ///
    /// Fails if the comparison cannot be made. Differences are reported in the result, not as an
    /// error.
    pub async fn verify(
        &self,
        name: &str,
        options: VerifyOptions,
    ) -> Result<Verification, SourceError> {
        self.verify_with_progress(name, options, watch::Sender::default())
            .await
    }

    /// Like `verify`, but also reports progress.
    pub(crate) async fn verify_with_progress(
        &self,
        name: &str,
        options: VerifyOptions,
        progress: watch::Sender<VerifyProgress>,
    ) -> Result<Verification, SourceError> {
        let before = self.state();
        let follower = before.follower(name)?.clone();
        let has_all_tables = options.tables.is_empty();
        let source = self.sources.get(&follower.source)?;
        let watched = Watched {
            followers: self,
            follower: &follower,
        };
        let rejected = |error_code: &'static ErrorCode, text| SourceError::Checks {
            error_code,
            text,
            next: error_code
                .next
                .replace("replica show NAME", &format!("replica show {name}")),
        };
        let Some(gate) = self.current_gate(&follower).await else {
            let why = watched.stall_reason();
            let why = why.unwrap_or_else(|| format!("replica {name} is still starting"));
            return Err(rejected(&codes::POSITION_NOT_REACHED, why));
        };
        let Some(permit) = gate.acquire().await else {
            let text = format!("replica {name} is already being verified");
            return Err(rejected(&codes::IN_PROGRESS, text));
        };
        let owner = self.state().session_owner(&follower);
        let verifier = Verifier {
            snapshots: Snapshots {
                source: self.sources.connection_of(&source)?.with_owner(owner),
                target: self.connection_of(&follower)?.with_owner(owner),
                id: follower.log_id(),
                log: self.routes.log(&follower.source),
                gate: permit,
                context: &watched,
                progress,
            },
            publication: source.publication.clone(),
            table_spec: TableSpec::new(&source.tables, &source.exclude),
            needs_all_tables: before.needs_all_tables(&follower),
            is_whole: follower.is_whole,
            held: patterns(&follower),
            options,
        };
        let found = Box::pin(verifier.run()).await;
        let found = found.map_err(|error| {
            let status = self.status(&follower);
            let is_retrying = status.state == FollowerState::Retrying;
            let cause = status.diagnostic.filter(|_| is_retrying);
            let cause =
                cause.map(|it| format!("; the replica is retrying after {}: {}", it.code, it.text));
            rejected(
                error.error_code(),
                with_causes(&error) + &cause.unwrap_or_default(),
            )
        })?;
        log_result(name, &found);
        // The report is still true, and a repair has been committed.
        let stored = self.store_result(&follower, &before, &found, has_all_tables);
        if let Err(error) = stored.await {
            let code = error.error_code().code;
            tracing::warn!(replica = name, code, %error, "cannot store the result of a verification");
        }
        Ok(found)
    }

    /// Starts and ends the replica's warnings. `before` is the state at the start of the verification.
    async fn store_result(
        &self,
        follower: &Follower,
        before: &State,
        found: &Verification,
        has_all_tables: bool,
    ) -> Result<(), SourceError> {
        let name = follower.name.as_str();
        let mut results = found.tables.iter().map(|it| it.result);
        let has_repaired = results.any(|it| it == VerifyResult::Repaired);
        // An operator may have corrected the replica manually.
        let had_warning =
            before.unverified_reason(name).is_some() || !before.differing_tables(name).is_empty();
        if has_repaired || had_warning {
            self.mark_corrected(follower).await?;
        }
        let rows = self
            .state()
            .record_verification(name, found, has_all_tables);
        self.sources.change_spec(rows).await?;
        let Some(schema) = found.schema.as_ref().filter(|_| has_all_tables) else {
            return Ok(());
        };
        if found.is_equal() {
            let verified = self.state().mark_verified(name, before);
            self.sources.change_spec(verified).await?;
        }
        if schema.is_equal() {
            let drift = self.state().record_drift(name, &Drift::None);
            self.sources.change_spec(drift).await?;
        }
        Ok(())
    }

    /// Returns the gate of the replica's worker. Waits for a worker that a resume or a recopy has just replaced.
    async fn current_gate(&self, follower: &Follower) -> Option<Gate> {
        if follower.is_paused {
            return None;
        }
        let current = |all: &BTreeMap<String, Running>| {
            let running = all.get(&follower.name).filter(|it| it.matches(follower));
            running.map(|it| it.gate.clone())
        };
        let mut running = self.running.subscribe();
        let started = running.wait_for(|all| current(all).is_some());
        let all = timeout(START_TIMEOUT, started).await.ok()?.ok()?;
        current(&all)
    }
}

fn log_result(name: &str, found: &Verification) {
    let summary = found.summary();
    if found.is_equal() {
        tracing::info!(replica = name, summary, "verified a replica");
    } else {
        let ErrorCode { code, next, .. } = codes::DIFFERENT;
        tracing::warn!(
            replica = name,
            code,
            next,
            summary,
            "a replica differs from its source"
        );
    }
}

struct Watched<'a> {
    followers: &'a Followers,
    follower: &'a Follower,
}

impl ReplicaContext for Watched<'_> {
    fn position(&self, lsn: Lsn) -> Lsn {
        let state = self.followers.state();
        let history = state.history(&self.follower.source).cloned();
        history.unwrap_or_default().position(lsn)
    }

    fn stall_reason(&self) -> Option<String> {
        let Follower { name, source, .. } = self.follower;
        let state = self.followers.state();
        let is_halted = |now| self.followers.status(now).state == FollowerState::Halted;
        let why = match state.follower(name) {
            Err(_) => "was removed",
            Ok(now) if now.is_paused => "is paused",
            Ok(now) if !now.is_copied => "is being copied",
            Ok(now) if is_halted(now) => "has halted",
            Ok(_) if state.source(source).is_ok_and(|it| it.paused) => "has a paused source",
            Ok(_) if !self.followers.running.borrow().contains_key(name) => {
                "is not running on this node"
            }
            Ok(_) => return None,
        };
        Some(format!("replica {name} {why}"))
    }

    fn is_recopying(&self) -> bool {
        let state = self.followers.state();
        let now = state.follower(&self.follower.name);
        now.is_ok_and(|now| self.followers.status(now).state == FollowerState::Copying)
    }
}

//! The last phase of every switchover, successful or not: re-enables writes on the database that is
//! now the source.
//!
//! Every step is idempotent and may be repeated by this node or by the source's next owner.

use std::{mem, time::Duration};

use pgcapture_actors::{clock, postgres::upgrade::Database};
use pgcapture_engine::{
    apply::{
        drift::Drift,
        pool_route::{PoolEnding, Route},
    },
    backoff::Backoff,
    cluster::{OperatorMessage, Pooler, Switchover, SwitchoverStep},
    codes::{apply::UNTRUSTED_OWNER, upgrade as codes},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Pair, Run, Upgrades, failure,
    pool::{REPAIR, locate_pool},
    remark,
};
use crate::{jobs::retry, sources::SourceError};

/// The retry back-off. Its maximum is short, because the application cannot write in the meantime.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// Timeout of one attempt. The next attempt uses a new connection.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for PgBouncer and for each cleanup step. After it, the step is left to the operator.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to retry dropping a former source's slot while its server may be restarting. Less than [`CLEANUP_TIMEOUT`],
/// so that the last error is reported instead of a timeout.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(500);

fn lost_warnings() -> OperatorMessage {
    let text = "any differences that the switchover found are not listed, because it was interrupted after its decision";
    OperatorMessage {
        next: "read them in the log of the node that started the switchover".to_owned(),
        ..OperatorMessage::new(&codes::DIFFERS, text)
    }
}

impl Run {
    /// Re-enables writes on the source and ends the switchover.
    ///
    /// `why` is the reason for keeping the current source. It is ignored if the outcome is already
    /// decided. If `was_cut_off`, an earlier run may have lifted the fence partially.
    pub(super) async fn open(&self, why: Option<OperatorMessage>, was_cut_off: bool) {
        let stay = || self.advance(SwitchoverStep::Stay(why.clone()));
        self.retry_forever(stay).await;
        let Ok(pair) = self.upgrades.pair(&self.name) else {
            return;
        };
        let Some(decided) = pair.upgrade.in_progress() else {
            return;
        };
        // Log these now, because they are lost if the source moves to another node.
        let (source, kind) = (self.name.as_str(), decided.kind.as_str());
        let log = |OperatorMessage { code, text, next }: &OperatorMessage| {
            tracing::warn!(source, kind, code, next, "{text}");
        };
        let earlier = self.journal.warnings();
        decided.failure.iter().chain(&earlier).for_each(log);
        let mut warnings = Vec::from_iter((was_cut_off && decided.has_moved()).then(lost_warnings));
        if decided.fenced_at.is_some() {
            Box::pin(self.unfence_until_done(was_cut_off)).await;
            if let Some(pooler) = &decided.pooler {
                warnings.extend(Box::pin(self.resume(&pair, pooler, decided.has_moved())).await);
            }
        }
        let opened_at = clock::now();
        warnings.extend(Box::pin(self.upgrades.clean_up_switchover(&pair)).await);
        warnings.iter().for_each(log);
        tracing::info!(source, kind, url = pair.source.url, "switchover ended");
        let end = SwitchoverStep::End {
            opened_at,
            warnings: [earlier, warnings].concat(),
        };
        self.retry_forever(|| self.advance(end.clone())).await;
    }

    async fn unfence_until_done(&self, was_cut_off: bool) {
        let record = |has_failed| {
            self.upgrades
                .sources
                .record_unfence(&self.name, self.switchover.began_at, has_failed);
        };
        let mut is_repeat = was_cut_off;
        let unfence = || {
            let unfence = self.unfence(mem::replace(&mut is_repeat, true));
            self.journal.step("let writers in", Box::pin(unfence))
        };
        self.retry_notifying(unfence, || record(true)).await;
        record(false);
    }

    /// Retries for as long as this node owns the switchover: giving up would leave the application
    /// without a database.
    async fn retry_forever<T, F>(&self, work: impl FnMut() -> F) -> T
    where
        F: Future<Output = Result<T, SourceError>>,
    {
        self.retry_notifying(work, || ()).await
    }

    async fn retry_notifying<T, F>(&self, mut work: impl FnMut() -> F, on_failure: impl Fn()) -> T
    where
        F: Future<Output = Result<T, SourceError>>,
    {
        let report = |error: SourceError| {
            on_failure();
            if self.journal.set_diagnostic(Some(remark(&error))) {
                let (code, next) = (error.error_code().code, error.next());
                tracing::error!(
                    source = self.name,
                    code,
                    next,
                    "the switchover cannot finish yet: {error}"
                );
            }
        };
        let done = retry(BACKOFF, || within(ATTEMPT_TIMEOUT, work()), report).await;
        self.journal.set_diagnostic(None);
        done
    }

    /// Re-enables writes on the source. `is_repeat` means that an earlier attempt may have removed the fence without
    /// terminating the read-only sessions.
    async fn unfence(&self, is_repeat: bool) -> Result<(), SourceError> {
        let pair = self.upgrades.pair(&self.name)?;
        let config = self.upgrades.sources.connection_of(&pair.source)?;
        let mut source = Database::connect_exclusive(&config).await?;
        // Check the cluster state only after acquiring the session: this node may have been paused
        // while a later switchover fenced the database.
        self.advance(SwitchoverStep::Stay(None)).await?;
        match source.stop_following(&pair.replica.log_id()).await {
            // No applier can start in such a database, and the application must be able to write again.
            Err(error) if error.code() == UNTRUSTED_OWNER.code => {
                tracing::warn!(code = error.code(), %error, "cannot delete the source's own apply position");
            }
            stopped => stopped?,
        }
        if is_repeat || source.is_fenced().await? {
            source.unfence().await?;
        }
        Ok(())
    }

    /// Resumes PgBouncer, unless the pool would send writes to a database outside the upgrade. Returns a warning if it
    /// routes to the wrong database or may still be paused.
    async fn resume(
        &self,
        pair: &Pair,
        pooler: &Pooler,
        has_moved: bool,
    ) -> Option<OperatorMessage> {
        let resume = || async {
            let mut console = self.upgrades.console(&self.name, pooler).await?;
            let target = console.target().await?;
            let route = match (has_moved, target == pooler.led_to) {
                (true, true) => Route::Unchanged,
                // The route was already checked before the swap was committed.
                (true, false) => Route::Expected,
                (false, _) => {
                    let planned = self.upgrades.planned_redirect(pair, pooler).await?;
                    planned.route(&locate_pool(&target).await)
                }
            };
            let ending = route.ending(has_moved);
            if ending != PoolEnding::KeepPaused {
                console.resume_without_delay().await?;
            }
            Ok(ending.warning(&target))
        };
        let resumed = self.retry_forever(|| self.journal.step("resume PgBouncer", resume()));
        let text = match timeout(CLEANUP_TIMEOUT, resumed).await {
            Ok(problem) => problem?,
            Err(_) => format!("{} may still be paused and holding queries", pooler.url),
        };
        Some(OperatorMessage {
            next: REPAIR.to_owned(),
            ..OperatorMessage::new(&codes::POOLER, &text)
        })
    }
}

impl Upgrades {
    /// Removes the objects that only a switchover needs. Returns a warning for each failed removal.
    pub(super) async fn clean_up_switchover(&self, pair: &Pair) -> Vec<OperatorMessage> {
        let Pair {
            source, replica, ..
        } = pair;
        let drop_slot = || async {
            let mut other = Database::connect_exclusive(&self.configs(pair)?.1).await?;
            self.check_unchanged(pair).await?;
            Ok(other.drop_slot(&source.slot).await?)
        };
        // Retry if the former source is restarting: its slot would retain all WAL of the reverse replication.
        let has_moved = pair
            .upgrade
            .in_progress()
            .is_some_and(Switchover::has_moved);
        let slot = async {
            let deadline = Instant::now() + RESTART_TIMEOUT;
            loop {
                match Box::pin(drop_slot()).await {
                    Err(SourceError::Postgres { .. }) if has_moved && Instant::now() < deadline => {
                        sleep(RESTART_POLL_INTERVAL).await;
                    }
                    result => return result,
                }
            }
        };
        let triggers = async {
            let mut database = Database::connect_exclusive(&self.configs(pair)?.0).await?;
            self.check_unchanged(pair).await?;
            Ok(database.remove_fence_triggers().await?)
        };
        let passwords = async {
            let sources = self.sources.secrets();
            let forgotten = [
                sources.forget_unused(&source.name, source.password.as_ref()),
                self.followers
                    .secrets()
                    .forget_unused(&replica.name, replica.password.as_ref()),
                self.secrets.forget_unused(&source.name, None),
            ];
            let forgotten: Result<(), _> = forgotten.into_iter().collect();
            forgotten.map_err(SourceError::of_secret)
        };
        // Its text would describe the databases in their former roles.
        let drift = self.state().record_drift(&replica.name, &Drift::None);
        let drift = self.sources.change_spec(drift.filter(|_| has_moved));
        let what = format!("slot \"{}\" of {}", source.slot, replica.url);
        let left = [
            try_cleanup(&what, Box::pin(slot)).await,
            try_cleanup("the fence triggers", Box::pin(triggers)).await,
            try_cleanup("a copy of a password", passwords).await,
            try_cleanup("the warning of the schema check", drift).await,
        ];
        left.into_iter().flatten().collect()
    }

    /// Confirms through Raft that this switchover is still the current one. After a later
    /// switchover, the other database's slot would be the source's slot.
    async fn check_unchanged(&self, pair: &Pair) -> Result<(), SourceError> {
        let Some(switchover) = pair.upgrade.in_progress() else {
            return Ok(());
        };
        let stay = SwitchoverStep::Stay(None);
        self.advance(&pair.source.name, switchover, stay).await
    }
}

/// Tries a removal once and returns a warning if it fails.
pub(super) async fn try_cleanup(
    what: &str,
    work: impl Future<Output = Result<(), SourceError>>,
) -> Option<OperatorMessage> {
    let error = within(CLEANUP_TIMEOUT, work).await.err()?;
    let text = format!("could not remove {what}: {error}");
    Some(OperatorMessage::new(&codes::LEFT_OVER, &text))
}

pub(super) async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, SourceError>>,
) -> Result<T, SourceError> {
    let silent = &pgcapture_engine::codes::source::UNREACHABLE;
    let late = |_| Err(failure(silent, format!("no response within {limit:?}")));
    timeout(limit, work).await.unwrap_or_else(late)
}

//! Periodically compares a logical replica's schema with its source's, and stores a warning while they differ.
//!
//! The applier checks each statement that it replays, but cannot notice DDL that never reaches it, a change made on the
//! replica, or every way in which the same text can mean something else. [`pgcapture_engine::apply::drift`] makes the
//! decisions.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_actors::{
    apply::Upstream as _,
    causes::with_causes,
    log::{ChangeLog, reach::complete_before},
    postgres::{
        Config, PgError, catalog,
        ddl::maintain_ddl_capture,
        schema::{Scope, fingerprint},
        schema_check::CheckSession,
    },
};
use pgcapture_config::schema_check::SchemaCheck;
use pgcapture_engine::{
    apply::{
        drift::{Drift, DriftTracker},
        schema::unquoted,
        verify::SchemaDifference,
    },
    cluster::{Follower, State},
    codes::apply::{SCHEMA_DRIFT, SCHEMA_UNCHECKED},
    dump::TableName,
    lsn::Lsn,
    slot::history::History,
};
use tokio::{
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};

use super::{
    spec::{holds, schema_check},
    status::{FollowerState, FollowerStatus},
    upstream::FollowedSource,
};

/// Timeout of one comparison, including the wait for the replica to reach the source's position.
const COMPARISON_TIMEOUT: Duration = Duration::from_mins(5);
const POSITION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A replica that lags by more than this is not compared. Its lag has its own warning.
const LAG_MAX: Duration = Duration::from_mins(1);

/// The parts of the cluster state whose change discards the comparisons so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Conditions {
    setting: SchemaCheck,
    /// A switchover changes both catalogs, and compares them itself.
    is_switching: bool,
    incarnation: u16,
}

/// The inputs of a comparison. Equal inputs give the same result.
#[derive(Debug, PartialEq, Eq)]
struct Inputs {
    source_fingerprint: String,
    replica_fingerprint: String,
    /// `None` stands for the whole schema.
    tables: Option<Vec<TableName>>,
}

#[derive(Debug, Default)]
struct Progress {
    tracker: DriftTracker,
    /// The inputs and the conclusion of the latest comparison.
    compared: Option<(Inputs, Drift)>,
}

pub(super) struct SchemaWatch {
    pub(super) follower: Follower,
    pub(super) upstream: Arc<FollowedSource>,
    pub(super) target: Config,
    pub(super) log: Arc<dyn ChangeLog>,
    pub(super) status: watch::Receiver<FollowerStatus>,
    /// Shared by all replicas of the node, and never closed.
    pub(super) permits: Arc<Semaphore>,
}

impl SchemaWatch {
    /// Runs until the future is dropped or the node shuts down.
    pub(super) async fn run(self) {
        let mut states = self.upstream.consensus.state();
        loop {
            let current = self.conditions(&self.state());
            let changed = states.wait_for(|state| self.conditions(state) != current);
            let is_closed = match current.setting {
                SchemaCheck::Every(interval) if !current.is_switching => tokio::select! {
                    changed = changed => changed.is_err(),
                    never = self.watch(interval) => match never {},
                },
                SchemaCheck::Every(_) | SchemaCheck::Off => changed.await.is_err(),
            };
            if is_closed {
                return;
            }
        }
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.upstream.consensus.state().borrow())
    }

    fn conditions(&self, state: &State) -> Conditions {
        let Follower { name, source, .. } = &self.follower;
        Conditions {
            setting: schema_check(state, name),
            is_switching: state.switchover_in_progress(source).is_some(),
            incarnation: state.history(source).map_or(0, History::incarnation),
        }
    }

    async fn watch(&self, interval: Duration) -> Infallible {
        let mut progress = Progress::default();
        loop {
            sleep(progress.tracker.pause(interval, self.has_warning())).await;
            let _permit = self.permits.acquire().await;
            if !self.is_keeping_up() {
                continue;
            }
            let compared = timeout(COMPARISON_TIMEOUT, Box::pin(self.compare(&mut progress)));
            let drift = match compared.await {
                Ok(Ok(drift)) => Some(drift),
                Ok(Err(error)) => self.note_failure(&mut progress, &with_causes(&error)),
                Err(_) => self.note_failure(&mut progress, "it timed out after 5 minutes"),
            };
            if let Some(drift) = drift {
                self.store(&drift).await;
            }
        }
    }

    fn has_warning(&self) -> bool {
        let (state, name) = (self.state(), &self.follower.name);
        let warning = state.schema_differences(name);
        warning.or(state.schema_check_failure(name)).is_some()
    }

    fn is_keeping_up(&self) -> bool {
        let FollowerStatus { state, lag, .. } = *self.status.borrow();
        let sources = &self.upstream.sources;
        let source = sources.get(&self.follower.source);
        state == FollowerState::Following
            && lag <= LAG_MAX
            && source.is_ok_and(|source| sources.is_read(&source))
    }

    async fn compare(&self, progress: &mut Progress) -> Result<Drift, PgError> {
        let mut source = CheckSession::on_source(&self.upstream.config()?).await?;
        let mut replica = CheckSession::on_replica(&self.target).await?;
        let publication = self.upstream.publication();
        // `REASSIGN OWNED` reaches the stream only after this step, which the agent may not have run yet.
        let is_reported = !progress.tracker.has_differences()
            || maintain_ddl_capture(source.connection(), &publication, true).await?;
        let inputs = Inputs {
            source_fingerprint: fingerprint(source.connection()).await?,
            replica_fingerprint: fingerprint(replica.connection()).await?,
            tables: self.tables(&mut source, &publication).await?,
        };
        if let Some((earlier, drift)) = &progress.compared
            && *earlier == inputs
            && !progress.tracker.needs_comparison()
        {
            return Ok(drift.clone());
        }
        let tables = inputs.tables.as_deref();
        let scope = tables.map_or(Scope::Whole, Scope::Tables);
        // A concurrent detach adds a constraint to its partition at once, but reaches the replica only when it ends.
        let detaches = catalog::unfinished_detaches(source.connection()).await?;
        let detaching = Vec::from_iter(detaches.iter().map(|(partition, _)| unquoted(partition)));
        let schema = source.read(scope).await?;
        let end = catalog::current_flush_lsn(source.connection()).await?;
        self.wait_for_replica(&mut replica, end).await?;
        let mut differences = replica.differences(&schema, scope).await?;
        SchemaDifference::remove_allowed(&mut differences, tables);
        let is_partial = self.state().is_of_partial_upgrade(&self.follower);
        differences
            .retain(|it| !it.is_accepted(is_partial) && !detaching.contains(&it.key.identity));
        let is_quiet =
            is_reported && fingerprint(source.connection()).await? == inputs.source_fingerprint;
        let drift = progress.tracker.record(differences, is_quiet);
        progress.compared = Some((inputs, drift.clone()));
        Ok(drift)
    }

    async fn tables(
        &self,
        source: &mut CheckSession,
        publication: &str,
    ) -> Result<Option<Vec<TableName>>, PgError> {
        if self.follower.is_whole {
            return Ok(None);
        }
        let mut tables = catalog::published_names(source.connection(), publication).await?;
        tables.retain(holds(&self.follower));
        tables.sort();
        Ok(Some(tables))
    }

    /// Waits until the replica has every transaction that committed before `end`, an LSN of the source's server.
    async fn wait_for_replica(&self, replica: &mut CheckSession, end: Lsn) -> Result<(), PgError> {
        let history = self.state().history(&self.follower.source).cloned();
        let end = history.unwrap_or_default().position_of_end(end);
        loop {
            self.log.request_progress(end);
            if let Some(applied) = replica.applied(&self.follower.log_id()).await? {
                let complete = complete_before(&*self.log, applied).await;
                if complete.map_err(|it| PgError::check(&SCHEMA_UNCHECKED, it.to_string()))? >= end
                {
                    return Ok(());
                }
            }
            sleep(POSITION_POLL_INTERVAL).await;
        }
    }

    fn note_failure(&self, progress: &mut Progress, cause: &str) -> Option<Drift> {
        let replica = self.follower.name.as_str();
        if !progress.tracker.is_failing() {
            tracing::info!(
                replica,
                cause,
                "the schema check of a replica has failed, and will be repeated"
            );
        }
        progress.tracker.record_failure(cause)
    }

    /// Commits a conclusion and logs it, if it is new. The next comparison retries a failed commit.
    async fn store(&self, drift: &Drift) {
        let replica = self.follower.name.as_str();
        let Some(change) = self.state().record_drift(replica, drift) else {
            return;
        };
        if let Err(error) = self.upstream.sources.change_spec(Some(change)).await {
            let code = error.error_code().code;
            tracing::warn!(replica, code, %error, "cannot store the result of a replica's schema check");
            return;
        }
        let (problem, detail) = match drift {
            Drift::Confirmed(differences) => (&SCHEMA_DRIFT, differences),
            Drift::Unchecked(cause) => (&SCHEMA_UNCHECKED, cause),
            Drift::None | Drift::Unconfirmed => {
                tracing::info!(replica, "a warning of a replica's schema check has ended");
                return;
            }
        };
        let (code, next) = (problem.code, problem.next.replace("NAME", replica));
        tracing::warn!(replica, code, next, detail, "{}", problem.title);
    }
}

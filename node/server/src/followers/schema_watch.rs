//! Periodically compares a logical replica's schema with its source's, and stores a warning while they differ.
//!
//! The applier checks each statement that it replays, but cannot notice DDL that never reaches it, a change made on the
//! replica, or every way in which the same text can mean something else. [`pgcapture_engine::apply::drift`] makes the
//! decisions.

use std::{convert::Infallible, future::pending, time::Duration};

use pgcapture_actors::{
    apply::Upstream as _,
    causes::with_causes,
    log::reach::complete_before,
    postgres::{
        PgError, catalog,
        ddl::maintain_ddl_capture,
        schema::{Scope, fingerprint},
        schema_check::CheckSession,
    },
};
use pgcapture_config::check_interval::CheckInterval;
use pgcapture_engine::{
    apply::{
        drift::{Drift, DriftTracker},
        schema::unquoted,
        verify::SchemaDifference,
    },
    codes::apply::{SCHEMA_DRIFT, SCHEMA_UNCHECKED},
    dump::TableName,
    lsn::Lsn,
};
use tokio::time::{sleep, timeout};

use super::{
    periodic::CheckedReplica,
    spec::{holds, schema_check},
};

/// Timeout of one comparison, including the wait for the replica to reach the source's position.
const COMPARISON_TIMEOUT: Duration = Duration::from_mins(5);
const POSITION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A replica that lags by more than this is not compared. Its lag has its own warning.
const LAG_MAX: Duration = Duration::from_mins(1);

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
    pub(super) replica: CheckedReplica,
}

impl SchemaWatch {
    /// Runs until the future is dropped or the node shuts down.
    pub(super) async fn run(self) {
        let watch = |setting| self.watch(setting);
        self.replica.run(schema_check, watch).await;
    }

    async fn watch(&self, setting: CheckInterval) -> Infallible {
        match setting {
            CheckInterval::Every(interval) => self.watch_every(interval).await,
            CheckInterval::Off => pending().await,
        }
    }

    async fn watch_every(&self, interval: Duration) -> Infallible {
        let mut progress = Progress::default();
        loop {
            sleep(progress.tracker.pause(interval, self.has_warning())).await;
            let _permit = self.replica.permits.schema.acquire().await;
            if self
                .replica
                .lag_while_following()
                .is_none_or(|lag| lag > LAG_MAX)
            {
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
        let (state, name) = (self.replica.state(), &self.replica.follower.name);
        let warning = state.schema_differences(name);
        warning.or(state.schema_check_failure(name)).is_some()
    }

    async fn compare(&self, progress: &mut Progress) -> Result<Drift, PgError> {
        let mut source = CheckSession::on_source(&self.replica.upstream.config()?).await?;
        let mut replica = CheckSession::on_replica(&self.replica.target).await?;
        let publication = self.replica.upstream.publication();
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
        let is_partial = self
            .replica
            .state()
            .is_of_partial_upgrade(&self.replica.follower);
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
        if self.replica.follower.is_whole {
            return Ok(None);
        }
        let mut tables = catalog::published_names(source.connection(), publication).await?;
        tables.retain(holds(&self.replica.follower));
        tables.sort();
        Ok(Some(tables))
    }

    /// Waits until the replica has every transaction that committed before `end`, an LSN of the source's server.
    async fn wait_for_replica(&self, replica: &mut CheckSession, end: Lsn) -> Result<(), PgError> {
        let history = self
            .replica
            .state()
            .history(&self.replica.follower.source)
            .cloned();
        let end = history.unwrap_or_default().position_of_end(end);
        loop {
            self.replica.log.request_progress(end);
            if let Some(applied) = replica.applied(&self.replica.follower.log_id()).await? {
                let complete = complete_before(&*self.replica.log, applied).await;
                if complete.map_err(|it| PgError::check(&SCHEMA_UNCHECKED, it.to_string()))? >= end
                {
                    return Ok(());
                }
            }
            sleep(POSITION_POLL_INTERVAL).await;
        }
    }

    fn note_failure(&self, progress: &mut Progress, cause: &str) -> Option<Drift> {
        let replica = self.replica.follower.name.as_str();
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
        let replica = self.replica.follower.name.as_str();
        let Some(change) = self.replica.state().record_drift(replica, drift) else {
            return;
        };
        if let Err(error) = self
            .replica
            .upstream
            .sources
            .change_spec(Some(change))
            .await
        {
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

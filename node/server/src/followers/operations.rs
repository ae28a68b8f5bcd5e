//! Operator commands for logical replicas, and the checks that a database can become one.

use std::time::Duration;

use pgcapture_actors::{
    causes::with_causes,
    clock,
    postgres::{
        Config, Connection, PgError, Replication, catalog, copy::preflight, upgrade::Database,
    },
};
use pgcapture_config::{
    check::{Check, CheckSeverity},
    check_interval::{CheckInterval, RowCheck},
};
use pgcapture_engine::{
    cluster::{
        CheckSetting, Command, Follower, FollowerAction, OperatorMessage, PROTOCOL_JOB_SPECS,
        PROTOCOL_LOGICAL_REPLICAS, Rejection, ReplicaRejection, Source,
    },
    codes,
    decode::plugin::Plugin,
};
use tokio::time::timeout;

use super::{FollowerSpec, Followers, spec::scope};
use crate::sources::{SourceError, SourcePlan};

/// Timeout for removing pgcapture's objects from a replica's database, which may be unreachable.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a pause waits for the applier's session to end.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of adding a logical replica.
#[derive(Clone, Debug)]
pub struct AddedFollower {
    /// All checks that were run.
    pub checks: Vec<Check>,
    /// `None` if a check failed or this was a dry run.
    pub follower: Option<Follower>,
}

/// New settings for the periodic checks. `None` keeps a setting, and `Some(None)` selects its default.
#[derive(Clone, Copy, Debug)]
pub struct CheckSettings {
    pub schema: Option<Option<CheckInterval>>,
    pub rows: Option<Option<RowCheck>>,
}

impl CheckSettings {
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.schema.is_none() && self.rows.is_none()
    }
}

fn stored<T: Copy + PartialEq + ToString>(setting: Option<T>, off: T) -> CheckSetting {
    CheckSetting {
        text: setting.map(|it| it.to_string()),
        is_off: setting == Some(off),
    }
}

impl Followers {
    #[must_use]
    pub fn find(&self, name: &str) -> Option<Follower> {
        self.state().follower(name).ok().cloned()
    }

    /// Returns the replicas of `source` in name order, or all replicas if `source` is empty.
    #[must_use]
    pub fn list(&self, source: &str) -> Vec<Follower> {
        let state = self.state();
        let followers = state.followers.values();
        let wanted = followers.filter(|follower| source.is_empty() || follower.source == source);
        wanted.cloned().collect()
    }

    /// Checks a database and adds it as a logical replica, unless a check fails or `dry_run` is
    /// set. Idempotent.
    ///
    /// # Errors
    ///
    /// Fails if the request is invalid or cannot be stored. Problems with the database are returned
    /// as failed checks.
    pub async fn add(
        &self,
        mut spec: FollowerSpec,
        dry_run: bool,
    ) -> Result<AddedFollower, SourceError> {
        if spec.is_whole && !spec.follower.tables.is_empty() {
            let text =
                "a replica with the whole schema holds every captured table; do not specify tables"
                    .to_owned();
            return Err(SourceError::Invalid { text });
        }
        spec.follower.is_whole = spec.is_whole;
        self.sources
            .wait_for_protocol(PROTOCOL_LOGICAL_REPLICAS)
            .await;
        let source = self.sources.get(&spec.follower.source)?;
        if let Some(existing) = self.existing(&spec) {
            let mut plan = SourcePlan::default();
            let follower = Some(existing?);
            plan.passed("the replica already exists with the requested settings");
            let checks = plan.checks;
            return Ok(AddedFollower { checks, follower });
        }
        self.sources.check_memory(|jobs| jobs.replicas += 1)?;
        let password = spec.follower.password.as_ref();
        self.sources
            .check_credentials(&spec.follower.url, password)
            .await?;
        let source_config = self.sources.connection_of(&source)?;
        let config = spec.connection()?;
        let mut plan = check(&spec.follower, &source, &source_config, &config).await;
        plan.checks.extend(self.check_no_gap(&source.name));
        let is_wanted = !plan.has_errors() && !dry_run;
        let checks = plan.checks;
        if !is_wanted {
            let follower = None;
            return Ok(AddedFollower { checks, follower });
        }
        let FollowerSpec {
            mut follower,
            inline,
            ..
        } = spec;
        if let Some(password) = inline {
            let stored = self.secrets.store(&follower.name, password.expose());
            follower.password = Some(stored.map_err(SourceError::of_secret)?);
        }
        follower.created_at = clock::now();
        let add = Command::AddFollower(Box::new(follower.clone()));
        self.consensus.propose(add).await?;
        tracing::info!(
            replica = follower.name,
            source = follower.source,
            "added a logical replica"
        );
        let follower = Some(follower);
        Ok(AddedFollower { checks, follower })
    }

    /// Returns a failed check if the source has stopped at a gap. A new replica's initial copy would precede the end of
    /// the gap, so the replica would halt there too.
    fn check_no_gap(&self, source: &str) -> Option<Check> {
        self.state().sources.get(source)?.open_gap()?;
        let text =
            format!("source {source} has stopped at a gap, at which a new replica would halt too");
        let next = format!("first run: pgcapture source resume {source} --accept-gap");
        Some(Check::with_code(CheckSeverity::Error, &codes::apply::GAP, text).next(next))
    }

    /// If the name is taken, returns the existing replica when its definition matches, and an error
    /// otherwise.
    fn existing(&self, spec: &FollowerSpec) -> Option<Result<Follower, SourceError>> {
        let name = spec.follower.name.clone();
        let state = self.state();
        if state.replicas.contains_key(&name) {
            return Some(Err(
                Rejection::from(ReplicaRejection::Exists { name }).into()
            ));
        }
        let existing = state.follower(&name).ok()?.clone();
        let mut wanted = spec.follower.clone();
        if spec.inline.is_some() {
            // A password in the url was moved to a file when the replica was added.
            wanted.password.clone_from(&existing.password);
        }
        Some(if existing.is_same_definition(&wanted) {
            Ok(existing)
        } else {
            Err(Rejection::from(ReplicaRejection::Exists { name }).into())
        })
    }

    /// Applies an action, such as pause or resume, to a replica.
    ///
    /// # Errors
    ///
    /// Fails if the replica does not exist or the command cannot be committed.
    pub async fn act(&self, name: &str, action: FollowerAction) -> Result<Follower, SourceError> {
        let is_pause = matches!(action, FollowerAction::Pause);
        let command = Command::ActOnFollower {
            name: name.to_owned(),
            action,
        };
        self.consensus.propose(command).await?;
        let follower = self.state().follower(name)?.clone();
        if is_pause {
            self.wait_for_applier_exit(&follower).await;
        }
        Ok(follower)
    }

    /// Sets how often a replica's schema and rows are compared with its source's.
    ///
    /// # Errors
    ///
    /// Fails if the replica does not exist, and while the cluster has nodes of an older version.
    pub async fn set_checks(&self, name: &str, checks: CheckSettings) -> Result<(), SourceError> {
        if checks.is_empty() {
            return Ok(());
        }
        self.sources.wait_for_protocol(PROTOCOL_JOB_SPECS).await;
        let state = self.state();
        let schema = checks.schema.map(|it| stored(it, CheckInterval::Off));
        let rows = checks.rows.map(|it| stored(it, RowCheck::OFF));
        let change = state.set_checks(name, schema.as_ref(), rows.as_ref())?;
        self.sources.change_spec(Some(change)).await
    }

    /// Waits until the applier's session in the replica's database has ended.
    ///
    /// Queries that database, because the applier may run on another node and its last commit may be in flight. A
    /// failure is only logged, so that an unreachable replica can still be paused.
    async fn wait_for_applier_exit(&self, follower: &Follower) {
        let wait = Box::pin(async {
            let mut database = Database::connect(&self.connection_of(follower)?).await?;
            Ok::<_, SourceError>(database.wait_for_applier_exit().await?)
        });
        let cause = match timeout(PAUSE_TIMEOUT, wait).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => with_causes(&error),
            Err(_elapsed) => format!("timed out after {PAUSE_TIMEOUT:?}"),
        };
        tracing::warn!(
            replica = follower.name,
            cause,
            "paused a logical replica, but cannot confirm that its applier's session has ended"
        );
    }

    /// Describes what [`Self::remove`] will do.
    #[must_use]
    pub fn removal_plan(follower: &Follower) -> Vec<String> {
        let Follower {
            name, source, url, ..
        } = follower;
        vec![
            format!("stop replicating source {source} to replica {name}"),
            "release the change log that was retained for it".to_owned(),
            format!("leave its tables and rows unchanged at {url}"),
            "drop its replication origin and pgcapture's own tables there".to_owned(),
        ]
    }

    /// Removes a replica and its password, and drops pgcapture's objects from its database. Returns
    /// a warning if those objects remain.
    ///
    /// # Errors
    ///
    /// Fails if the replica does not exist, or if the cluster state or the password file cannot be
    /// updated.
    pub async fn remove(
        &self,
        follower: &Follower,
    ) -> Result<Option<OperatorMessage>, SourceError> {
        let name = follower.name.clone();
        let config = self.connection_of(follower);
        self.consensus
            .propose(Command::RemoveFollower { name })
            .await?;
        let password = follower.password.as_ref();
        self.secrets.forget_replica(&follower.name, password)?;
        tracing::info!(replica = follower.name, "removed a logical replica");
        Box::pin(self.leave_topic(follower)).await;
        let clean = Box::pin(async {
            let mut database = Database::connect(&config?).await?;
            database.remove_replica(&follower.log_id()).await?;
            Ok::<_, SourceError>(database.has_unfinished_copy().await?)
        });
        let why = match timeout(CLEANUP_TIMEOUT, clean).await {
            Ok(Ok(false)) => return Ok(None),
            Ok(Ok(true)) => {
                "the schema lists the tables of an unfinished initial copy; the next `replica add` replaces them, \
                 but `upgrade start` needs a new, empty database".to_owned()
            }
            Ok(Err(error)) => with_causes(&error),
            Err(_elapsed) => format!("no response within {} s", CLEANUP_TIMEOUT.as_secs()),
        };
        let text = format!("schema pgcapture remains in {}: {why}", follower.url);
        Ok(Some(OperatorMessage::new(
            &codes::upgrade::LEFT_OVER,
            &text,
        )))
    }

    /// Removes the replica's subscription from a Pulsar topic. The change log does this periodically too, but would not
    /// get to it if the source is removed right after the replica.
    async fn leave_topic(&self, follower: &Follower) {
        let state = self.state();
        let (Ok(source), Some(topic)) = (
            state.source(&follower.source),
            state.log_backend(&follower.source).topic(),
        ) else {
            return;
        };
        let consumer = follower.subscription(&source.stream).consumer;
        self.routes
            .logs()
            .remove_subscription(topic, &consumer)
            .await;
    }
}

/// Checks whether a database can be a logical replica of a source, without changing anything. An
/// unreachable server is a failed check.
async fn check(
    follower: &Follower,
    source: &Source,
    source_config: &Config,
    config: &Config,
) -> SourcePlan {
    let mut plan = SourcePlan::default();
    match preflight(source_config, config, &scope(follower, source)).await {
        Ok(findings) => {
            for finding in findings {
                match finding.error_code {
                    Some(problem) if finding.is_warning => plan.warn(problem, finding.text),
                    Some(problem) => plan.fail(problem, finding.text),
                    None => plan.passed(finding.text),
                }
            }
        }
        Err(error) => plan.fail(error.error_code(), with_causes(&error)),
    }
    if plan.has_errors() {
        return plan;
    }
    match plugin(source_config, &source.slot).await {
        Ok(Some(Plugin::Pglogical)) => {
            let text = "pglogical_output does not send logical messages, which a replica needs to detect \
                        missing rows";
            let check = Check::with_code(
                CheckSeverity::Error,
                &codes::source::SLOT_OTHER_PLUGIN,
                text,
            );
            plan.checks.push(
                check.next(
                    "add the database as another source with pgoutput, and follow that source",
                ),
            );
        }
        Ok(Some(Plugin::Pgoutput) | None) => {}
        Err(error) => plan.fail(error.error_code(), with_causes(&error)),
    }
    plan
}

async fn plugin(config: &Config, slot: &str) -> Result<Option<Plugin>, PgError> {
    let mut connection = Connection::connect(config, Replication::Off).await?;
    let slot = catalog::slot(&mut connection, slot).await?;
    Ok(slot.and_then(|slot| slot.known_plugin()))
}

//! Worker for one logical replica: runs the initial copy, then applies changes.
//!
//! Before the copy takes its snapshot, a subscription is created at the current end of the change
//! log. This makes both the change log and the slot retain the changes that the replica will need.
//! Afterwards, the subscription advances with the replica and never gets ahead of it.

use std::{convert::Infallible, sync::Arc, time::Duration};

use jiff::Timestamp;
use metrics::{Counter, Gauge, counter, gauge};
use pgcapture_actors::{
    agent::Diagnostic,
    apply::{Applier, ApplyOptions, ApplyState, ApplyStatus, Upstream as _},
    causes::with_causes,
    clock,
    consensus::Consensus,
    copy::{CopyError, CopyOptions, STREAMS_MAX, copy},
    cursors::{Cursor, CursorStore, SubscriptionId},
    log::{ChangeLog, gate::Gate, paced::paced, routed::RoutedLog, selected::selected},
    memory::{Converter, MemoryBudget},
    postgres,
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::{
    apply::{
        halt::HaltCause,
        initial_copy::{CopyProgress, PIECE_BYTES},
        rewinds::{Positions, RewindWatch},
    },
    backoff::Backoff,
    checkpoint::Checkpoint,
    cluster::{Command, ConflictRule, Follower, FollowerAction},
    codes::{self, apply, initial_copy::LOG_STARTS_TOO_LATE},
    lsn::{Lsn, PgTime},
    slot::fence::SessionOwner,
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    fence_watch::watch_fence,
    periodic::{CheckPermits, CheckedReplica},
    row_watch::RowWatch,
    schema_watch::SchemaWatch,
    spec::{patterns, scope},
    status::{FollowerState, FollowerStatus},
    upstream::FollowedSource,
};
use crate::{
    jobs::{retry, terminate_former_sessions},
    sources::{Secrets, SourceError, Sources, diagnostic},
};

/// The retry back-off. Its maximum is long, because restarting a copy is expensive for both databases.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Time that a newly added source gets to start its change log.
const LOG_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval for polling the replica's position. Each poll that finds progress costs a Raft write.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs one logical replica.
pub(super) struct Worker {
    pub(super) follower: Follower,
    /// Marks the worker's sessions in both databases.
    pub(super) owner: SessionOwner,
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) cursors: Arc<dyn CursorStore>,
    pub(super) sources: Arc<Sources>,
    pub(super) secrets: Secrets,
    pub(super) log: Arc<RoutedLog>,
    pub(super) memory: MemoryBudget,
    /// Lets verification pause the applier at a given position.
    pub(super) gate: Gate,
    pub(super) check_permits: Arc<CheckPermits>,
    pub(super) status: watch::Sender<FollowerStatus>,
    pub(super) copy: watch::Sender<CopyProgress>,
}

impl Worker {
    /// Runs until dropped. After a halt, the worker only reports status. Resuming the replica
    /// creates a new worker.
    pub(super) async fn run(self) {
        let (follower, sources) = (&self.follower, &self.sources);
        let source = || sources.connection_of(&sources.get(&follower.source)?);
        let replica = || self.secrets.connection_of(follower);
        tokio::join!(
            terminate_former_sessions(&follower.name, self.owner, source),
            terminate_former_sessions(&follower.name, self.owner, replica),
            Box::pin(self.replicate())
        );
    }

    async fn replicate(&self) {
        let report = |diagnostic| self.report(diagnostic);
        if !self.follower.is_copied {
            retry(BACKOFF, || self.copy(), report).await;
        }
        match retry(BACKOFF, || self.follow(), report).await {}
    }

    fn report(&self, diagnostic: Diagnostic) {
        let replica = self.follower.name.as_str();
        let (code, next) = (diagnostic.code, diagnostic.next.as_str());
        let is_known = self.status.borrow().diagnostic.as_ref() == Some(&diagnostic);
        if !is_known {
            tracing::warn!(
                replica,
                code,
                next,
                "a replica is not applying changes: {}",
                diagnostic.text
            );
        }
        self.status.send_modify(|status| {
            status.state = FollowerState::Retrying;
            status.diagnostic = Some(diagnostic);
        });
    }

    fn target(&self) -> Result<postgres::Config, Diagnostic> {
        let config = self.secrets.connection_of(&self.follower);
        Ok(config.map_err(source_diagnostic)?.with_owner(self.owner))
    }

    fn source(&self) -> Result<postgres::Config, Diagnostic> {
        let source = self.sources.get(&self.follower.source);
        let config = source.and_then(|source| self.sources.connection_of(&source));
        Ok(config.map_err(source_diagnostic)?.with_owner(self.owner))
    }

    /// Returns the subscription that retains the change log for the replica.
    fn subscription(&self) -> Result<SubscriptionId, Diagnostic> {
        let source = self
            .sources
            .get(&self.follower.source)
            .map_err(source_diagnostic)?;
        Ok(self.follower.subscription(&source.stream))
    }

    fn upstream(&self) -> Result<Arc<FollowedSource>, Diagnostic> {
        let source = self
            .sources
            .get(&self.follower.source)
            .map_err(source_diagnostic)?;
        Ok(Arc::new(FollowedSource {
            name: source.name.clone(),
            publication: source.publication.clone(),
            owner: self.owner,
            sources: Arc::clone(&self.sources),
            consensus: Arc::clone(&self.consensus),
        }))
    }

    async fn copy(&self) -> Result<(), Diagnostic> {
        self.status
            .send_modify(|status| status.state = FollowerState::Copying);
        let source = self
            .sources
            .get(&self.follower.source)
            .map_err(source_diagnostic)?;
        let options = CopyOptions {
            source: self.source()?,
            target: self.target()?,
            scope: scope(&self.follower, &source),
            id: self.follower.log_id(),
            streams_max: STREAMS_MAX,
            piece_bytes: PIECE_BYTES,
            log: Some(Arc::<RoutedLog>::clone(&self.log)),
        };
        let subscription = self.follower.subscription(&source.stream);
        let held = self.end_of_log().await?;
        self.retain_from(&subscription, held).await?;
        let upstream = self.upstream()?;
        let position = async |at: Lsn| {
            let position = upstream.position(at);
            if held.lsn < position {
                return Ok(position);
            }
            Err(CopyError::Check {
                error_code: &LOG_STARTS_TOO_LATE,
                what: format!(
                    "the change log is already at {held}, but the snapshot is at {position}"
                ),
            })
        };
        let copied = Box::pin(copy(&options, &self.copy, position)).await;
        let position =
            copied.map_err(|error| diagnostic(error.error_code(), with_causes(&error)))?;
        self.retain_from(&subscription, position.checkpoint).await?;
        let state = self.consensus.state();
        let epoch = state.borrow().sources.get(&source.name).map(|it| it.epoch);
        let action = FollowerAction::Copied {
            epoch: epoch.unwrap_or(source.epoch),
        };
        let name = self.follower.name.clone();
        let noted = self
            .consensus
            .propose(Command::ActOnFollower { name, action });
        let noted = noted.await.map(drop);
        noted.map_err(|error| diagnostic(error.error_code(), error.text()))
    }

    /// Waits until the change log has started, and returns its last checkpoint.
    async fn end_of_log(&self) -> Result<Checkpoint, Diagnostic> {
        let mut tail = self.log.tail();
        let log_started = tail.wait_for(|tail| tail.last.is_some() || tail.resume_lsn > Lsn::ZERO);
        match timeout(LOG_START_TIMEOUT, log_started).await {
            Ok(Ok(tail)) => Ok(tail.last.unwrap_or_default()),
            Ok(Err(_)) | Err(_) => {
                let text = "the source's change log has not started yet".to_owned();
                Err(diagnostic(&LOG_STARTS_TOO_LATE, text))
            }
        }
    }

    /// Moves the subscription so that the change log is retained after `low_watermark`.
    async fn retain_from(
        &self,
        id: &SubscriptionId,
        low_watermark: Checkpoint,
    ) -> Result<(), Diagnostic> {
        let cursor = Cursor {
            low_watermark,
            acked_above: Vec::new(),
        };
        let stored = self.cursors.seek(id, cursor).await;
        stored.map_err(|error| diagnostic(error.error_code, error.to_string()))?;
        // If the replica was removed concurrently, the seek has recreated its subscription, which
        // must be removed again.
        let is_there = {
            let state = self.consensus.state();
            let state = state.borrow();
            let known = state.follower(&self.follower.name);
            known.is_ok_and(|known| known.created_at == self.follower.created_at)
        };
        if is_there {
            return Ok(());
        }
        let removed = self.cursors.remove(id).await;
        removed.map_err(|error| diagnostic(error.error_code, error.to_string()))
    }

    async fn committed_position(
        &self,
        id: &SubscriptionId,
    ) -> Result<Option<Checkpoint>, Diagnostic> {
        let cursor = self.cursors.load(id).await;
        let cursor = cursor.map_err(|error| diagnostic(error.error_code, error.to_string()))?;
        Ok(cursor.map(|it| it.low_watermark))
    }

    /// Stores a warning if the applier has resumed before a correction. Returns `false` if this must be repeated before the
    /// subscription moves, because its position is the only evidence that outlasts a restart.
    async fn observe_rewind(&self, rewinds: &mut RewindWatch, status: &ApplyStatus) -> bool {
        let (replica, positions) = (
            &self.follower.name,
            Positions {
                resumed_at: status.resumed_at,
                resume_count: status.resume_count,
                durable: status.durable,
            },
        );
        let change = rewinds.rewound_to(positions).and_then(|at| {
            let (state, now) = (self.consensus.state(), format!("{:.0}", Timestamp::now()));
            state.borrow().mark_rewound(replica, at.lsn, &now)
        });
        if let Err(error) = self.sources.change_spec(change).await {
            let code = error.error_code().code;
            tracing::warn!(replica, code, %error, "cannot store that a replica may have lost a correction");
            return false;
        }
        rewinds.advance(positions);
        true
    }

    /// Stores a warning if there are more conflicts than the `observed` ones. Returns how many the cluster state covers.
    async fn observe_conflicts(&self, observed: u64, status: &ApplyStatus) -> u64 {
        if status.conflict_count == observed {
            return observed;
        }
        // A verification clears the warning only if its text is unchanged, so the time has milliseconds.
        let (replica, now) = (&self.follower.name, format!("{:.3}", Timestamp::now()));
        let change = self.consensus.state().borrow().mark_conflict(replica, &now);
        if let Err(error) = self.sources.change_spec(change).await {
            let code = error.error_code().code;
            tracing::warn!(replica, code, %error, "cannot store that a replica has skipped a change");
            return observed;
        }
        status.conflict_count
    }

    fn is_of_upgrade(&self) -> bool {
        let state = self.consensus.state();
        let state = state.borrow();
        let upgrade = state.upgrade(&self.follower.source);
        upgrade.is_ok_and(|it| it.replica == self.follower.name)
    }

    fn checked(&self) -> Result<CheckedReplica, Diagnostic> {
        Ok(CheckedReplica {
            follower: self.follower.clone(),
            upstream: self.upstream()?,
            target: self.target()?,
            log: Arc::<RoutedLog>::clone(&self.log),
            status: self.status.subscribe(),
            permits: Arc::clone(&self.check_permits),
        })
    }

    fn apply_options(&self) -> Result<ApplyOptions, Diagnostic> {
        let mut log: Arc<dyn ChangeLog> = self.gate.wrap(Arc::<RoutedLog>::clone(&self.log));
        if !self.follower.tables.is_empty() {
            log = selected(log, patterns(&self.follower));
        }
        let converter = Converter::named(self.follower.name.clone());
        let log = paced(log, self.memory.clone(), converter.clone());
        let mut options = ApplyOptions::new(log, self.target()?, self.follower.log_id());
        options.on_conflict = self.follower.on_conflict.into();
        options.converter = converter;
        options.tables = patterns(&self.follower);
        options.has_owners = self.follower.is_whole;
        options.upstream = Some(self.upstream()?);
        Ok(options)
    }

    /// Applies changes from the change log.
    async fn follow(&self) -> Result<Infallible, Diagnostic> {
        let subscription = self.subscription()?;
        let mut rewinds = RewindWatch::new(self.committed_position(&subscription).await?);
        let options = self.apply_options()?;
        let name = &self.follower.name;
        let sequences =
            self.upstream()?
                .sync_sequences(name.clone(), self.target()?, self.status.subscribe());
        let _sequences = spawn(TaskKind::Followers, name, sequences);
        let (fence_tx, fence_problem) = watch::channel(None);
        let consensus = Arc::clone(&self.consensus);
        let fence = watch_fence(consensus, self.follower.clone(), self.target()?, fence_tx);
        let _fence = spawn(TaskKind::Followers, name, fence);
        let replica = self.checked()?;
        let _schema = spawn(TaskKind::Followers, name, SchemaWatch { replica }.run());
        let (replica, gate) = (self.checked()?, self.gate.clone());
        let _rows = spawn(TaskKind::Followers, name, RowWatch { replica, gate }.run());
        let mut applier = Applier::start(options);
        let mut status = applier.status();
        let mut tracker = StatusTracker::new(&self.follower);
        let (mut committed, mut has_halted, mut state) = (None, false, ApplyState::default());
        let mut conflicts = 0;
        loop {
            let ended = tokio::select! {
                ended = applier.join(), if !has_halted => Some(ended),
                () = sleep(POLL_INTERVAL) => None,
                // Publish a state change immediately, so that waiting clients do not wait for the
                // next poll.
                _ = status.wait_for(|status| status.state != state), if !has_halted => None,
            };
            let mut now = status.borrow().clone();
            now.diagnostic = now.diagnostic.or_else(|| fence_problem.borrow().clone());
            state = now.state;
            conflicts = self.observe_conflicts(conflicts, &now).await;
            let tail = *self.log.tail().borrow();
            tracker.is_of_upgrade = self.is_of_upgrade();
            self.status.send_replace(tracker.update(&now, tail.last));
            // After a restore the replica is ahead of the change log. The subscription must stay
            // behind until the agent has compared it with the slot and has passed any gap.
            let is_logged = |at: &Checkpoint| at.lsn < tail.resume_lsn || Some(*at) <= tail.last;
            let is_observed = self.observe_rewind(&mut rewinds, &now).await;
            let durable = now.durable.filter(|at| is_observed && is_logged(at));
            if let Some(durable) = durable.filter(|durable| committed < Some(*durable)) {
                // On failure, the next poll retries. Until then, the change log retains more than
                // necessary.
                match self.retain_from(&subscription, durable).await {
                    Ok(()) => committed = Some(durable),
                    Err(failure) => {
                        tracing::warn!(
                            replica = self.follower.name,
                            code = failure.code,
                            "{}",
                            failure.text
                        );
                    }
                }
            }
            match ended {
                None => {}
                // The applier has halted. Keep polling so that the growing lag stays visible.
                Some(Ok(_)) => has_halted = true,
                Some(Err(end)) => {
                    let text = format!("the applier {end}");
                    return Err(diagnostic(&codes::node::STORE_FAILED, text));
                }
            }
        }
    }
}

/// Converts the applier's status into the replica status and metrics.
struct StatusTracker {
    replica: String,
    source: String,
    on_conflict: ConflictRule,
    is_of_upgrade: bool,
    started_at: PgTime,
    /// When the replica was last caught up.
    caught_up_at: PgTime,
    lag: Gauge,
    changes: Counter,
    conflicts: Counter,
    counted: (u64, u64),
}

impl StatusTracker {
    fn new(follower: &Follower) -> Self {
        let replica = || vec![metrics::Label::new("replica", follower.name.clone())];
        Self {
            replica: follower.name.clone(),
            source: follower.source.clone(),
            on_conflict: follower.on_conflict,
            is_of_upgrade: false,
            started_at: clock::now(),
            caught_up_at: PgTime(0),
            lag: gauge!("pgcapture_replica_lag_seconds", replica()),
            changes: counter!("pgcapture_replica_applied_changes_total", replica()),
            conflicts: counter!("pgcapture_replica_conflicts_total", replica()),
            counted: (0, 0),
        }
    }

    fn update(&mut self, status: &ApplyStatus, newest: Option<Checkpoint>) -> FollowerStatus {
        let now = clock::now();
        let lacks_nothing = status.applied.map(|at| at.lsn) >= newest.map(|at| at.lsn);
        if lacks_nothing {
            self.caught_up_at = now;
        }
        // Time during which the source was idle does not count as lag.
        let since = match self.caught_up_at.max(status.commit_time) {
            // The position is unknown, for example because the applier cannot connect.
            PgTime(0) => self.started_at,
            since => since,
        };
        let lag = Duration::from_micros(u64::try_from(now.0 - since.0).unwrap_or(0));
        self.lag.set(lag.as_secs_f64());
        let (changes, conflicts) = self.counted;
        self.changes
            .increment(status.change_count.saturating_sub(changes));
        let conflicts = status.conflict_count.saturating_sub(conflicts);
        self.conflicts.increment(conflicts);
        self.counted = (status.change_count, status.conflict_count);
        FollowerStatus {
            state: match status.state {
                ApplyState::Halted => FollowerState::Halted,
                ApplyState::Applying if status.has_stale_tables => FollowerState::Copying,
                // The diagnostic remains until the applier has made progress again.
                ApplyState::Applying if status.diagnostic.is_some() => FollowerState::Retrying,
                ApplyState::Applying | ApplyState::Stopped => FollowerState::Following,
                ApplyState::Starting if status.diagnostic.is_none() => FollowerState::Unknown,
                ApplyState::Starting | ApplyState::Retrying => FollowerState::Retrying,
            },
            copy: None,
            applied: status.applied,
            lag,
            transaction_count: status.transaction_count,
            change_count: status.change_count,
            conflict_count: status.conflict_count,
            diagnostic: status
                .diagnostic
                .clone()
                .map(|diagnostic| self.with_commands(diagnostic, status.state)),
        }
    }

    /// Appends the commands that recover a halted replica to the suggested next step.
    fn with_commands(&self, diagnostic: Diagnostic, state: ApplyState) -> Diagnostic {
        if state != ApplyState::Halted {
            return diagnostic;
        }
        let (name, source) = (&self.replica, &self.source);
        let cause = HaltCause::of(diagnostic.code);
        if cause == HaltCause::LostChanges {
            let commands = match self.is_of_upgrade {
                true => format!(
                    "To end the upgrade: pgcapture upgrade finish {source} --yes. To start it again with an empty \
                     database: pgcapture upgrade start {source} --to URL"
                ),
                false => format!(
                    "To remove the replica: pgcapture replica rm {name} --yes. To add it with an empty \
                     database: pgcapture replica add {name} --source {source} --follow --url URL"
                ),
            };
            // The default advice for `REMOVED` addresses consumers, so use the advice for a gap instead.
            let advice = match diagnostic.code == codes::log::REMOVED.code {
                true => apply::GAP.next,
                false => &diagnostic.next,
            };
            let next = format!("{advice}. {commands}");
            return Diagnostic { next, ..diagnostic };
        }
        let skip = format!("replica skip {name}");
        let advice = diagnostic.next.replace("replica skip NAME", &skip);
        let mut next = format!("{advice}. To resume: pgcapture replica resume {name}");
        if cause.is_skippable() {
            next += &format!(". To skip this change: pgcapture replica skip {name}");
        }
        if cause == HaltCause::RowConflict {
            next += &format!(". To copy the table again: pgcapture replica recopy {name} TABLE");
        }
        if cause == HaltCause::RowConflict && self.on_conflict == ConflictRule::Halt {
            next += &format!(
                ". To stop halting at conflicts: pgcapture replica set {name} --on-conflict overwrite"
            );
        }
        Diagnostic { next, ..diagnostic }
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "map_err passes the error by value"
)]
fn source_diagnostic(error: SourceError) -> Diagnostic {
    Diagnostic {
        code: error.error_code().code,
        text: error.to_string(),
        next: error.next().to_owned(),
    }
}

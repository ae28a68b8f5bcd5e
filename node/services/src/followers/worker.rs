//! The life of one follower: its first copy, then its changes.
//!
//! Before the copy takes its snapshot a subscription keeps the log from where it ends then: neither the log nor the
//! slot lets go of what the replica will lack. Afterwards the subscription follows the replica, never before it.

use std::{convert::Infallible, sync::Arc, time::Duration};

use metrics::{Counter, Gauge, counter, gauge};
use pgcapture_actors::{
    agent::Trouble,
    apply::{Applier, ApplyOptions, ApplyState, ApplyStatus, Upstream as _},
    causes::with_causes,
    clock,
    consensus::Consensus,
    copy::{CopyError, CopyOptions, STREAMS_MAX, copy},
    cursors::{Cursor, CursorStore, SubscriptionId},
    log::{ChangeLog, gate::Gate, routed::RoutedLog, selected::selected},
    postgres,
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::{
    backoff::Backoff,
    checkpoint::Checkpoint,
    cluster::{Command, Follower, FollowerAction},
    codes::{self, Explanation, apply, initial_copy::LOG_TOO_YOUNG},
    copy::{CopyProgress, PIECE_BYTES},
    lsn::{Lsn, PgTime},
};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    status::{FollowerState, FollowerStatus},
    upstream::FollowedSource,
    wish::{patterns, scope},
};
use crate::sources::{Secrets, SourceError, Sources, trouble};

/// First pause after something has failed.
const RETRY_FIRST: Duration = Duration::from_secs(1);
/// Longest pause: a copy that begins anew is dear for both sides.
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Time for a source that has just been added to begin its log.
const LOG_MAX: Duration = Duration::from_secs(30);
/// How often it is looked how far the replica is. Each time costs the nodes a write when it has moved.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Halts that a new copy of the table resolves.
const ROW_CONFLICTS: [&Explanation; 2] = [&apply::ROW_MISSING, &apply::ROW_EXISTS];
/// Halts that a new copy would run into as well.
const SCHEMA_CONFLICTS: [&Explanation; 3] = [
    &apply::VALUES_REFUSED,
    &apply::TABLE_DIFFERS,
    &apply::DDL_FAILED,
];

/// What serves one follower.
pub(super) struct Worker {
    pub(super) follower: Follower,
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) cursors: Arc<dyn CursorStore>,
    pub(super) sources: Arc<Sources>,
    pub(super) secrets: Secrets,
    pub(super) log: Arc<RoutedLog>,
    /// Where a comparison with the source stops the applier.
    pub(super) gate: Gate,
    pub(super) status: watch::Sender<FollowerStatus>,
    pub(super) copy: watch::Sender<CopyProgress>,
}

impl Worker {
    /// Runs until it is dropped. One that has halted only looks on: whoever lets the follower go on makes a new one.
    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
        loop {
            let Err(trouble) = self.live().await;
            self.tell(trouble);
            sleep(backoff.next_delay(rand::random())).await;
        }
    }

    /// Copies if need be, and follows.
    async fn live(&mut self) -> Result<Infallible, Trouble> {
        if !self.follower.is_copied {
            self.copy().await?;
            self.follower.is_copied = true;
        }
        self.follow().await
    }

    fn tell(&self, trouble: Trouble) {
        let replica = self.follower.name.as_str();
        let (code, next) = (trouble.code, trouble.next.as_str());
        let is_known = self.status.borrow().trouble.as_ref() == Some(&trouble);
        if !is_known {
            tracing::warn!(
                replica,
                code,
                next,
                "a replica does not follow: {}",
                trouble.text
            );
        }
        self.status.send_modify(|status| {
            status.state = FollowerState::Retrying;
            status.trouble = Some(trouble);
        });
    }

    fn target(&self) -> Result<postgres::Config, Trouble> {
        self.secrets
            .connection_of(&self.follower)
            .map_err(of_source)
    }

    /// Returns the subscription that keeps the log for the replica.
    fn subscription(&self) -> Result<SubscriptionId, Trouble> {
        let source = self.sources.get(&self.follower.source).map_err(of_source)?;
        Ok(self.follower.subscription(&source.stream))
    }

    fn upstream(&self) -> Result<Arc<FollowedSource>, Trouble> {
        let source = self.sources.get(&self.follower.source).map_err(of_source)?;
        Ok(Arc::new(FollowedSource {
            name: source.name.clone(),
            publication: source.publication.clone(),
            sources: Arc::clone(&self.sources),
            consensus: Arc::clone(&self.consensus),
        }))
    }

    async fn copy(&self) -> Result<(), Trouble> {
        self.status
            .send_modify(|status| status.state = FollowerState::Copying);
        let source = self.sources.get(&self.follower.source).map_err(of_source)?;
        let options = CopyOptions {
            source: self.sources.connection_of(&source).map_err(of_source)?,
            target: self.target()?,
            scope: scope(&self.follower, &source),
            id: self.follower.log_id(),
            streams_max: STREAMS_MAX,
            piece_bytes: PIECE_BYTES,
        };
        let subscription = self.follower.subscription(&source.stream);
        let held = self.end_of_log().await?;
        self.keep_from(&subscription, held).await?;
        let upstream = self.upstream()?;
        let position = async |at: Lsn| {
            let position = upstream.position(at);
            if held.lsn < position {
                return Ok(position);
            }
            Err(CopyError::Check {
                explanation: &LOG_TOO_YOUNG,
                what: format!("the log is at {held} already, the snapshot at {position}"),
            })
        };
        let copied = Box::pin(copy(&options, &self.copy, position)).await;
        let position = copied.map_err(|error| trouble(error.explanation(), with_causes(&error)))?;
        self.keep_from(&subscription, position.checkpoint).await?;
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
        noted.map_err(|error| trouble(error.explanation(), error.text()))
    }

    /// Waits until the log has begun, and returns its last entry.
    async fn end_of_log(&self) -> Result<Checkpoint, Trouble> {
        let mut tail = self.log.tail();
        let begun = tail.wait_for(|tail| tail.last.is_some() || tail.resume_lsn > Lsn::ZERO);
        match timeout(LOG_MAX, begun).await {
            Ok(Ok(tail)) => Ok(tail.last.unwrap_or_default()),
            Ok(Err(_)) | Err(_) => {
                let text = "the log of the source has not begun".to_owned();
                Err(trouble(&LOG_TOO_YOUNG, text))
            }
        }
    }

    /// Has the log kept from behind this entry on.
    async fn keep_from(&self, id: &SubscriptionId, floor: Checkpoint) -> Result<(), Trouble> {
        let cursor = Cursor {
            floor,
            acked_above: Vec::new(),
        };
        let kept = self.cursors.seek(id, cursor).await;
        kept.map_err(|error| trouble(error.explanation, error.to_string()))?;
        // It was removed meanwhile, and its subscription with it: that must not come back.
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
        removed.map_err(|error| trouble(error.explanation, error.to_string()))
    }

    /// Applies what comes.
    async fn follow(&self) -> Result<Infallible, Trouble> {
        let subscription = self.subscription()?;
        let mut log: Arc<dyn ChangeLog> = self.gate.before(Arc::<RoutedLog>::clone(&self.log));
        if !self.follower.tables.is_empty() {
            log = selected(log, patterns(&self.follower));
        }
        let mut options = ApplyOptions::new(log, self.target()?, self.follower.log_id());
        options.on_conflict = self.follower.on_conflict.into();
        options.has_owners = self.follower.is_whole;
        options.upstream = Some(self.upstream()?);
        let name = &self.follower.name;
        let sequences =
            self.upstream()?
                .lead_sequences(name.clone(), self.target()?, self.status.subscribe());
        let _sequences = spawn(TaskKind::Followers, name, sequences);
        let mut applier = Applier::start(options);
        let mut status = applier.status();
        let mut look = Look::new(&self.follower.name);
        let (mut kept, mut has_halted, mut state) = (None, false, ApplyState::default());
        loop {
            let ended = tokio::select! {
                ended = applier.join(), if !has_halted => Some(ended),
                () = sleep(LOOK_EVERY) => None,
                // Whoever waits for it learns at once that it follows, or does not.
                _ = status.wait_for(|status| status.state != state), if !has_halted => None,
            };
            let now = status.borrow().clone();
            state = now.state;
            let newest = self.log.tail().borrow().last;
            self.status.send_replace(look.at(&now, newest));
            if let Some(durable) = now.durable.filter(|durable| kept < Some(*durable)) {
                // The next look tries again: until then the log keeps more than it must.
                match self.keep_from(&subscription, durable).await {
                    Ok(()) => kept = Some(durable),
                    Err(trouble) => {
                        tracing::warn!(
                            replica = self.follower.name,
                            code = trouble.code,
                            "{}",
                            trouble.text
                        );
                    }
                }
            }
            match ended {
                None => {}
                // Its lag grows, and somebody looks at it.
                Some(Ok(_)) => has_halted = true,
                Some(Err(end)) => {
                    let text = format!("the applier {end}");
                    return Err(trouble(&codes::node::STORE_FAILED, text));
                }
            }
        }
    }
}

/// Makes of what an applier says what is shown and counted.
struct Look {
    replica: String,
    /// When the replica lacked nothing last.
    had_all_at: PgTime,
    lag: Gauge,
    changes: Counter,
    conflicts: Counter,
    counted: (u64, u64),
}

impl Look {
    fn new(name: &str) -> Self {
        let replica = || vec![metrics::Label::new("replica", name.to_owned())];
        Self {
            replica: name.to_owned(),
            had_all_at: PgTime(0),
            lag: gauge!("pgcapture_replica_lag_seconds", replica()),
            changes: counter!("pgcapture_replica_applied_changes_total", replica()),
            conflicts: counter!("pgcapture_replica_conflicts_total", replica()),
            counted: (0, 0),
        }
    }

    fn at(&mut self, status: &ApplyStatus, newest: Option<Checkpoint>) -> FollowerStatus {
        let now = clock::now();
        let lacks_nothing = status.applied.map(|at| at.lsn) >= newest.map(|at| at.lsn);
        if lacks_nothing {
            self.had_all_at = now;
        }
        // A source at rest makes nothing older.
        let since = self.had_all_at.max(status.commit_time);
        let lag = match since {
            PgTime(0) => Duration::ZERO,
            PgTime(since) => Duration::from_micros(u64::try_from(now.0 - since).unwrap_or(0)),
        };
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
                ApplyState::Applying | ApplyState::Stopped => FollowerState::Following,
                ApplyState::Starting if status.trouble.is_none() => FollowerState::Unknown,
                ApplyState::Starting | ApplyState::Retrying => FollowerState::Retrying,
            },
            copy: None,
            applied: status.applied,
            lag,
            transaction_count: status.transaction_count,
            change_count: status.change_count,
            conflict_count: status.conflict_count,
            trouble: status
                .trouble
                .clone()
                .map(|trouble| self.with_commands(trouble, status.state)),
        }
    }

    /// Adds the commands that get a halted replica going again.
    fn with_commands(&self, trouble: Trouble, state: ApplyState) -> Trouble {
        if state != ApplyState::Halted {
            return trouble;
        }
        let (name, advice) = (&self.replica, &trouble.next);
        let mut next = format!("{advice}. To resume: pgcapture replica resume {name}");
        let is_row_conflict = ROW_CONFLICTS.iter().any(|it| it.code == trouble.code);
        let is_schema_conflict = SCHEMA_CONFLICTS.iter().any(|it| it.code == trouble.code);
        if is_row_conflict || is_schema_conflict {
            next += &format!(". To leave this one out: pgcapture replica skip {name}");
        }
        if is_row_conflict {
            next += &format!(
                ". To copy the table again: pgcapture replica recopy {name} TABLE. \
                 To stop halting at conflicts: pgcapture replica set {name} --on-conflict overwrite"
            );
        }
        Trouble { next, ..trouble }
    }
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "the shape that map_err wants"
)]
fn of_source(error: SourceError) -> Trouble {
    Trouble {
        code: error.explanation().code,
        text: error.to_string(),
        next: error.next().to_owned(),
    }
}

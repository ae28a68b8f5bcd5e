//! Moves a source's change log to another backend: from local disk to a topic, from a topic to
//! disk, or between topics.
//!
//! The owner copies the change log while the agent keeps running. It then stops the agent, copies
//! the remainder, and commits the new backend to the cluster state. Entries keep their checkpoints,
//! so committed positions do not change.
//!
//! That single commit makes the move atomic. After any failure or crash before it, the source
//! continues on the old backend, and the next attempt resumes the copy.
//!
//! # Invariants
//!
//! - The remainder is copied under an epoch that no agent holds. A starting agent needs the next
//!   epoch, which causes the commit to be rejected. The slot is therefore never confirmed beyond
//!   the contents of the new change log.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcapture_actors::{
    agent::AgentState,
    causes::with_causes,
    log::{
        ChangeLog, LogError, Tail,
        transfer::{self, step},
    },
};
use pgcapture_cluster::routes::Routes;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{Command, PROTOCOL_LOGICAL_REPLICAS, Source},
    codes,
    log::backend::LogBackend,
};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep},
};

use super::{SourceError, Sources};

/// The agent is stopped once at most this many compressed bytes were stored during a copy round.
const REMAINDER_BYTES_MAX: u64 = 1 << 20;

/// Maximum copy rounds before the agent is stopped, for a source that writes as fast as the copy.
const ROUNDS_MAX: usize = 10;

/// How long a move waits for a source that is retrying, for example after it has briefly lost its lease.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The change logs involved in a move.
struct Move<'a> {
    source: &'a Source,
    /// This node's change log.
    own: Arc<dyn ChangeLog>,
    /// This node's change log, with its missing ranges read from previous owners.
    whole: Arc<dyn ChangeLog>,
    target: Arc<dyn ChangeLog>,
}

fn not_moved(why: impl std::fmt::Display) -> SourceError {
    let error_code = &codes::log::NOT_MOVED;
    SourceError::Checks {
        error_code,
        text: format!("the change log was not moved: {why}"),
        next: error_code.next.to_owned(),
    }
}

impl From<LogError> for SourceError {
    fn from(error: LogError) -> Self {
        not_moved(with_causes(&error))
    }
}

impl Sources {
    /// Sets the routes for reading complete change logs. Later calls do nothing.
    pub fn set_routes(&self, routes: Routes) {
        self.routes.get_or_init(|| routes);
    }

    /// Rejects a move that this node cannot perform now.
    pub(super) async fn check_move(&self, name: &str, to: &LogBackend) -> Result<(), SourceError> {
        if to.is_followed() || !self.get(name)?.has_database() {
            let text = "a change log that another program writes cannot be moved: add another source with follow:";
            return Err(SourceError::invalid(text));
        }
        self.wait_for_protocol(PROTOCOL_LOGICAL_REPLICAS).await;
        let state = Arc::clone(&self.consensus.state().borrow());
        state.check_move(name, to)?;
        if !self.owns(&state, state.source(name)?) {
            let error_code = &codes::node::OWNER_UNREACHABLE;
            let text =
                "only the node that owns the source can move its change log, and that node has not responded".to_owned();
            let next = "run the same command again, with a longer --timeout for a large change log"
                .to_owned();
            return Err(SourceError::Checks {
                error_code,
                text,
                next,
            });
        }
        Ok(())
    }

    /// Returns whether this source wrote a non-empty topic, based on the epoch of the topic's last
    /// entry.
    pub(super) fn has_written(&self, name: &str, epoch: Epoch) -> bool {
        epoch != Epoch(0) && !self.is_former_log(name, epoch)
    }

    /// Moves a change log, after waiting for any move of it that is in progress.
    pub(super) async fn move_log(&self, name: &str, to: LogBackend) -> Result<(), SourceError> {
        let _turn = self.moves.lock(name).await;
        if *self.consensus.state().borrow().log_backend(name) == to {
            return Ok(());
        }
        let source = self.captured(name).await?;
        let (Some(left), Some(routes)) = (self.logs.opened(name), self.routes.get()) else {
            return Err(not_moved("it is not open"));
        };
        if to == LogBackend::Embedded {
            let is_left = |epoch| self.consensus.state().borrow().is_obsolete_log(name, epoch);
            self.logs.remove_moved(name, is_left).await?;
        }
        tracing::info!(source = name, %to, "copying the change log of a source");
        let target = self
            .logs
            .open_unregistered(name, &to, &self.topic_owner(name))
            .await?;
        let logs = Move {
            source: &source,
            own: left.log(),
            whole: routes.log(name),
            target: target.log(),
        };
        let stopped = match self.switch(logs, to).await {
            Ok(stopped) => stopped,
            Err(error) => {
                target.close().await;
                return Err(error);
            }
        };
        self.logs.adopt(name, target).await;
        drop(stopped);
        let cursors = self.low_watermarks.cursors(&source.stream).into_iter();
        let consumers: Vec<_> = cursors.map(|(consumer, _)| consumer).collect();
        self.cancel_setups
            .run_until_cancelled(self.logs.leave_topic(left, &consumers))
            .await;
        Ok(())
    }

    /// Returns the source once its agent holds the slot. Only then is this node's change log known
    /// to reach the slot's position.
    async fn captured(&self, name: &str) -> Result<Source, SourceError> {
        if !self.get(name)?.paused {
            self.wait_for_first_status(name).await;
            self.wait_while_retrying(name).await?;
        }
        let source = self.get(name)?;
        let (word, status) = self.status(&source);
        let epoch = self.running.borrow().get(name).map(|running| running.epoch);
        let has_slot = matches!(
            status.state,
            AgentState::Following | AgentState::CatchingUp | AgentState::Blocked
        );
        if !has_slot || epoch != Some(source.epoch) {
            return Err(not_moved(format!(
                "the source must be capturing changes, but it is {word}"
            )));
        }
        Ok(source)
    }

    async fn wait_while_retrying(&self, name: &str) -> Result<(), SourceError> {
        let deadline = Instant::now() + RETRY_WAIT_MAX;
        while Instant::now() < deadline && !self.cancel_setups.is_cancelled() {
            let (_, status) = self.status(&self.get(name)?);
            if !matches!(status.state, AgentState::Retrying | AgentState::Starting) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Copies a change log and commits its new backend. Returns the guard that prevents the agent
    /// from restarting.
    async fn switch(
        &self,
        logs: Move<'_>,
        to: LogBackend,
    ) -> Result<OwnedMutexGuard<()>, SourceError> {
        let name = logs.source.name.clone();
        let copied = self
            .cancel_setups
            .run_until_cancelled(Box::pin(self.copy_log(logs)))
            .await;
        let (end, stopped) = copied.unwrap_or_else(|| Err(not_moved("the node is stopping")))?;
        let (epoch, end) = (end.epoch, end.origin());
        self.consensus
            .propose(Command::MoveLog {
                name,
                epoch,
                to,
                end,
            })
            .await?;
        Ok(stopped)
    }

    /// Copies the whole change log. Returns the end of the copy and the guard that prevents the
    /// agent from restarting.
    async fn copy_log(&self, logs: Move<'_>) -> Result<(Tail, OwnedMutexGuard<()>), SourceError> {
        let Move {
            source,
            own,
            whole,
            target,
        } = logs;
        let cursors = || -> BTreeSet<Checkpoint> {
            let cursors = self.low_watermarks.cursors(&source.stream).into_iter();
            cursors.map(|(_, cursor)| cursor.low_watermark).collect()
        };
        let mut writer = step(target.open_writer(source.epoch)).await?;
        for _ in 0..ROUNDS_MAX {
            let end = *own.tail().borrow();
            transfer::copy(&*whole, &mut *writer, end, &cursors()).await?;
            if own.tail().borrow().offset.saturating_sub(end.offset) <= REMAINDER_BYTES_MAX {
                break;
            }
        }
        if let Some(cursor) = transfer::stranded_cursor(&*whole, &*target, &cursors()).await? {
            let mut consumers = self.low_watermarks.cursors(&source.stream).into_iter();
            let found = consumers.find(|(_, it)| it.low_watermark == cursor);
            let consumer = found.map_or("a consumer".to_owned(), |(name, _)| {
                format!("consumer {name}")
            });
            return Err(not_moved(format!(
                "the new location does not retain the changes that {consumer} still needs after {cursor}: let \
                 the consumer catch up, or choose an empty topic; for the embedded change log, raise log.retention"
            )));
        }
        let stopped = self.running.lock(&source.name).await;
        // The new epoch also makes the job runner start an agent, whether or not the move succeeds.
        let epoch = self
            .claim_epoch(source)
            .await
            .map_err(|it| not_moved(it.text))?;
        self.drain_agent(&source.name).await;
        self.running.remove(&source.name);
        // Copy before fencing, while a topic's newest entries are still in memory.
        let end = *own.tail().borrow();
        transfer::copy(&*whole, &mut *writer, end, &cursors()).await?;
        drop(writer);
        // Fence an agent that did not drain in time.
        let end = step(async { own.open_writer(epoch).await?.flush().await }).await?;
        if end.is_written_by_go() && end.last.is_some_and(|last| end.resume_lsn <= last.lsn) {
            return Err(not_moved(
                "it ends inside a transaction that the Go pgcapture has only partly written",
            ));
        }
        let mut writer = step(target.open_writer(epoch)).await?;
        let end = transfer::copy(&*whole, &mut *writer, end, &cursors()).await?;
        Ok((Tail { epoch, ..end }, stopped))
    }
}

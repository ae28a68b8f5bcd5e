//! Moves the log of a source to another place: from this node's disk to a topic, back, or to another topic.
//!
//! The owner copies the log while its agent goes on, then stops the agent, copies the rest, and has the new place
//! agreed on. Entries keep their checkpoints, so no cursor changes. That one command is the whole move: whatever fails
//! or dies before it, the source goes on where it was, and the next attempt goes on with the copy.
//!
//! # Invariants
//!
//! - The rest is copied under an epoch that no agent has. An agent that starts needs the next one, and then the
//!   command is refused: the slot is never confirmed beyond what the new log holds.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcapture_actors::{
    agent::AgentState,
    causes::with_causes,
    log::{
        ChangeLog, LogError, Tail,
        transfer::{self, step},
    },
};
use pgcapture_agreed::routes::Routes;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{Command, PROTOCOL_SIXTH, Source},
    codes,
    log_place::LogPlace,
};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep},
};

use super::{SourceError, Sources};

/// The agent is stopped once no more than this (bytes) came during a round of copying.
const REST_BYTES_MAX: u64 = 4 << 20;

/// Or after so many rounds, where the source writes as fast as is copied.
const ROUNDS_MAX: usize = 10;

/// How long a move waits for a source that is retrying, for example after it has briefly lost its lease.
const RETRY_WAIT_MAX: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The logs of a move.
struct Move<'a> {
    source: &'a Source,
    /// This node's.
    own: Arc<dyn ChangeLog>,
    /// The same with what it lacks and earlier owners have.
    whole: Arc<dyn ChangeLog>,
    target: Arc<dyn ChangeLog>,
}

fn not_moved(why: impl std::fmt::Display) -> SourceError {
    let explanation = &codes::log::NOT_MOVED;
    SourceError::Checks {
        explanation,
        text: format!("the log stays where it is: {why}"),
        next: explanation.next.to_owned(),
    }
}

impl From<LogError> for SourceError {
    fn from(error: LogError) -> Self {
        not_moved(with_causes(&error))
    }
}

impl Sources {
    /// Says how whole logs are read. The second call does nothing.
    pub fn read_by(&self, routes: Routes) {
        self.routes.get_or_init(|| routes);
    }

    /// Refuses a move that cannot be made here and now.
    pub(super) async fn check_move(&self, name: &str, to: &LogPlace) -> Result<(), SourceError> {
        if to.is_followed() || !self.get(name)?.has_database() {
            let text =
                "a log that somebody else writes is not moved: add another source with follow:";
            return Err(SourceError::invalid(text));
        }
        self.wait_for_protocol(PROTOCOL_SIXTH).await;
        let state = Arc::clone(&self.consensus.state().borrow());
        state.check_move(name, to)?;
        if !self.owns(&state, state.source(name)?) {
            let explanation = &codes::node::OWNER_AWAY;
            let text =
                "the node that runs the source moves its log, and has not answered".to_owned();
            let next =
                "run the same command again, with a longer --timeout for a large log".to_owned();
            return Err(SourceError::Checks {
                explanation,
                text,
                next,
            });
        }
        Ok(())
    }

    /// Tells whether a topic that holds changes has them from this source, by the epoch of its last entry.
    pub(super) fn has_written(&self, name: &str, epoch: Epoch) -> bool {
        epoch != Epoch(0) && !self.is_former_log(name, epoch)
    }

    /// Moves a log, after any move of it that is under way.
    pub(super) async fn move_log(&self, name: &str, to: LogPlace) -> Result<(), SourceError> {
        let _turn = self.moves.take(name).await;
        if *self.consensus.state().borrow().log_place(name) == to {
            return Ok(());
        }
        let source = self.captured(name).await?;
        let (Some(left), Some(routes)) = (self.logs.opened(name), self.routes.get()) else {
            return Err(not_moved("it is not open"));
        };
        if to == LogPlace::Embedded {
            let is_left = |epoch| self.consensus.state().borrow().is_left_log(name, epoch);
            self.logs.remove_left(name, is_left).await?;
        }
        tracing::info!(source = name, %to, "copying the log of a source");
        let target = self
            .logs
            .open_beside(name, &to, &self.topic_owner(name))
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
        let cursors = self.floors.cursors(&source.stream).into_iter();
        let consumers: Vec<_> = cursors.map(|(consumer, _)| consumer).collect();
        self.leaving
            .run_until_cancelled(self.logs.leave(left, &consumers))
            .await;
        Ok(())
    }

    /// Returns a source whose agent has taken the slot: only then is this node's log known to reach up to it.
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
                "only a source that is being captured is moved, and this one is {word}"
            )));
        }
        Ok(source)
    }

    async fn wait_while_retrying(&self, name: &str) -> Result<(), SourceError> {
        let deadline = Instant::now() + RETRY_WAIT_MAX;
        while Instant::now() < deadline && !self.leaving.is_cancelled() {
            let (_, status) = self.status(&self.get(name)?);
            if !matches!(status.state, AgentState::Retrying | AgentState::Starting) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Copies a log and has its new place agreed on; returns what keeps the agent from starting again.
    async fn switch(
        &self,
        logs: Move<'_>,
        to: LogPlace,
    ) -> Result<OwnedMutexGuard<()>, SourceError> {
        let name = logs.source.name.clone();
        let copied = self
            .leaving
            .run_until_cancelled(Box::pin(self.copy_log(logs)))
            .await;
        let (end, stopped) = copied.unwrap_or_else(|| Err(not_moved("the node stops")))?;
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

    /// Copies everything; returns the end of the copy, and what keeps the agent from starting again.
    async fn copy_log(&self, logs: Move<'_>) -> Result<(Tail, OwnedMutexGuard<()>), SourceError> {
        let Move {
            source,
            own,
            whole,
            target,
        } = logs;
        let cursors = || -> BTreeSet<Checkpoint> {
            let cursors = self.floors.cursors(&source.stream).into_iter();
            cursors.map(|(_, cursor)| cursor.floor).collect()
        };
        let mut writer = step(target.open_writer(source.epoch)).await?;
        for _ in 0..ROUNDS_MAX {
            let end = *own.tail().borrow();
            transfer::copy(&*whole, &mut *writer, end, &cursors()).await?;
            if own.tail().borrow().offset.saturating_sub(end.offset) <= REST_BYTES_MAX {
                break;
            }
        }
        if let Some(cursor) = transfer::left_behind(&*whole, &*target, &cursors()).await? {
            return Err(not_moved(format!(
                "the new place does not keep what a consumer at {cursor} has yet to get: let it catch up, raise \
                 log.retention, or choose an empty topic"
            )));
        }
        let stopped = self.starts.take(&source.name).await;
        // The new epoch also has the reconciler start an agent, however this ends.
        let epoch = self.begin(source).await.map_err(|it| not_moved(it.text))?;
        self.drain(vec![source.name.clone()]).await;
        // Before the fence, while a topic still has its newest entries in memory.
        let end = *own.tail().borrow();
        transfer::copy(&*whole, &mut *writer, end, &cursors()).await?;
        drop(writer);
        // Fences an agent that did not drain in time.
        let end = step(async { own.open_writer(epoch).await?.flush().await }).await?;
        if end.is_of_go_program() && end.last.is_some_and(|last| end.resume_lsn <= last.lsn) {
            return Err(not_moved(
                "it ends inside a transaction that the Go program has begun to write",
            ));
        }
        let mut writer = step(target.open_writer(epoch)).await?;
        let end = transfer::copy(&*whole, &mut *writer, end, &cursors()).await?;
        Ok((Tail { epoch, ..end }, stopped))
    }
}

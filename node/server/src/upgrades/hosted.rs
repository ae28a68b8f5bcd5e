//! Runs the switchovers of this node's sources, and ends those left unfinished by another node or
//! an earlier process.

use std::{collections::BTreeMap, sync::Arc};

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_engine::{
    cluster::{OperatorMessage, Phase, State, Switchover},
    codes::upgrade::ABORTED,
    lsn::PgTime,
};
use tokio_util::sync::CancellationToken;

use super::{Run, Upgrades, journal::Journal, remark};

/// One task per switchover, keyed by source name and start time.
type Running = BTreeMap<(String, PgTime), Task<()>>;

impl Upgrades {
    /// Runs until `stop` is cancelled and no source of this node is still fenced.
    #[must_use]
    pub fn serve(self: &Arc<Self>, stop: CancellationToken) -> Task<()> {
        let upgrades = Arc::clone(self);
        spawn(TaskKind::Followers, "upgrades", async move {
            let mut state = upgrades.consensus.state();
            let mut running = Running::new();
            loop {
                let wanted = Arc::clone(&state.borrow_and_update());
                upgrades.reconcile(&wanted, &mut running, &stop);
                tokio::select! {
                    () = stop.cancelled(), if running.is_empty() => return,
                    changed = state.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    fn reconcile(self: &Arc<Self>, state: &State, running: &mut Running, stop: &CancellationToken) {
        self.journals().retain(|name, _| {
            state
                .sources
                .get(name)
                .is_some_and(|it| it.upgrade.is_some())
        });
        let mut before = std::mem::take(running);
        for (name, upgrade) in state.upgrades() {
            let is_ours = state.owner(name) == Some(&self.node);
            if let Some(switchover) = upgrade.in_progress().filter(|_| is_ours) {
                let key = (name.clone(), switchover.began_at);
                let task = before.remove(&key).unwrap_or_else(|| {
                    let run = self.prepare_run(name, switchover).run(stop.clone());
                    spawn(TaskKind::Followers, name, run)
                });
                running.insert(key, task);
            }
        }
    }

    fn prepare_run(self: &Arc<Self>, name: &str, switchover: &Switchover) -> Run {
        let journal = self.journal(name, switchover);
        let journal = journal.unwrap_or_else(|| Arc::new(Journal::new(switchover.began_at, None)));
        self.journals()
            .insert(name.to_owned(), Arc::clone(&journal));
        Run {
            upgrades: Arc::clone(self),
            name: name.to_owned(),
            switchover: switchover.clone(),
            journal,
        }
    }
}

impl Run {
    async fn run(self, stop: CancellationToken) {
        let gone = || {
            Some(OperatorMessage::new(
                &ABORTED,
                "the node that was running the switchover stopped or became unreachable",
            ))
        };
        let Some(options) = self.journal.take_options() else {
            return Box::pin(self.open(gone(), true)).await;
        };
        let kind = self.switchover.kind.as_str();
        tracing::info!(source = self.name, kind, "switchover started");
        let why = tokio::select! {
            attempt = Box::pin(self.attempt(options)) => attempt.err().as_ref().map(remark),
            () = self.cancelled() => gone(),
            () = stop.cancelled() => gone(),
        };
        Box::pin(self.open(why, false)).await;
    }

    /// Waits until another caller has aborted the switchover.
    async fn cancelled(&self) {
        let is_given_up = |it: &Switchover| it.phase == Phase::Opening && it.failure.is_some();
        let mut state = self.upgrades.consensus.state();
        let given_up = state.wait_for(|state| {
            let upgrade = state.upgrade(&self.name).ok();
            upgrade
                .and_then(|it| it.in_progress())
                .is_none_or(is_given_up)
        });
        // A closed cluster state channel also aborts the switchover.
        drop(given_up.await);
    }
}

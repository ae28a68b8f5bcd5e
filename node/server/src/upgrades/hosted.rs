//! The job that runs a switchover, or ends a switchover that another node or an earlier process
//! left unfinished.

use std::sync::Arc;

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_engine::{
    cluster::{
        OperatorMessage, Phase, State, Switchover,
        jobs::{Job, Policy},
    },
    codes::upgrade::ABORTED,
    lsn::PgTime,
};
use tokio_util::sync::CancellationToken;

use super::{Run, Upgrades, abort_reason, journal::Journal};
use crate::jobs::{JobKind, JobTable, Runner, Started};

/// The switchovers of this node's sources, named after their sources.
struct Switchovers {
    upgrades: Arc<Upgrades>,
    running: JobTable<Running>,
    stop: CancellationToken,
}

struct Running {
    /// Identifies the switchover among those of its source.
    began_at: PgTime,
    _task: Task<()>,
}

impl JobKind for Switchovers {
    type Running = Running;

    /// A switchover that stopped early would leave its database fenced.
    const POLICY: Policy = Policy {
        needs_lease: false,
        finishes_at_shutdown: true,
    };

    fn table(&self) -> &JobTable<Running> {
        &self.running
    }

    fn jobs<'a>(&self, state: &'a State) -> impl Iterator<Item = Job<'a>> {
        let switching = state
            .upgrades()
            .filter(|(_, it)| it.in_progress().is_some());
        switching.map(|(name, _)| Job {
            name,
            source: name,
            is_paused: false,
        })
    }

    fn is_current(&self, name: &str, running: &Running, state: &State) -> bool {
        state
            .switchover_in_progress(name)
            .is_some_and(|it| it.began_at == running.began_at)
    }

    async fn start(&self, name: &str, state: &State) -> Started<Running> {
        state
            .switchover_in_progress(name)
            .map_or(Started::Done, |switchover| {
                let run = self.upgrades.prepare_run(name, switchover);
                Started::Running(Running {
                    began_at: switchover.began_at,
                    _task: spawn(TaskKind::Followers, name, run.run(self.stop.clone())),
                })
            })
    }

    fn prune(&self, state: &State) {
        let mut journals = self.upgrades.journals();
        journals.retain(|name, _| state.upgrade(name).is_ok());
    }
}

impl Upgrades {
    /// Runs until the node shuts down and none of its sources is still fenced.
    #[must_use]
    pub(crate) fn serve(self: &Arc<Self>, runner: Runner) -> Task<()> {
        let switchovers = Switchovers {
            upgrades: Arc::clone(self),
            running: JobTable::default(),
            stop: runner.stop.clone(),
        };
        spawn(TaskKind::Followers, "upgrades", async move {
            runner.run(&switchovers).await;
        })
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
        let interrupted = || {
            Some(OperatorMessage::new(
                &ABORTED,
                "the node that was running the switchover stopped or became unreachable",
            ))
        };
        let Some(options) = self.journal.take_options() else {
            return Box::pin(self.open(interrupted(), true)).await;
        };
        let kind = self.switchover.kind.as_str();
        tracing::info!(source = self.name, kind, "switchover started");
        let why = tokio::select! {
            attempt = Box::pin(self.attempt(options)) => attempt.err().as_ref().map(abort_reason),
            () = self.cancelled() => interrupted(),
            () = stop.cancelled() => interrupted(),
        };
        Box::pin(self.open(why, false)).await;
    }

    /// Waits until another caller has aborted the switchover.
    async fn cancelled(&self) {
        let is_given_up = |it: &Switchover| it.phase == Phase::Opening && it.failure.is_some();
        let mut state = self.upgrades.consensus.state();
        let given_up = state.wait_for(|state| {
            state
                .switchover_in_progress(&self.name)
                .is_none_or(is_given_up)
        });
        // A closed cluster state channel also aborts the switchover.
        drop(given_up.await);
    }
}

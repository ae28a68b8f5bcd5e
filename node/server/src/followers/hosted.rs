//! The job that runs a logical replica.
//!
//! A replica runs on the node that owns its source, while that node holds its lease. A new owner
//! does not need to wait for the previous one: it terminates the previous owner's sessions, takes the lock in the
//! replica's database, and resumes from the position stored there with the rows.

use std::sync::Arc;

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_engine::{
    cluster::{
        Follower, State,
        jobs::{Job, Policy},
    },
    slot::fence::SessionOwner,
};
use tokio::sync::watch;

use super::{Followers, catalog, status::Running, worker::Worker};
use crate::jobs::{JobKind, JobTable, Runner, Started};

impl JobKind for Followers {
    type Running = Running;

    const POLICY: Policy = Policy {
        needs_lease: true,
        finishes_at_shutdown: false,
    };

    fn table(&self) -> &JobTable<Running> {
        &self.running
    }

    fn jobs<'a>(&self, state: &'a State) -> impl Iterator<Item = Job<'a>> {
        state.followers.values().map(|follower| Job {
            name: &follower.name,
            source: &follower.source,
            is_paused: follower.is_paused,
        })
    }

    fn is_current(&self, name: &str, running: &Running, state: &State) -> bool {
        let follower = state.followers.get(name);
        follower.is_some_and(|follower| running.matches(follower))
    }

    async fn start(&self, name: &str, state: &State) -> Started<Running> {
        let Some(follower) = state.followers.get(name) else {
            return Started::Done;
        };
        Started::Running(self.spawn_worker(follower, state.session_owner(follower)))
    }
}

impl Followers {
    /// Runs this node's replicas until shutdown.
    #[must_use]
    pub(crate) fn serve(self: &Arc<Self>, runner: Runner) -> Task<()> {
        let followers = Arc::clone(self);
        spawn(TaskKind::Followers, "followers", async move {
            runner.run(&*followers).await;
        })
    }

    fn spawn_worker(&self, follower: &Follower, owner: SessionOwner) -> Running {
        let (status_tx, status) = watch::channel(Default::default());
        let (copy_tx, copy) = watch::channel(Default::default());
        let worker = Worker {
            owner,
            memory: self.routes.memory().clone(),
            follower: follower.clone(),
            consensus: Arc::clone(&self.consensus),
            cursors: Arc::clone(&self.cursors),
            sources: Arc::clone(&self.sources),
            secrets: self.secrets.clone(),
            log: self.routes.log(&follower.source),
            status: status_tx,
            copy: copy_tx,
            gate: Default::default(),
            check_permits: Arc::clone(&self.check_permits),
        };
        let (uncaptured_tx, uncaptured) = watch::channel(Vec::new());
        let poller = catalog::CatalogPoller {
            follower: follower.clone(),
            consensus: Arc::clone(&self.consensus),
            sources: Arc::clone(&self.sources),
            secrets: self.secrets.clone(),
            uncaptured: uncaptured_tx,
        };
        Running {
            follower: follower.clone(),
            status,
            copy,
            uncaptured,
            gate: worker.gate.clone(),
            _task: spawn(TaskKind::Followers, &follower.name, worker.run()),
            _catalog: spawn(TaskKind::Followers, &follower.name, poller.run()),
        }
    }
}

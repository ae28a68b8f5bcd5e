//! Starts and stops replica workers to match the cluster state.
//!
//! A replica runs on the node that owns its source, while that node holds its lease. A new owner
//! does not need to wait for the previous one: the writer holds a lock in the replica's database,
//! and resumes from the position stored there with the rows.

use std::{collections::BTreeMap, sync::Arc};

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_engine::cluster::{Follower, State};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Followers, catalog, status::Running, worker::Worker};

impl Followers {
    /// Runs this node's replicas until `stop`. In a cluster, they are written only while the node
    /// holds its `lease`.
    #[must_use]
    pub fn start(
        self: &Arc<Self>,
        lease: watch::Receiver<bool>,
        stop: CancellationToken,
    ) -> Task<()> {
        let followers = Arc::clone(self);
        spawn(TaskKind::Followers, "followers", async move {
            tokio::select! {
                () = followers.serve(lease) => (),
                () = stop.cancelled() => (),
            }
            followers.running().clear();
        })
    }

    async fn serve(&self, mut lease: watch::Receiver<bool>) {
        let mut state = self.consensus.state();
        loop {
            let wanted = Arc::clone(&state.borrow_and_update());
            let is_held = *lease.borrow_and_update() || wanted.nodes.len() <= 1;
            self.reconcile(&wanted, is_held);
            tokio::select! {
                changed = state.changed() => if changed.is_err() { return },
                changed = lease.changed() => if changed.is_err() { return },
            }
        }
    }

    fn reconcile(&self, state: &State, is_held: bool) {
        let is_ours = |follower: &&Follower| {
            is_held && !follower.is_paused && state.owner(&follower.source) == Some(&self.node)
        };
        let followers = state.followers.values();
        let wanted = followers.filter(is_ours).map(|it| (it.name.as_str(), it));
        let wanted: BTreeMap<&str, &Follower> = wanted.collect();
        let mut running = self.running();
        running.retain(|name, running| {
            let wanted = wanted.get(name.as_str());
            wanted.is_some_and(|wanted| running.matches(wanted))
        });
        for (name, follower) in wanted {
            if !running.contains_key(name) {
                running.insert(name.to_owned(), self.spawn_worker(follower));
            }
        }
    }

    fn spawn_worker(&self, follower: &Follower) -> Running {
        let (status_tx, status) = watch::channel(Default::default());
        let (copy_tx, copy) = watch::channel(Default::default());
        let worker = Worker {
            follower: follower.clone(),
            consensus: Arc::clone(&self.consensus),
            cursors: Arc::clone(&self.cursors),
            sources: Arc::clone(&self.sources),
            secrets: self.secrets.clone(),
            log: self.routes.log(&follower.source),
            status: status_tx,
            copy: copy_tx,
            gate: Default::default(),
        };
        let notes = catalog::sync(
            follower.clone(),
            Arc::clone(&self.sources),
            self.secrets.clone(),
        );
        Running {
            follower: follower.clone(),
            status,
            copy,
            gate: worker.gate.clone(),
            _task: spawn(TaskKind::Followers, &follower.name, worker.run()),
            _catalog: spawn(TaskKind::Followers, &follower.name, notes),
        }
    }
}

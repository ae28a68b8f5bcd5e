//! The reconciliation loop that makes the jobs of one kind match the cluster state.
//!
//! A single task checks which jobs need work when the state or the lease changes, when a
//! reconciliation finishes, and when a retry is due. It processes those jobs concurrently.
//!
//! # Invariants
//!
//! - Each job has at most one instance and at most one reconciliation in progress, so its drain
//!   completes before its next start.
//! - No job waits for another job's drain.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use pgcapture_engine::cluster::{
    State,
    jobs::{Host, Instance, Step},
};
use tokio::{
    sync::{Semaphore, watch},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::kind::{JobKind, Started};

/// Delay before a failed start is retried. It is short so that a fixed password file takes effect
/// quickly.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(5);

/// Maximum concurrent starts of one kind. A start may wait for a Raft commit and for the disk.
pub(crate) const STARTS_MAX: usize = 16;

/// The inputs that decide which jobs this node runs.
#[derive(Clone, Debug)]
pub(crate) struct Runner {
    pub(crate) node: String,
    pub(crate) state: watch::Receiver<Arc<State>>,
    /// Whether this node holds its lease. A closed channel counts as a lost lease.
    pub(crate) lease: watch::Receiver<bool>,
    /// Cancelled when the node shuts down.
    pub(crate) stop: CancellationToken,
}

impl Runner {
    /// Runs the jobs of `kind` until shutdown, or until the state's sender is dropped. No job is
    /// running on return.
    pub(crate) async fn run<K: JobKind>(&self, kind: &K) {
        self.reconcile_until_shutdown(kind).await;
        let names: Vec<String> = kind.table().borrow().keys().cloned().collect();
        let stops: Vec<_> = names.iter().map(|name| stop_job(kind, name)).collect();
        join_all(stops).await;
    }

    async fn reconcile_until_shutdown<K: JobKind>(&self, kind: &K) {
        let (mut state, mut lease) = (self.state.clone(), self.lease.clone());
        state.mark_unchanged();
        lease.mark_unchanged();
        let mut is_lease_open = true;
        let starts = Semaphore::new(STARTS_MAX);
        let mut in_progress = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        // Jobs already reconciled in this round. A round ends when an input changes or a retry is
        // due.
        let (mut round, mut tried) = (0_u64, BTreeSet::new());
        let mut retry_at: Option<Instant> = None;
        loop {
            let is_stopping = self.stop.is_cancelled();
            if is_stopping && !K::POLICY.finishes_at_shutdown {
                break;
            }
            for name in self.due(kind) {
                if !tried.contains(&name) && busy.insert(name.clone()) {
                    let starts = &starts;
                    in_progress.push(async move {
                        let is_done = self.reconcile(kind, &name, starts).await;
                        (name, round, is_done)
                    });
                }
            }
            if is_stopping && in_progress.is_empty() && kind.table().borrow().is_empty() {
                break;
            }
            tokio::select! {
                Some((name, started_in, is_done)) = in_progress.next() => {
                    busy.remove(&name);
                    if !is_done {
                        retry_at.get_or_insert_with(|| Instant::now() + RETRY_AFTER);
                    }
                    // Work from an earlier round may not match the current inputs.
                    if started_in == round {
                        tried.insert(name);
                    }
                    continue;
                }
                changed = state.changed() => if changed.is_err() { break },
                changed = lease.changed(), if is_lease_open => is_lease_open = changed.is_ok(),
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {
                    retry_at = None;
                }
                () = self.stop.cancelled(), if !is_stopping => (),
            }
            round += 1;
            tried.clear();
        }
        while in_progress.next().await.is_some() {}
    }

    /// Returns the jobs that do not match the latest state.
    fn due<K: JobKind>(&self, kind: &K) -> Vec<String> {
        let state = self.latest_state();
        kind.prune(&state);
        let assigned = self.assigned(kind, &state);
        let mut names: BTreeSet<String> = kind.table().borrow().keys().cloned().collect();
        names.extend(assigned.iter().map(|name| (*name).to_owned()));
        names.retain(|name| next_step(kind, name, &assigned, &state) != Step::Keep);
        names.into_iter().collect()
    }

    /// Makes one job match the latest state. Returns true if nothing needs a retry.
    async fn reconcile<K: JobKind>(&self, kind: &K, name: &str, starts: &Semaphore) -> bool {
        let step = |state: &State| next_step(kind, name, &self.assigned(kind, state), state);
        let _lock = kind.table().lock(name).await;
        if step(&self.latest_state()) == Step::Stop {
            stop_job(kind, name).await;
        }
        // The semaphore is never closed.
        let _permit = starts.acquire().await;
        let state = self.latest_state();
        if step(&state) == Step::Start {
            match kind.start(name, &state).await {
                Started::Running(running) => kind.table().insert(name, running),
                Started::Done => {}
                Started::Failed => return false,
            }
        }
        true
    }

    /// Returns the names of the jobs that this node must run.
    fn assigned<'a, K: JobKind>(&self, kind: &K, state: &'a State) -> BTreeSet<&'a str> {
        let host = Host {
            node: &self.node,
            has_lease: self.lease.has_changed().is_ok() && *self.lease.borrow(),
            is_shutting_down: self.stop.is_cancelled(),
        };
        let jobs = kind.jobs(state);
        let assigned = jobs.filter(|job| K::POLICY.assigns(*job, host, state));
        assigned.map(|job| job.name).collect()
    }

    fn latest_state(&self) -> Arc<State> {
        Arc::clone(&self.state.borrow())
    }
}

fn next_step<K: JobKind>(kind: &K, name: &str, assigned: &BTreeSet<&str>, state: &State) -> Step {
    let instance = match kind.table().borrow().get(name) {
        None => Instance::Absent,
        Some(running) if kind.is_current(name, running, state) => Instance::Current,
        Some(_) => Instance::Outdated,
    };
    instance.next_step(assigned.contains(name))
}

async fn stop_job<K: JobKind>(kind: &K, name: &str) {
    kind.drain(name).await;
    kind.table().remove(name);
}

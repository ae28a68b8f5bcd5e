//! The interface between the runner and a kind of job.

use std::collections::BTreeMap;

use pgcapture_engine::cluster::{
    State,
    jobs::{Job, Policy},
};
use tokio::sync::{OwnedMutexGuard, watch};

use super::locks::NamedLocks;

/// A kind of job, such as the logical replicas.
pub(crate) trait JobKind {
    /// The handle of a running job. Dropping it must stop the job.
    type Running;

    const POLICY: Policy;

    /// Returns the table in which the runner stores the running jobs.
    fn table(&self) -> &JobTable<Self::Running>;

    /// Lists the jobs of this kind in the whole cluster.
    fn jobs<'a>(&self, state: &'a State) -> impl Iterator<Item = Job<'a>>;

    /// Returns whether a running job has the epoch and settings that `state` asks for. If it does
    /// not, the runner restarts it.
    fn is_current(&self, name: &str, running: &Self::Running, state: &State) -> bool;

    /// Starts a job that `state` assigns to this node.
    async fn start(&self, name: &str, state: &State) -> Started<Self::Running>;

    /// Lets a job finish its work before its handle is dropped. Must return within a bounded time.
    async fn drain(&self, _name: &str) {}

    /// Frees the data that this kind keeps for jobs that no longer exist.
    fn prune(&self, _state: &State) {}
}

/// The result of starting a job.
#[derive(Debug)]
pub(crate) enum Started<R> {
    Running(R),
    /// The job has nothing left to run.
    Done,
    /// The kind has reported the error, and the runner retries.
    Failed,
}

/// The jobs of one kind that run on this node, by name. A job stays listed while it drains.
#[derive(Debug)]
pub(crate) struct JobTable<R> {
    running: watch::Sender<BTreeMap<String, R>>,
    locks: NamedLocks,
}

impl<R> Default for JobTable<R> {
    fn default() -> Self {
        Self {
            running: watch::Sender::default(),
            locks: NamedLocks::default(),
        }
    }
}

impl<R> JobTable<R> {
    /// Gives access to the handles, which report the status of their jobs.
    pub(crate) fn borrow(&self) -> watch::Ref<'_, BTreeMap<String, R>> {
        self.running.borrow()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, R>> {
        self.running.subscribe()
    }

    /// Keeps the runner from starting or stopping a job until the guard is dropped.
    pub(crate) async fn lock(&self, name: &str) -> OwnedMutexGuard<()> {
        self.locks.lock(name).await
    }

    pub(super) fn insert(&self, name: &str, running: R) {
        self.running
            .send_modify(|all| drop(all.insert(name.to_owned(), running)));
    }

    /// Drops the handle of a job.
    pub(crate) fn remove(&self, name: &str) {
        self.running
            .send_if_modified(|all| all.remove(name).is_some());
    }
}

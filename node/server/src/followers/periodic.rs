//! Runs a periodic check of a logical replica while its setting and the source's state allow that.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_actors::{log::ChangeLog, postgres::Config};
use pgcapture_engine::{
    cluster::{Follower, State},
    slot::history::History,
};
use tokio::sync::{Semaphore, watch};

use super::{
    status::{FollowerState, FollowerStatus},
    upstream::FollowedSource,
};

/// Limits how many checks of all replicas run at once on a node. A node starts its replicas together, so their checks are due
/// together. The semaphores are never closed.
#[derive(Debug)]
pub(super) struct CheckPermits {
    pub(super) schema: Semaphore,
    pub(super) rows: Semaphore,
}

impl Default for CheckPermits {
    fn default() -> Self {
        Self {
            schema: Semaphore::new(2),
            rows: Semaphore::new(1),
        }
    }
}

/// The parts of the cluster state whose change discards a check's progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Conditions<S> {
    setting: S,
    /// A switchover changes both databases, and compares them itself.
    is_switching: bool,
    incarnation: u16,
}

pub(super) struct CheckedReplica {
    pub(super) follower: Follower,
    pub(super) upstream: Arc<FollowedSource>,
    pub(super) target: Config,
    pub(super) log: Arc<dyn ChangeLog>,
    pub(super) status: watch::Receiver<FollowerStatus>,
    pub(super) permits: Arc<CheckPermits>,
}

impl CheckedReplica {
    /// Runs `check` with the value that `setting` returns, and restarts it when the conditions change. Returns when the node
    /// shuts down.
    pub(super) async fn run<S: Copy + PartialEq, F: Future<Output = Infallible>>(
        &self,
        setting: fn(&State, &str) -> S,
        check: impl Fn(S) -> F,
    ) {
        let Follower { name, source, .. } = &self.follower;
        let conditions = |state: &State| Conditions {
            setting: setting(state, name),
            is_switching: state.switchover_in_progress(source).is_some(),
            incarnation: state.history(source).map_or(0, History::incarnation),
        };
        let mut states = self.upstream.consensus.state();
        loop {
            let current = conditions(&self.state());
            let changed = states.wait_for(|state| conditions(state) != current);
            let is_closed = tokio::select! {
                changed = changed => changed.is_err(),
                never = check(current.setting), if !current.is_switching => match never {},
            };
            if is_closed {
                return;
            }
        }
    }

    pub(super) fn state(&self) -> Arc<State> {
        Arc::clone(&self.upstream.consensus.state().borrow())
    }

    /// Returns the replica's lag, if it applies the changes of a running source.
    pub(super) fn lag_while_following(&self) -> Option<Duration> {
        let FollowerStatus { state, lag, .. } = *self.status.borrow();
        let sources = &self.upstream.sources;
        let source = sources.get(&self.follower.source);
        let is_read = source.is_ok_and(|source| sources.is_read(&source));
        (state == FollowerState::Following && is_read).then_some(lag)
    }
}

//! A follower that this node serves.

use pgcapture_actors::{log::gate::Gate, supervise::Task};
use pgcapture_engine::{cluster::Follower, copy::CopyProgress};
use tokio::sync::watch;

use super::status::{FollowerState, FollowerStatus};

/// What runs, and what it was started for. Its drop ends it, without harm: what is not committed is not there.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) follower: Follower,
    pub(super) status: watch::Receiver<FollowerStatus>,
    pub(super) copy: watch::Receiver<CopyProgress>,
    pub(super) gate: Gate,
    pub(super) _task: Task<()>,
    pub(super) _catalog: Task<()>,
}

impl Running {
    /// Tells whether it does what is wanted now. That its copy is there it knows by itself.
    pub(super) fn fits(&self, wanted: &Follower) -> bool {
        let wanted = Follower {
            is_copied: self.follower.is_copied,
            ..wanted.clone()
        };
        self.follower == wanted
    }

    pub(super) fn status(&self) -> FollowerStatus {
        let status = self.status.borrow().clone();
        let is_copying = status.state == FollowerState::Copying && status.applied.is_none();
        FollowerStatus {
            copy: is_copying.then(|| *self.copy.borrow()),
            ..status
        }
    }
}

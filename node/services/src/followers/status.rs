//! A follower that this node serves, and what it does, for those who look.

use std::time::Duration;

use pgcapture_actors::{agent::Trouble, log::gate::Gate, supervise::Task};
use pgcapture_engine::{checkpoint::Checkpoint, cluster::Follower, copy::CopyProgress};
use tokio::sync::watch;

/// Where a follower stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FollowerState {
    /// Nobody knows: no node runs its source, or it has just been added.
    #[default]
    Unknown,
    /// It gets its first copy, or some table again.
    Copying,
    /// It gets the changes.
    Following,
    /// Something failed, and is tried again by itself.
    Retrying,
    /// Somebody must act, then let it go on.
    Halted,
    /// It rests by an operator's wish.
    Paused,
}

impl FollowerState {
    /// Returns the stable lower-case word.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Copying => "copying",
            Self::Following => "following",
            Self::Retrying => "retrying",
            Self::Halted => "halted",
            Self::Paused => "paused",
        }
    }
}

/// What a follower does.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FollowerStatus {
    /// Where it stands.
    pub state: FollowerState,
    /// How far its first copy is; `None` unless one is made.
    pub copy: Option<CopyProgress>,
    /// The last change that it has.
    pub applied: Option<Checkpoint>,
    /// How old what it has is; zero when it lacks nothing.
    pub lag: Duration,
    /// Transactions that were applied since the node took it.
    pub transaction_count: u64,
    /// Changes in them.
    pub change_count: u64,
    /// Changes that did not fit.
    pub conflict_count: u64,
    /// The last trouble, until it is over.
    pub trouble: Option<Trouble>,
}

impl FollowerStatus {
    /// Nothing more is known than where it stands.
    #[must_use]
    pub fn of(state: FollowerState) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }
}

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

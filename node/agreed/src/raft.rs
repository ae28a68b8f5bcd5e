//! How nodes agree: all of openraft, behind the seams `Consensus` and `CursorStore`.
//!
//! A node's agreed state goes through Raft always; a node that is alone is a group of one, which
//! elects itself within milliseconds and waits for its own disk only. What is agreed on is
//! `engine::cluster::Agreed`; where it lies is `crate::store`; how it travels is `pgcapture_services::rpc::raft`.
//!
//! # Invariants
//!
//! - A proposal is answered after a majority has it on disk and this node's state contains it.
//! - A proposal that is sent again under its id counts once.
//! - No right to act follows from being the leader: rights are epochs, which are agreed on.
//! - A leader whose disk is full yields: it could agree to nothing, and would keep others from it.
//! - Nothing is read under a lease: a clock that goes wrong cannot show an old state as new.

mod types;

mod wire;

mod pace;

mod log;

mod snapshot;

mod machine;

mod network;

mod together;

mod propose;

mod attend;

mod leadership;

mod protocol;

mod pulse;

mod members;

mod yielding;

mod bootstrap;

mod start;

mod join;

mod deadline;

mod identify;

mod compare;

mod serve;

mod recover;

mod door;

mod error;

use std::sync::Arc;

use pgcapture_actors::{consensus::Leadership, supervise::Task};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::{
    bootstrap::bootstrap,
    compare::compare_peers,
    door::Door,
    error::RaftError,
    identify::Wish,
    join::enter,
    members::{AgreedHash, GroupStatus, LetIn, Member},
    network::MESSAGE_BYTES_MAX,
    pace::Pace,
    recover::{Recovery, plan as plan_recovery, recover},
    serve::{Call, refused},
    types::{ENTRY_BYTES_MAX, cluster_of},
};
use self::{
    leadership::Reign, log::Log, machine::Raft, network::Network, pulse::Pulse,
    snapshot::Snapshots, together::Together,
};
use crate::{
    peers::Peers,
    store::{ClusterId, Identity, Store},
};

/// A member of the group: this node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RaftConsensus {
    inner: Arc<Inner>,
    _tasks: Arc<[Task<()>]>,
}

struct Inner {
    raft: Raft,
    store: Store,
    log: Log,
    snapshots: Snapshots,
    identity: Identity,
    /// The identities of the cluster before it was recovered.
    former: Vec<ClusterId>,
    peers: Peers,
    network: Network,
    leadership: watch::Sender<Leadership>,
    /// Why openraft has stopped by itself.
    ended: watch::Sender<Option<String>>,
    /// The nodes that do not speak the next version of the protocol, while this one leads.
    holding_back: watch::Sender<Vec<String>>,
    /// The leader that died, for all that this node knows.
    lost: watch::Sender<Option<Reign>>,
    /// Whether this node leads, as the others say again and again.
    pulse: Pulse,
    /// Held while a node is let in.
    joining: tokio::sync::Mutex<()>,
    /// The question up to where everything is agreed on.
    read_index: Together<Result<Option<u64>, String>>,
    /// This node stops, and no majority answers: nothing waits for one.
    given_up: CancellationToken,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl RaftConsensus {
    /// Returns who this node is.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Waits until this node cannot take part any more, and returns why. It never can again: what
    /// the disk holds after a failed write is not known.
    pub async fn failed(&self) -> String {
        let mut failure = self.inner.store.failure();
        let mut ended = self.inner.ended.subscribe();
        tokio::select! {
            Ok(failure) = failure.wait_for(Option::is_some) => {
                failure.clone().unwrap_or_default()
            }
            Ok(ended) = ended.wait_for(Option::is_some) => ended.clone().unwrap_or_default(),
        }
    }

    /// Lets every proposal and question fail at once from now on: this node stops, and no majority answers.
    pub fn give_up(&self) {
        self.inner.given_up.cancel();
    }

    /// Leaves the group for this time; others go on. Proposals fail from now on.
    pub async fn stop(&self) {
        self.inner.store.give_up_waiting();
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "the Raft group of this node ended badly");
        }
    }

    /// Tells whether nobody else has a vote.
    pub fn is_alone(&self) -> bool {
        let mut voters = self.inner.raft.voter_ids();
        voters.next() == Some(self.inner.identity.id) && voters.next().is_none()
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod golden;

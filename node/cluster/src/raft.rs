//! Raft consensus. Hides openraft behind the traits `Consensus` and `CursorStore`.
//!
//! The cluster state always goes through Raft. A standalone node is a group of one, which elects
//! itself within milliseconds and waits only for its own disk. The replicated state is
//! `engine::cluster::ReplicatedState`, `crate::store` persists it, and `pgcapture_server::rpc::raft` is
//! the transport.
//!
//! # Invariants
//!
//! - A proposal returns only after a quorum has it on disk and this node has applied it.
//! - A proposal that is resent with the same id is applied only once.
//! - Being the leader grants no right to act. Rights come from epochs, which are committed through
//!   Raft.
//! - A leader whose disk is full steps down, because it could not commit anything and would block
//!   the other nodes.
//! - Reads never rely on a leader lease, so a faulty clock cannot cause stale reads.

mod types;

mod wire;

mod timing;

mod log;

mod framing;

mod snapshot;

mod machine;

mod network;

mod single_flight;

mod propose;

mod leader_watch;

mod leadership;

mod protocol;

mod heartbeat;

mod members;
mod messages;

mod step_down;

mod bootstrap;

mod start;

mod join;

mod deadline;

mod identify;

mod compare;

mod serve;

mod recover;

mod backup;

mod endpoint;

mod error;

use std::{path::Path, sync::Arc};

use pgcapture_actors::{consensus::Leadership, supervise::Task};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::{
    backup::{Backup, BackupHeader},
    bootstrap::bootstrap,
    compare::compare_peers,
    endpoint::PeerEndpoint,
    error::RaftError,
    identify::NodeSpec,
    join::join_or_bootstrap,
    members::{GroupStatus, JoinOutcome, Member, StateHash},
    network::MESSAGE_BYTES_MAX,
    recover::{Recovery, plan as plan_recovery, recover},
    serve::{Call, rejection},
    timing::RaftTiming,
    types::{ENTRY_BYTES_MAX, cluster_of},
};
use self::{
    heartbeat::Heartbeat, leadership::LeaderTerm, log::Log, machine::Raft, network::Network,
    single_flight::SingleFlight, snapshot::Snapshots,
};
use crate::{
    peers::Peers,
    store::{ClusterId, Identity, Store},
};

/// This node's member of the Raft group. Cheap to clone.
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
    /// The ids that the cluster had before it was recovered.
    former_cluster_ids: Vec<ClusterId>,
    peers: Peers,
    network: Network,
    leadership: watch::Sender<Leadership>,
    /// The reason, if openraft has stopped on its own.
    fatal_error: watch::Sender<Option<String>>,
    /// While this node is the leader: the nodes that do not support the next protocol version.
    holding_back: watch::Sender<Vec<String>>,
    /// The leader that this node believes to be down.
    lost_leader: watch::Sender<Option<LeaderTerm>>,
    /// Tracks whether the other nodes keep confirming this node's leadership.
    heartbeat: Heartbeat,
    /// Held while a joining node is being admitted.
    joining: tokio::sync::Mutex<()>,
    /// Coalesces concurrent requests for the read index (the position up to which the Raft log is
    /// committed).
    read_index: SingleFlight<Result<Option<u64>, String>>,
    /// Cancelled when this node shuts down without a quorum, so that no operation waits for a
    /// quorum.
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
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.inner.identity
    }

    /// Returns this node's data directory.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.inner.store.directory()
    }

    /// Waits until this node can no longer take part in the group, and returns the reason. The
    /// failure is permanent, because the disk's contents are unknown after a failed write.
    pub async fn failed(&self) -> String {
        let mut failure = self.inner.store.failure();
        let mut ended = self.inner.fatal_error.subscribe();
        tokio::select! {
            Ok(failure) = failure.wait_for(Option::is_some) => {
                failure.clone().unwrap_or_default()
            }
            Ok(ended) = ended.wait_for(Option::is_some) => ended.clone().unwrap_or_default(),
        }
    }

    /// Makes all proposals and reads fail immediately from now on. Called when this node shuts down
    /// and no quorum responds.
    pub fn give_up(&self) {
        self.inner.given_up.cancel();
    }

    /// Shuts down this node's Raft instance without changing the membership. The other nodes
    /// continue, and proposals on this node fail from now on.
    pub async fn stop(&self) {
        self.inner.store.give_up_waiting();
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(%error, "Raft did not shut down cleanly on this node");
        }
    }

    /// Returns whether this node is the only voter.
    pub fn is_alone(&self) -> bool {
        let mut voters = self.inner.raft.voter_ids();
        voters.next() == Some(self.inner.identity.id) && voters.next().is_none()
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod golden;

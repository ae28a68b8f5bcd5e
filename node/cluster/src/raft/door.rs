//! The state that this node's peer API serves, both before and after the node joins a cluster.

use std::sync::Arc;

use pgcapture_engine::cluster::{Spoken, membership::Told};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{RaftConsensus, RaftError, Wish};
use crate::store::{ClusterId, Store};

/// The peer API's handle to this node's identity and its Raft member, if there is one. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct Door {
    name: String,
    /// This node's configured address and peer list.
    told: Arc<Told>,
    /// The cluster that the node's store belongs to. It stays set after `close`, so that a node
    /// that is shutting down does not appear to be waiting for a cluster.
    cluster: watch::Sender<Option<ClusterId>>,
    member: watch::Sender<Option<RaftConsensus>>,
    stop: CancellationToken,
    /// A description of what the node is waiting for before it becomes a member.
    waits: watch::Sender<String>,
    /// The protocol versions that the node supports.
    spoken: Spoken,
}

impl Door {
    /// Creates the endpoint for a node with this configuration and store. It starts closed, but
    /// already reports the store's cluster, because a node that would bootstrap a cluster must
    /// learn that one exists.
    pub fn of(wish: &Wish, store: &Store) -> Result<Self, RaftError> {
        let identity = store.identity()?;
        Ok(Self {
            name: wish.name.clone(),
            told: Arc::new(wish.told()),
            cluster: watch::Sender::new(identity.map(|identity| identity.cluster)),
            member: watch::channel(None).0,
            stop: CancellationToken::new(),
            waits: watch::Sender::new("for its data".to_owned()),
            spoken: Spoken::OURS,
        })
    }

    /// Overrides the supported protocol versions, for tests of mixed-version clusters.
    #[must_use]
    pub fn speaking(mut self, spoken: Spoken) -> Self {
        self.spoken = spoken;
        self
    }

    /// Returns the protocol versions that the node supports.
    pub const fn spoken(&self) -> Spoken {
        self.spoken
    }

    /// Returns this node's configured address and peer list.
    pub fn told(&self) -> &Told {
        &self.told
    }

    /// Records what the node is waiting for, such as `for n2:7700 to answer`.
    pub(super) fn now_waits(&self, what: String) {
        self.waits.send_replace(what);
    }

    /// Describes what the node is waiting for while it joins its cluster.
    pub fn waits(&self) -> String {
        self.waits.borrow().clone()
    }

    /// Starts serving peer requests with this Raft member.
    pub fn open(&self, member: RaftConsensus) {
        self.belongs_to(member.identity().cluster);
        self.now_waits("for a quorum and for the cluster state".to_owned());
        self.member.send_replace(Some(member));
    }

    /// Reports to other nodes from now on that this node belongs to `cluster`.
    pub(super) fn belongs_to(&self, cluster: ClusterId) {
        self.cluster.send_replace(Some(cluster));
    }

    /// Stops serving peer requests and ends the long-lived calls.
    pub fn close(&self) {
        self.stop.cancel();
        self.member.send_replace(None);
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the cluster that the node belongs to, even if its Raft member is not running.
    pub fn cluster(&self) -> Option<ClusterId> {
        *self.cluster.borrow()
    }

    /// Returns the Raft member, or `None` while the endpoint is closed.
    pub fn member(&self) -> Option<RaftConsensus> {
        self.member.borrow().clone()
    }

    /// Waits until `close` is called.
    pub async fn closed(self) {
        self.stop.cancelled().await;
    }
}

//! The state that this node's peer API serves, both before and after the node joins a cluster.

use std::sync::Arc;

use pgcapture_engine::cluster::{VersionRange, membership::PeerConfig};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{NodeSpec, RaftConsensus, RaftError};
use crate::store::{ClusterId, Store};

/// The peer API's handle to this node's identity and its Raft member, if there is one. Cheap to
/// clone.
#[derive(Clone, Debug)]
pub struct PeerEndpoint {
    name: String,
    /// This node's configured address and peer list.
    peer_config: Arc<PeerConfig>,
    /// The cluster that the node's store belongs to. It stays set after `close`, so that a node
    /// that is shutting down does not appear to be waiting for a cluster.
    cluster: watch::Sender<Option<ClusterId>>,
    member: watch::Sender<Option<RaftConsensus>>,
    stop: CancellationToken,
    /// A description of what the node is waiting for before it becomes a member.
    waiting_for: watch::Sender<String>,
    /// The protocol versions that the node supports.
    versions: VersionRange,
}

impl PeerEndpoint {
    /// Creates the endpoint for a node with this configuration and store. It starts closed, but
    /// already reports the store's cluster, because a node that would bootstrap a cluster must
    /// learn that one exists.
    pub fn of(spec: &NodeSpec, store: &Store) -> Result<Self, RaftError> {
        let identity = store.identity()?;
        Ok(Self {
            name: spec.name.clone(),
            peer_config: Arc::new(spec.peer_config()),
            cluster: watch::Sender::new(identity.map(|identity| identity.cluster)),
            member: watch::channel(None).0,
            stop: CancellationToken::new(),
            waiting_for: watch::Sender::new("for its data".to_owned()),
            versions: VersionRange::OURS,
        })
    }

    /// Overrides the supported protocol versions, for tests of mixed-version clusters.
    #[must_use]
    pub fn with_versions(mut self, versions: VersionRange) -> Self {
        self.versions = versions;
        self
    }

    /// Returns the protocol versions that the node supports.
    pub const fn versions(&self) -> VersionRange {
        self.versions
    }

    /// Returns this node's configured address and peer list.
    pub fn peer_config(&self) -> &PeerConfig {
        &self.peer_config
    }

    /// Records what the node is waiting for, such as `for n2:7700 to answer`.
    pub(super) fn set_waiting_for(&self, what: String) {
        self.waiting_for.send_replace(what);
    }

    /// Describes what the node is waiting for while it joins its cluster.
    pub fn waiting_for(&self) -> String {
        self.waiting_for.borrow().clone()
    }

    /// Starts serving peer requests with this Raft member.
    pub fn open(&self, member: RaftConsensus) {
        self.set_cluster(member.identity().cluster);
        self.set_waiting_for("for a quorum and for the cluster state".to_owned());
        self.member.send_replace(Some(member));
    }

    /// Reports to other nodes from now on that this node belongs to `cluster`.
    pub(super) fn set_cluster(&self, cluster: ClusterId) {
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

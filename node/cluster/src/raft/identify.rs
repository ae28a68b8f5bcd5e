//! A node's configured name, address and peers, and the `Identify` call that asks a peer for its
//! identity.

use std::time::Duration;

use pgcapture_engine::cluster::{VersionRange, membership::PeerConfig};
use pgcapture_proto::peer::v1::{IdentifyRequest, IdentifyResponse, raft_client::RaftClient};
use tonic::Status;

use super::deadline::with_timeout;
use crate::{peers::Peers, store::Identity};

/// A peer that does not respond within this time counts as unreachable for now.
const IDENTIFY_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a restarting member waits for a peer that might reject it because the cluster was
/// recovered. A refused connection fails immediately.
const RECOVERY_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's cluster configuration, which is all it knows before it joins a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSpec {
    /// This node's name.
    pub name: String,
    /// The address at which other nodes reach this node, as `host:port`.
    pub address: String,
    /// The nodes that bootstrap a new cluster, or any nodes of an existing cluster, as `host:port`.
    pub peers: Vec<String>,
}

impl NodeSpec {
    /// Returns the part of the configuration that is shared with peers.
    pub(crate) fn peer_config(&self) -> PeerConfig {
        PeerConfig {
            address: self.address.clone(),
            peers: self.peers.clone(),
        }
    }
}

pub(super) async fn identify(
    address: &str,
    spec: &NodeSpec,
    member: Option<&Identity>,
    peers: &Peers,
) -> Result<IdentifyResponse, Status> {
    let limit = member.map_or(IDENTIFY_TIMEOUT, |_| RECOVERY_CHECK_TIMEOUT);
    let cluster = member.map_or_else(Vec::new, |it| it.cluster.0.to_be_bytes().to_vec());
    let request = IdentifyRequest {
        // Nodes of every version respond to this call.
        protocol: VersionRange::OURS.oldest,
        name: spec.name.clone(),
        cluster: cluster.into(),
    };
    let channel = peers.channel(address);
    let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
    with_timeout(limit, RaftClient::new(channel).identify(request)).await
}

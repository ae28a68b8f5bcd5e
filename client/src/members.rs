//! Cluster discovery: asks the first reachable node, once, for the addresses of the other nodes.
//!
//! Discovered addresses come after the configured ones, because an address that nodes use among
//! themselves may be unreachable for clients. If the gateway is slow or does not implement the
//! call, discovery is skipped.

use std::time::Duration;

use pgcapture_proto::admin::v1::{GetClusterRequest, cluster_client::ClusterClient};
use tonic::{Status, transport::Channel};

use crate::{settings::Settings, trust};

/// Timeout for the discovery call. It is short because the node responds from memory.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of discovered addresses: more than a cluster has voters, but few enough to try
/// them all.
const DISCOVERED_MAX: usize = 16;

/// Asks a node for the members' addresses. Returns an empty list if the node does not provide them.
///
/// # Errors
///
/// The node rejects the client certificate.
pub(crate) async fn discover(settings: &Settings, channel: Channel) -> Result<Vec<String>, Status> {
    let Ok(request) = settings.authorized(GetClusterRequest {}) else {
        return Ok(Vec::new());
    };
    let mut cluster = ClusterClient::new(channel);
    let result = tokio::time::timeout(DISCOVERY_TIMEOUT, cluster.get_cluster(request)).await;
    let response = match result {
        Ok(Ok(response)) => response,
        Ok(Err(status)) if trust::cert_rejection(&status).is_some() => return Err(status),
        Ok(Err(_)) | Err(_) => return Ok(Vec::new()),
    };
    let members = response.into_inner().members.into_iter();
    let addresses = members.map(|member| member.address);
    Ok(addresses
        .filter(|address| !address.is_empty())
        .take(DISCOVERED_MAX)
        .collect())
}

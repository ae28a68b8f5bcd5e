//! The dependencies of change log routing, and connecting to another node's change log.

use std::sync::Arc;

use pgcapture_actors::{consensus::Consensus, log::LogError};
use pgcapture_engine::cluster::State;
use pgcapture_proto::peer::v1::LogName;
use tokio::sync::watch;

use crate::{
    logs::Logs,
    peer_log::{Fetches, RemoteLog},
    peers::Peers,
};

/// The dependencies of `Routes`.
#[derive(Debug)]
pub struct RouteContext {
    /// This node's name.
    pub node: String,
    /// The cluster that this node belongs to.
    pub cluster: String,
    pub state: watch::Receiver<Arc<State>>,
    /// This node's change logs.
    pub logs: Arc<Logs>,
    pub peers: Peers,
    /// Used to record a gap when no node has the missing changes.
    pub consensus: Option<Arc<dyn Consensus>>,
}

/// Connects to a change log on another node.
pub(crate) async fn connect(
    peers: &Peers,
    node: &str,
    address: &str,
    name: LogName,
    fetches: Arc<Fetches>,
) -> Result<Arc<RemoteLog>, LogError> {
    let channel = peers
        .channel(address)
        .map_err(|error| LogError::Unreachable {
            node: node.to_owned(),
            reason: format!("{address} is not a valid address: {error}"),
        })?;
    RemoteLog::connect_with(channel, node, name, fetches).await
}

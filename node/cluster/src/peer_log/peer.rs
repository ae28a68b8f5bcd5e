//! The peer node that a remote change log is read from, and the errors for when it is unavailable.

use std::time::Duration;

use pgcapture_actors::log::LogError;
use pgcapture_proto::peer::v1::{LogName, peer_log_client::PeerLogClient};
use tonic::Status;

use crate::peers::PeerChannel;

/// A node that does not respond to an open request within this time counts as unreachable. During
/// this time the node may be waiting to learn that the source was assigned to it; see
/// `rpc::peer_log`.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A change log's name and a client for the node that has it.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) client: PeerLogClient<PeerChannel>,
    /// The node's name, for error messages.
    pub(super) node: String,
    pub(super) name: LogName,
}

impl Peer {
    pub(super) fn rpc_error(&self, status: &Status) -> LogError {
        LogError::Unreachable {
            node: self.node.clone(),
            reason: status.message().to_owned(),
        }
    }

    pub(super) fn unavailable(&self, what: &str) -> LogError {
        LogError::Unreachable {
            node: self.node.clone(),
            reason: what.to_owned(),
        }
    }

    pub(super) async fn with_timeout<T>(
        &self,
        opened: impl Future<Output = Result<T, LogError>>,
    ) -> Result<T, LogError> {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, opened).await;
        opened.unwrap_or_else(|_| {
            Err(self.unavailable(&format!("no response within {OPEN_TIMEOUT:?}")))
        })
    }

    /// Rejects a response that is about another change log or epoch.
    pub(super) fn check(&self, name: Option<&LogName>) -> Result<(), LogError> {
        if name == Some(&self.name) {
            return Ok(());
        }
        Err(self.unavailable("the node responded for a different change log or epoch"))
    }
}

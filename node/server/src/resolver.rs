//! The extension point for programs that embed a node: a resolver decides where the changes and dumps of a uri come
//! from. `docs/resolver.md` is the guide.

use std::{fmt::Debug, time::Duration};

use anyhow::Context as _;
use async_trait::async_trait;
pub use pgcapture_actors::cursors::SubscriptionId;
pub use pgcapture_config::config::SourceSection;
pub use pgcapture_engine::cluster::{ReplicaKind, SecretRef};

/// A resolver call that takes longer than this fails.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Decides where the changes and dumps of a uri come from.
///
/// The node does not cache results, and cancels a call after 10 seconds. An error is sent to the
/// client with the status `UNAVAILABLE`, so its text must not contain secrets.
#[async_trait]
pub trait SourceResolver: Debug + Send + Sync {
    /// Maps the uri of a consumer or scheduler to a subscription. With `None`, the node parses the
    /// uri as `stream[/consumer]`.
    ///
    /// # Errors
    ///
    /// Return an error if the uri cannot be resolved at the moment.
    async fn changes(&self, uri: &str) -> anyhow::Result<Option<Route>>;

    /// Returns where the dumps of a subscription are read from.
    ///
    /// # Errors
    ///
    /// Return an error if the dump source cannot be determined at the moment.
    async fn dumps(&self, _subscription: &SubscriptionId) -> anyhow::Result<DumpSource> {
        Ok(DumpSource::Registered)
    }
}

/// Where the changes of a uri come from.
#[derive(Clone, Debug)]
pub struct Route {
    /// The stream and the consumer. Uris with the same subscription share its changes and its committed position.
    pub subscription: SubscriptionId,
    /// If the stream does not exist, the node adds this source under the stream's name.
    pub source: Option<SourceSection>,
}

/// Where the dumps of a subscription are read from. Replicas registered with the node are usable
/// with every variant.
#[derive(Clone, Debug)]
pub enum DumpSource {
    /// Only the replicas that are registered with the node.
    Registered,
    /// A database that the node registers as a replica under the stream's name, unless the source
    /// already has a replica.
    Database {
        /// Connection string of the database.
        url: String,
        /// Reference to the database password.
        password: Option<SecretRef>,
        /// How the database relates to the source.
        kind: ReplicaKind,
    },
    /// Controllers and agents in other processes, of this version or the Go version.
    External(Vec<ExternalDumps>),
}

/// A controller that hands out ranges of pages, and the agent that reads their rows. Both are dialled without TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalDumps {
    /// The controller, as `host:port`.
    pub controller: String,
    /// The uri under which dumps are scheduled at the controller.
    pub uri: String,
    /// The agent, as `host:port`.
    pub agent: String,
}

/// Applies the timeout to a resolver call.
pub(crate) async fn with_timeout<T>(
    call: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let response = tokio::time::timeout(CALL_TIMEOUT, call).await;
    response.with_context(|| format!("no response within {CALL_TIMEOUT:?}"))?
}

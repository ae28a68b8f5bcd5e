//! The extension point for programs that embed a node: a resolver decides where the changes and dumps of a uri come
//! from. `docs/resolver.md` is the guide.

use std::{fmt::Debug, time::Duration};

use anyhow::Context as _;
use async_trait::async_trait;
pub use pgcapture_actors::cursors::SubscriptionId;
pub use pgcapture_engine::cluster::{ReplicaKind, SecretRef};
pub use pgcapture_settings::config::SourceSection;

/// A call of a resolver that takes longer counts as failed.
const CALL_MAX: Duration = Duration::from_secs(10);

/// Decides where the changes and dumps of a uri come from.
///
/// The node caches no answer, and drops a call after 10 seconds. An error is sent to the client with the status
/// `UNAVAILABLE`, so its text must not contain secrets.
#[async_trait]
pub trait SourceResolver: Debug + Send + Sync {
    /// Maps the uri of a consumer or scheduler to a subscription. With `None` the node reads the uri as
    /// `stream[/consumer]`.
    ///
    /// # Errors
    ///
    /// When the answer is not available now.
    async fn changes(&self, uri: &str) -> anyhow::Result<Option<Route>>;

    /// Returns where the dumps of a subscription are read from.
    ///
    /// # Errors
    ///
    /// When the answer is not available now.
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

/// Where the dumps of a subscription are read from. Replicas that are registered with the node work in every case.
#[derive(Clone, Debug)]
pub enum DumpSource {
    /// Only the replicas that are registered with the node.
    Registered,
    /// A database that the node registers as a replica, under the stream's name, unless the source has one.
    Database {
        /// Its address.
        url: String,
        /// Where its password is stored.
        password: Option<SecretRef>,
        /// Its relation to the source.
        kind: ReplicaKind,
    },
    /// Controllers and agents in other processes, of this program or of the Go program.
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

/// Applies the time limit to a call of a resolver.
pub(crate) async fn limited<T>(call: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let answer = tokio::time::timeout(CALL_MAX, call).await;
    answer.with_context(|| format!("no answer within {CALL_MAX:?}"))?
}

//! Request forwarding, which lets any node accept a request that another node must handle.
//!
//! A request is forwarded at most once: it carries a marker, and a node handles a marked request
//! locally. The forwarded call uses the cluster's token and the caller's deadline.
//!
//! The target comes from the cluster state, which may be stale. In that case, the target's own
//! error is returned. A subscription is owned by one node, and this node takes it over if the owner
//! is down.

pub(super) mod at_owner;
mod deadline;
pub mod dumps;
mod unary;

use std::{collections::BTreeSet, error::Error as _, iter::successors, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use pgcapture_actors::consensus::Consensus;
use pgcapture_cluster::peers::{PeerChannel, Peers};
use pgcapture_engine::{
    cluster::{State, SubscriptionId},
    codes,
};
use pgcapture_proto::status::CODE_KEY;
use prost::Message;
use tokio::time::Instant;
use tonic::{
    Code, Extensions, Request, Response, Status,
    metadata::{MetadataMap, MetadataValue},
};

use super::{auth::methods::is_operation, coded};

/// Metadata key that marks a forwarded request.
const FORWARDED_KEY: &str = "pgcapture-forwarded";

/// Timeout of a forwarded request that has no deadline.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for another node's part of a list, so that an unreachable node does not block the list.
const PART_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest wait for this node's cluster state to become current.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// A node name and that node's part of a list.
pub(super) type Part<R> = (String, Result<R, Status>);

/// Forwards requests to the responsible node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Forward {
    /// This node's name.
    pub node: String,
    /// Connections to the other nodes.
    pub peers: Peers,
    /// Provides membership and ownership.
    pub consensus: Arc<dyn Consensus>,
}

/// Another node to which a request is forwarded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub name: String,
    address: String,
}

impl Forward {
    pub(super) fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    /// Waits until this node's cluster state is current. Gives up after a short time, because a node
    /// without a quorum or with a full disk must still respond before the deadline of `request`,
    /// which has already taken `elapsed`.
    pub(super) async fn catch_up<T>(&self, request: &Request<T>, elapsed: Duration) {
        let left = deadline::of(request.metadata()).map(|it| it.saturating_sub(elapsed));
        let limit = left.map_or(CATCH_UP_TIMEOUT, |it| CATCH_UP_TIMEOUT.min(it / 2));
        let current = tokio::time::timeout(limit, self.consensus.wait_until_current());
        let reason = match current.await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {limit:?}"),
        };
        tracing::warn!(
            reason,
            "responding although this node's cluster state may be outdated"
        );
    }

    /// Returns the owner of `source`, or `None` if this node should handle the request.
    #[must_use]
    pub fn owner<T>(&self, request: &Request<T>, source: &str) -> Option<Target> {
        if is_forwarded(request) {
            return None;
        }
        self.owner_in(&self.state(), source)
    }

    /// Like `owner`, for the source of `stream`.
    #[must_use]
    pub fn owner_of_stream<T>(&self, request: &Request<T>, stream: &str) -> Option<Target> {
        if is_forwarded(request) {
            return None;
        }
        let state = self.state();
        let source = state.source_of_stream(stream)?;
        self.owner_in(&state, &source.name)
    }

    /// Returns the owner of a subscription. Returns `None` if this node owns it, or if it has no
    /// owner because it has no session.
    #[must_use]
    pub fn subscription_owner<T>(
        &self,
        request: &Request<T>,
        id: &SubscriptionId,
    ) -> Option<Target> {
        if is_forwarded(request) {
            return None;
        }
        let state = self.state();
        self.target_in(&state, state.subscription_owners.get(id)?)
    }

    /// Returns the leader, which tracks the dump ranges in progress. Returns `None` if this node is
    /// the leader or there is none.
    #[must_use]
    pub fn leader<T>(&self, request: &Request<T>) -> Option<Target> {
        if is_forwarded(request) {
            return None;
        }
        let leader = self.consensus.leadership().borrow().leader.clone();
        self.target_in(&self.state(), &leader?)
    }

    pub(super) fn owner_in(&self, state: &State, source: &str) -> Option<Target> {
        self.target_in(state, state.owner(source)?)
    }

    /// Looks up a node by name. Returns `None` for this node and for an unknown node.
    pub(super) fn target_in(&self, state: &State, node: &str) -> Option<Target> {
        let known = state.nodes.get(node).filter(|_| node != self.node)?;
        Some(Target {
            name: known.name.clone(),
            address: known.address.clone(),
        })
    }

    /// Returns all other nodes.
    pub(super) fn others(&self) -> Vec<Target> {
        let state = self.state();
        let names = state.nodes.keys();
        names
            .filter_map(|name| self.target_in(&state, name))
            .collect()
    }

    /// Returns the distinct owners of `sources`, excluding this node.
    pub(super) fn owners_in<'a>(
        &self,
        state: &State,
        sources: impl Iterator<Item = &'a String>,
    ) -> Vec<Target> {
        let owners = sources.filter_map(|source| self.owner_in(state, source));
        Vec::from_iter(BTreeSet::from_iter(owners))
    }

    /// Forwards a request. `method` is a method of `pgcapture.admin.v1`, such as `Admin/GetSource`.
    ///
    /// # Errors
    ///
    /// Returns the target's error, or `PGC-N18` if the target does not respond.
    pub(super) async fn send<T: Message, R: Message + Default>(
        &self,
        target: &Target,
        method: &str,
        request: &Request<T>,
    ) -> Result<Response<R>, Status> {
        let (started, message) = (Instant::now(), request.get_ref().encode_to_vec());
        let call = self.send_encoded(target, method, request.metadata(), message);
        let (metadata, response, extensions) = call.await?.into_parts();
        // The caller's next request to this node must see what this one has changed.
        if is_operation(&unary::path(method)) {
            self.catch_up(request, started.elapsed()).await;
        }
        let response = R::decode(response).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::from_parts(metadata, response, extensions))
    }

    /// Forwards a request that this node can also handle. Returns `None` if there is no target or
    /// it is unreachable, in which case the caller handles the request.
    pub(super) async fn try_send<T: Message, R: Message + Default>(
        &self,
        target: Option<Target>,
        method: &str,
        request: &Request<T>,
    ) -> Option<Result<Response<R>, Status>> {
        let response = self.send(&target?, method, request).await;
        Some(response).filter(|response| !response.as_ref().is_err_and(is_unreachable))
    }

    /// Requests each target's part of a list, concurrently.
    pub(super) async fn send_all<T: Message, R: Message + Default>(
        &self,
        targets: &[Target],
        method: &str,
        message: T,
    ) -> Vec<Part<R>> {
        let request = part(message);
        let calls = targets.iter().map(|target| async {
            let response = self.send(target, method, &request).await;
            (target.name.clone(), response.map(Response::into_inner))
        });
        join_all(calls).await
    }

    async fn send_encoded(
        &self,
        target: &Target,
        method: &str,
        metadata: &MetadataMap,
        message: Vec<u8>,
    ) -> Result<Response<Bytes>, Status> {
        let request = Request::from_parts(metadata.clone(), Extensions::new(), message);
        let call = |channel, request| unary::call(channel, method, request);
        self.call(target, request, call).await
    }

    /// Forwards any call, including one with a streaming response.
    pub(super) async fn call<T, R, F>(
        &self,
        target: &Target,
        request: Request<T>,
        call: impl FnOnce(PeerChannel, Request<T>) -> F,
    ) -> Result<Response<R>, Status>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let channel = self.peers.channel(&target.address);
        let channel = channel
            .map_err(|error| target.map_unreachable(Status::unavailable(error.to_string())))?;
        let response = call(channel, forwarded_request(request, &self.node)).await;
        response.map_err(|status| target.map_unreachable(status))
    }
}

impl Target {
    /// Maps a transport failure to `PGC-N18`. An error that the node itself returned carries a
    /// pgcapture code and is kept.
    fn map_unreachable(&self, response: Status) -> Status {
        let is_lost = matches!(
            response.code(),
            Code::Unavailable
                | Code::DeadlineExceeded
                | Code::Cancelled
                | Code::Unknown
                | Code::Unimplemented
        );
        if !is_lost || response.metadata().get(CODE_KEY).is_some() {
            return response;
        }
        // The message of a transport failure can be as vague as "http2 error".
        let cause = successors(response.source(), |it| (*it).source()).last();
        let why = match (cause, response.message()) {
            (Some(cause), _) => cause.to_string(),
            (None, "") => response.code().description().to_owned(),
            (None, message) => message.to_owned(),
        };
        let what = format!(
            "node {} at {} is not responding: {why}",
            self.name, self.address
        );
        let mut reported = coded(&codes::node::OWNER_UNREACHABLE, what);
        // Keep the cause, which shows whether the connection was refused and the node is therefore
        // known to be down.
        reported.set_source(Arc::new(response));
        reported
    }
}

/// Returns whether `status` means that the target did not respond.
pub(super) fn is_unreachable(status: &Status) -> bool {
    let code = status.metadata().get(CODE_KEY);
    code.is_some_and(|code| code.as_bytes() == codes::node::OWNER_UNREACHABLE.code.as_bytes())
}

/// Builds a request for part of a list, with the short timeout.
pub(super) fn part<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(PART_TIMEOUT);
    request
}

/// Returns whether another node forwarded the request.
pub(super) fn is_forwarded<T>(request: &Request<T>) -> bool {
    request.metadata().get(FORWARDED_KEY).is_some()
}

/// Builds the forwarded request. It keeps only the deadline from the caller's metadata, because it
/// authenticates with the cluster's token.
fn forwarded_request<T>(request: Request<T>, node: &str) -> Request<T> {
    let left = deadline::of(request.metadata()).unwrap_or(FORWARD_TIMEOUT);
    let mut passed = Request::new(request.into_inner());
    passed.set_timeout(left);
    let mark = MetadataValue::try_from(node);
    let mark = mark.unwrap_or_else(|_| MetadataValue::from_static("a node"));
    passed.metadata_mut().insert(FORWARDED_KEY, mark);
    passed
}

#[cfg(test)]
mod tests;

//! Peer-only server for early startup. A node must serve its peers before it can join the cluster.

use std::task::Poll;

use futures_util::{StreamExt as _, stream};
use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_cluster::raft::PeerEndpoint;
use pgcapture_proto::peer::v1::raft_server::RaftServer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::{credentials::Credentials, grpc, lanes};
use crate::rpc::{
    raft::{MESSAGE_BYTES_MAX, RaftService},
    starting::or_starting,
};

/// Serves only peer requests until `stop`, on the listener that the full server uses later.
///
/// Other callers are told that the node is starting. Calls in progress at `stop` run to completion.
pub(super) fn serve_peers(
    listener: TcpListener,
    endpoint: PeerEndpoint,
    credentials: &Credentials,
    stop: CancellationToken,
) -> PeerOnlyServer {
    let service = credentials.guard.wrap(raft_server(RaftService {
        raft_gate: endpoint.clone(),
    }));
    let routes = or_starting(Routes::new(service), endpoint, &credentials.guard);
    let router = grpc::builder().add_routes(routes);
    let released = CancellationToken::new();
    // A connection that has not been classified by `stop` is closed, and the client reconnects.
    let incoming = lanes::combined(listener, &credentials.acceptor);
    let incoming = incoming.take_until(stop.cancelled_owned());
    let ended = released.clone();
    let incoming = incoming.chain(stream::poll_fn(move |_| {
        ended.cancel();
        Poll::Pending
    }));
    // A connection accepted here cannot reach the services that are added later. It receives
    // GOAWAY: calls in progress continue, and the next call opens a new connection.
    let serving = grpc::serve("peers", router, incoming.boxed(), released.clone());
    let task = spawn(TaskKind::Server, "peers", serving);
    PeerOnlyServer { task, released }
}

/// Handle to the peer-only server.
#[derive(Debug)]
pub(super) struct PeerOnlyServer {
    pub(super) task: Task<()>,
    /// Cancelled once this server has stopped accepting. Later connections reach the full server.
    pub(super) released: CancellationToken,
}

pub(super) fn raft_server(service: RaftService) -> RaftServer<RaftService> {
    RaftServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

//! What is served before everything is: other nodes, since this one needs them to come to its cluster.

use std::task::Poll;

use futures_util::{StreamExt as _, stream};
use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_agreed::raft::Door;
use pgcapture_proto::peer::v1::raft_server::RaftServer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::{credentials::Credentials, grpc, lanes};
use crate::rpc::{
    raft::{MESSAGE_BYTES_MAX, RaftService},
    starting::or_starting,
};

/// Serves other nodes alone, on the listener that everything is served on later, until `stop`: this
/// node needs them before it can serve anything. All others are told so. Calls that run then run on.
pub(super) fn serve_peers(
    listener: TcpListener,
    door: Door,
    credentials: &Credentials,
    stop: CancellationToken,
) -> PeersAlone {
    let service = credentials
        .guard
        .before(raft_server(RaftService { door: door.clone() }));
    let routes = or_starting(Routes::new(service), door, &credentials.guard);
    let router = grpc::builder().add_routes(routes);
    let let_go = CancellationToken::new();
    // One that has not said yet what it is for is closed then, and made again.
    let incoming = lanes::together(listener, &credentials.doors);
    let incoming = incoming.take_until(stop.cancelled_owned());
    let ended = let_go.clone();
    let incoming = incoming.chain(stream::poll_fn(move |_| {
        ended.cancel();
        Poll::Pending
    }));
    // A connection that was made here knows nothing of what is served later: it is told to go
    // (GOAWAY), what runs on it runs on, and the next call makes another one.
    let serving = grpc::serve("peers", router, incoming.boxed(), let_go.clone());
    let task = spawn(TaskKind::Server, "peers", serving);
    PeersAlone { task, let_go }
}

/// What serves other nodes alone.
#[derive(Debug)]
pub(super) struct PeersAlone {
    pub(super) task: Task<()>,
    /// It takes no connection any more: whoever comes from now on finds all that is served.
    pub(super) let_go: CancellationToken,
}

pub(super) fn raft_server(service: RaftService) -> RaftServer<RaftService> {
    RaftServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

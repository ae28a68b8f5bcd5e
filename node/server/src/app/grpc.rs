//! The gRPC server setup shared by all listeners.

use std::convert::Infallible;

use futures_util::stream::BoxStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Server, server::Router};

use crate::{acceptor::Connection, rpc::capture};

pub(super) fn builder() -> Server {
    capture::configure(Server::builder())
}

/// Serves until `stop`, then lets calls in progress finish.
///
/// The connection stream is boxed because the whole HTTP/2 server is compiled once per stream type.
pub(super) async fn serve(
    name: &str,
    router: Router,
    connections: BoxStream<'_, Result<Connection, Infallible>>,
    stop: CancellationToken,
) {
    let served = router.serve_with_incoming_shutdown(connections, stop.cancelled_owned());
    if let Err(error) = served.await {
        tracing::error!(%error, listener = name, "the gRPC listener failed");
    }
}

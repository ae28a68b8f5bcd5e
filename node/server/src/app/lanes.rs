//! Splits the connections of a listener into heartbeat connections and all others.

use std::convert::Infallible;

use futures_util::{Stream, StreamExt as _, future::ready};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;

use crate::acceptor::{Acceptor, Connection, Incoming};

/// Maximum heartbeat connections queued for the heartbeat thread. Each peer opens one or two.
const HEARTBEAT_QUEUE_MAX: usize = 64;

/// Returns a stream of regular connections and a stream of heartbeat connections.
///
/// The second stream makes progress only while the first is polled.
pub(super) fn split(
    listener: TcpListener,
    acceptor: &Acceptor,
) -> (
    impl Stream<Item = Result<Connection, Infallible>> + use<>,
    ReceiverStream<std::net::TcpStream>,
) {
    let (heartbeats, waiting) = mpsc::channel(HEARTBEAT_QUEUE_MAX);
    let others = acceptor.incoming(listener).filter_map(move |accepted| {
        ready(match accepted {
            Incoming::Regular(connection) => Some(Ok(connection)),
            Incoming::Heartbeat(stream) => {
                hand_over(&heartbeats, stream);
                None
            }
        })
    });
    (others, ReceiverStream::new(waiting))
}

/// Returns both kinds of connection in a single stream.
pub(super) fn combined(
    listener: TcpListener,
    acceptor: &Acceptor,
) -> impl Stream<Item = Result<Connection, Infallible>> + use<> {
    let acceptor = acceptor.clone();
    let connections = acceptor.incoming(listener).map(move |accepted| {
        let acceptor = acceptor.clone();
        async move {
            match accepted {
                Incoming::Regular(connection) => Some(Ok(connection)),
                Incoming::Heartbeat(stream) => {
                    acceptor.heartbeat_handshake(stream).await.ok().map(Ok)
                }
            }
        }
    });
    connections
        .buffer_unordered(HEARTBEAT_QUEUE_MAX)
        .filter_map(ready)
}

/// Passes a connection to the heartbeat thread. If the queue is full, the connection is closed and
/// the peer reconnects.
fn hand_over(heartbeats: &mpsc::Sender<std::net::TcpStream>, stream: TcpStream) {
    // Convert to a std socket, because the other runtime must register it with its own reactor.
    let handed = stream.into_std().map(|stream| heartbeats.try_send(stream));
    if !matches!(handed, Ok(Ok(()))) {
        tracing::warn!("dropped a heartbeat connection");
    }
}

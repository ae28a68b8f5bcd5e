//! Connection acceptor: classifies incoming connections, completes their handshakes and limits
//! their number.
//!
//! A connection must do three things before a deadline, or it is closed. It must send its first
//! byte, which identifies its purpose. It must complete the TLS handshake and the HTTP/2 preface.
//! It must acquire a permit, the number of which derives from the open-file limit. Idle sockets
//! therefore hold no permit, and established connections are unaffected when the permits run out.
//!
//! Heartbeat connections from other nodes need no permit. Metrics and health connections have a
//! separate pool.
//!
//! A plaintext connection to a TLS node is accepted, so that it can receive an error that any
//! client can read. This module does no authorization.

mod connection;
mod permits;

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt as _, future::ready};
use pgcapture_cluster::peers::heartbeat::{ConnectionKind, classify};
use pgcapture_config::tls::Tls;
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

pub(crate) use self::connection::{Caller, Connection, Transport};
use self::permits::Permits;

/// A connection that has not completed its handshakes within this time is closed.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter handshake timeout while many handshakes are pending, so that idle sockets do not delay
/// new connections.
const BUSY_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum concurrent handshakes of heartbeat connections. Each peer opens one or two.
const HEARTBEAT_HANDSHAKES_MAX: usize = 64;

/// The first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// Accepts connections for the listeners of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Acceptor {
    pub(crate) tls: Tls,
    permits: Permits,
    /// Separate permits for metrics and health connections.
    monitoring_permits: Permits,
    /// The reference count tracks the number of pending handshakes.
    pending_handshakes: Arc<()>,
}

/// An incoming connection, classified by its first byte.
pub(crate) enum Incoming {
    /// A heartbeat connection. The receiver must complete its handshakes.
    Heartbeat(TcpStream),
    /// Any other connection, ready to be served.
    Regular(Connection),
}

/// The application protocol on top of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTP/2, for gRPC.
    Grpc,
    /// HTTP/1, for metrics and health.
    Web,
}

impl Acceptor {
    /// Creates an acceptor for a process whose open-file limit is `files`.
    pub(crate) fn new(tls: Tls, files: u64) -> Self {
        Self {
            tls,
            permits: Permits::of(files),
            monitoring_permits: Permits::for_monitoring(files),
            pending_handshakes: Arc::default(),
        }
    }

    /// Returns an acceptor for another listener that shares the same permits.
    pub(crate) fn with(&self, tls: Tls) -> Self {
        Self {
            tls,
            ..self.clone()
        }
    }

    /// Accepts connections on a gRPC listener.
    pub(crate) fn incoming(&self, listener: TcpListener) -> impl Stream<Item = Incoming> + use<> {
        let acceptor = self.clone();
        let accepted = self.permits.accept(listener);
        let admitted = accepted.map(move |stream| acceptor.clone().admit(stream));
        let handshakes_max = self.permits.handshakes();
        admitted.buffer_unordered(handshakes_max).filter_map(ready)
    }

    async fn admit(self, stream: TcpStream) -> Option<Incoming> {
        // Use the shorter timeout while many handshakes are pending.
        let is_crowded =
            Arc::strong_count(&self.pending_handshakes) > self.permits.handshakes() / 2;
        let limit = if is_crowded {
            BUSY_HANDSHAKE_TIMEOUT
        } else {
            HANDSHAKE_TIMEOUT
        };
        let entered = async {
            match classify(stream).await? {
                ConnectionKind::Heartbeat(stream) => Some(Incoming::Heartbeat(stream)),
                ConnectionKind::Regular(stream) => {
                    let secured = self.handshake(stream, Protocol::Grpc).await.ok()?;
                    Some(Incoming::Regular(
                        secured.with_permit(self.permits.take().await?),
                    ))
                }
            }
        };
        timeout(limit, entered).await.ok().flatten()
    }

    /// Completes the handshakes of heartbeat connections.
    pub(crate) fn heartbeat_connections(
        &self,
        streams: impl Stream<Item = std::net::TcpStream>,
    ) -> impl Stream<Item = Result<Connection, Infallible>> {
        let acceptor = self.clone();
        let secured = streams.map(move |stream| {
            let acceptor = acceptor.clone();
            async move {
                acceptor
                    .heartbeat_handshake(TcpStream::from_std(stream)?)
                    .await
            }
        });
        // Drop failed connections. The peer reconnects.
        let secured = secured.buffer_unordered(HEARTBEAT_HANDSHAKES_MAX);
        secured.filter_map(|secured| ready(secured.ok().map(Ok)))
    }

    /// Completes the handshakes of one heartbeat connection. It takes no permit, because the peer
    /// depends on it.
    pub(crate) async fn heartbeat_handshake(&self, stream: TcpStream) -> io::Result<Connection> {
        timeout(HANDSHAKE_TIMEOUT, self.handshake(stream, Protocol::Grpc)).await?
    }

    /// Accepts connections on the metrics and health listener.
    pub(crate) fn monitoring_connections(
        &self,
        listener: TcpListener,
    ) -> impl Stream<Item = Connection> + use<> {
        let acceptor = self.clone();
        let read = self.monitoring_permits.accept(listener).map(move |stream| {
            let acceptor = acceptor.clone();
            async move {
                let entered = async {
                    let secured = acceptor.handshake(stream, Protocol::Web).await.ok()?;
                    Some(secured.with_permit(acceptor.monitoring_permits.take().await?))
                };
                timeout(HANDSHAKE_TIMEOUT, entered).await.ok().flatten()
            }
        });
        let handshakes_max = self.monitoring_permits.handshakes();
        read.buffer_unordered(handshakes_max).filter_map(ready)
    }

    /// Completes the handshakes of one connection.
    async fn handshake(&self, stream: TcpStream, protocol: Protocol) -> io::Result<Connection> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let now = self.tls.current();
        let mut connection = match &now.secure {
            Some(secure) if first == [TLS_HANDSHAKE] => {
                let config = match protocol {
                    Protocol::Grpc => &secure.grpc,
                    Protocol::Web => &secure.web,
                };
                let acceptor = TlsAcceptor::from(Arc::clone(config));
                Connection::secure(acceptor.accept(stream).await?)
            }
            Some(_) => Connection::plain(stream, Transport::PlainAtTls),
            None => Connection::plain(stream, Transport::Plain),
        };
        if protocol == Protocol::Grpc {
            connection.await_preface().await?;
        }
        Ok(connection)
    }
}

#[cfg(test)]
mod tests;

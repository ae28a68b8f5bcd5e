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
mod seats;

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use futures_util::{Stream, StreamExt as _, future::ready};
use pgcapture_cluster::peers::vital::{Purpose, purpose};
use pgcapture_config::tls::Tls;
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tokio_rustls::TlsAcceptor;

pub(crate) use self::connection::{Caller, Connection, Way};
use self::seats::Seats;

/// A connection that has not completed its handshakes within this time is closed.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Shorter handshake timeout while many handshakes are pending, so that idle sockets do not delay
/// new connections.
const HURRIED_MAX: Duration = Duration::from_secs(3);

/// Maximum concurrent handshakes of heartbeat connections. Each peer opens one or two.
const VITAL_MAX: usize = 64;

/// The first byte of every TLS connection.
const TLS_HANDSHAKE: u8 = 0x16;

/// Accepts connections for the listeners of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Doors {
    pub(crate) tls: Tls,
    seats: Seats,
    /// Separate permits for metrics and health connections.
    chairs: Seats,
    /// The reference count tracks the number of pending handshakes.
    crowd: Arc<()>,
}

/// An incoming connection, classified by its first byte.
pub(crate) enum Visitor {
    /// A heartbeat connection. The receiver must complete its handshakes.
    Vital(TcpStream),
    /// Any other connection, ready to be served.
    Any(Connection),
}

/// The application protocol on top of TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTP/2, for gRPC.
    Grpc,
    /// HTTP/1, for metrics and health.
    Web,
}

impl Doors {
    /// Creates an acceptor for a process whose open-file limit is `files`.
    pub(crate) fn new(tls: Tls, files: u64) -> Self {
        Self {
            tls,
            seats: Seats::of(files),
            chairs: Seats::for_readers(files),
            crowd: Arc::default(),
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
    pub(crate) fn visitors(&self, listener: TcpListener) -> impl Stream<Item = Visitor> + use<> {
        let doors = self.clone();
        let accepted = self.seats.accept(listener);
        let come_in = accepted.map(move |stream| doors.clone().come_in(stream));
        let places = self.seats.handshakes();
        come_in.buffer_unordered(places).filter_map(ready)
    }

    async fn come_in(self, stream: TcpStream) -> Option<Visitor> {
        // Use the shorter timeout while many handshakes are pending.
        let is_crowded = Arc::strong_count(&self.crowd) > self.seats.handshakes() / 2;
        let limit = if is_crowded {
            HURRIED_MAX
        } else {
            HANDSHAKE_MAX
        };
        let entered = async {
            match purpose(stream).await? {
                Purpose::Vital(stream) => Some(Visitor::Vital(stream)),
                Purpose::Any(stream) => {
                    let secured = self.secure(stream, Protocol::Grpc).await.ok()?;
                    Some(Visitor::Any(secured.seated(self.seats.take().await?)))
                }
            }
        };
        timeout(limit, entered).await.ok().flatten()
    }

    /// Completes the handshakes of heartbeat connections.
    pub(crate) fn vital(
        &self,
        streams: impl Stream<Item = std::net::TcpStream>,
    ) -> impl Stream<Item = Result<Connection, Infallible>> {
        let doors = self.clone();
        let secured = streams.map(move |stream| {
            let doors = doors.clone();
            async move { doors.secure_vital(TcpStream::from_std(stream)?).await }
        });
        // Drop failed connections. The peer reconnects.
        let secured = secured.buffer_unordered(VITAL_MAX);
        secured.filter_map(|secured| ready(secured.ok().map(Ok)))
    }

    /// Completes the handshakes of one heartbeat connection. It takes no permit, because the peer
    /// depends on it.
    pub(crate) async fn secure_vital(&self, stream: TcpStream) -> io::Result<Connection> {
        timeout(HANDSHAKE_MAX, self.secure(stream, Protocol::Grpc)).await?
    }

    /// Accepts connections on the metrics and health listener.
    pub(crate) fn readers(&self, listener: TcpListener) -> impl Stream<Item = Connection> + use<> {
        let doors = self.clone();
        let read = self.chairs.accept(listener).map(move |stream| {
            let doors = doors.clone();
            async move {
                let entered = async {
                    let secured = doors.secure(stream, Protocol::Web).await.ok()?;
                    Some(secured.seated(doors.chairs.take().await?))
                };
                timeout(HANDSHAKE_MAX, entered).await.ok().flatten()
            }
        });
        let places = self.chairs.handshakes();
        read.buffer_unordered(places).filter_map(ready)
    }

    /// Completes the handshakes of one connection.
    async fn secure(&self, stream: TcpStream, protocol: Protocol) -> io::Result<Connection> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let now = self.tls.now();
        let mut connection = match &now.secure {
            Some(secure) if first == [TLS_HANDSHAKE] => {
                let config = match protocol {
                    Protocol::Grpc => &secure.grpc,
                    Protocol::Web => &secure.web,
                };
                let acceptor = TlsAcceptor::from(Arc::clone(config));
                Connection::secure(acceptor.accept(stream).await?)
            }
            Some(_) => Connection::plain(stream, Way::PlainAtTls),
            None => Connection::plain(stream, Way::Plain),
        };
        if protocol == Protocol::Grpc {
            connection.await_opening().await?;
        }
        Ok(connection)
    }
}

#[cfg(test)]
mod tests;

//! The `pgcapture.DBLogGateway` service: the gRPC transport for gateway sessions.
//!
//! If another node owns the subscription, the stream is forwarded to that node (see `forward`).
//!
//! The service does not use a tonic codec. A session produces gRPC frames, hundreds of
//! messages per chunk, and the response body passes them through unchanged. This module holds no
//! state beyond the two ends of the stream.
//!
//! Response headers are sent immediately, so a client may wait for them before it sends init. All
//! errors are reported in the trailing status.

mod call;

mod client;

pub(in crate::rpc) mod forward;

mod opening;

use std::{
    convert::Infallible,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, future::BoxFuture};
use http::{HeaderMap, HeaderValue, header};
use http_body::{Body as HttpBody, Frame};
use pgcapture_actors::gateway::{Deliveries, GatewayHandle};
use pgcapture_cluster::owners::{OwnerGuard, SubscriptionOwners};
use pgcapture_proto::status::NODE_KEY;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;
use tonic::{Code, Status, body::Body, server::NamedService, transport::Server};
use tower::Service;

pub use self::call::SERVICE_NAME;
use self::{
    call::{FORWARDED_KEY, TIMEOUT_KEY, capture_status, reject_unsupported},
    client::Client,
    forward::{Event, Forwarded},
    opening::{Opened, Opening},
};
use super::{
    auth::{Admitted, roles::Streams},
    codec::CaptureRequests,
    router::UriRouter,
};
use crate::rpc::trailers;

/// HTTP/2 receive window per stream. Acknowledgements are small and read immediately; 1 MiB holds
/// about 60,000.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// HTTP/2 receive window per connection.
pub const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Maximum streams per connection. A proxy may multiplex all consumers over one connection.
pub const CONCURRENT_STREAMS_MAX: u32 = 10_000;

/// A connection that is idle for this long is pinged. If the ping is not answered within the same
/// time, the connection is closed and its sessions' in-flight messages are redelivered to other
/// sessions.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Maximum streams per connection that the client reset before this node accepted them. One more
/// closes the connection.
///
/// The limit is high because a briefly busy node can find this many timed-out calls from a peer,
/// and all change log reads and sessions between the two nodes share that connection. A reset flood
/// is unbounded, so it still hits the limit.
pub const RESETS_WAITING_MAX: usize = CONCURRENT_STREAMS_MAX as usize;

/// Configures a tonic server for Capture streams.
#[must_use]
pub fn configure(server: Server) -> Server {
    server
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(CONCURRENT_STREAMS_MAX)
        .http2_max_pending_accept_reset_streams(Some(RESETS_WAITING_MAX))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_INTERVAL))
        .tcp_nodelay(true)
}

/// Maximum chunks taken from a session but not yet written: one in flight and the next. Without
/// this limit, the connection would buffer 400 KiB per stream.
const UNWRITTEN_MAX: usize = 2;

/// The Capture gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CaptureService {
    gateway: GatewayHandle,
    owners: Option<SubscriptionOwners>,
    uris: Arc<UriRouter>,
}

impl CaptureService {
    /// Serves the sessions of `gateway`.
    #[must_use]
    pub fn new(gateway: GatewayHandle) -> Self {
        Self {
            gateway,
            owners: None,
            uris: Arc::default(),
        }
    }

    /// Serves the subscriptions that this node owns from `gateway`, and forwards the others.
    #[must_use]
    pub fn with_owners(gateway: GatewayHandle, owners: SubscriptionOwners) -> Self {
        Self {
            owners: Some(owners),
            ..Self::new(gateway)
        }
    }

    /// Resolves the uris of clients with this router.
    #[must_use]
    pub fn with_router(self, uris: Arc<UriRouter>) -> Self {
        Self { uris, ..self }
    }
}

impl NamedService for CaptureService {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for CaptureService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (gateway, owners) = (self.gateway.clone(), self.owners.clone());
        let uris = Arc::clone(&self.uris);
        Box::pin(async move {
            if let Some(rejection) = reject_unsupported(&request) {
                return Ok(rejection.into_http());
            }
            let admitted = request.extensions().get::<Admitted>();
            let streams = admitted.map_or(Streams::All, |admitted| admitted.streams.clone());
            if let Some(owners) = owners {
                let (head, body) = request.into_parts();
                let is_forwarded = head.headers.contains_key(FORWARDED_KEY);
                let opening = Opening {
                    gateway,
                    owners,
                    uris,
                    timeout: head.headers.get(TIMEOUT_KEY).cloned(),
                };
                let client = Client::new(body);
                let opened = opening.clone().open(client, streams, is_forwarded);
                return Ok(respond(Stage::Opening(Box::pin(opened)), Some(opening)));
            }
            let requests = CaptureRequests::new(request.into_body());
            Ok(match gateway.capture(Box::new(requests)).await {
                Ok(deliveries) => {
                    let _held = None;
                    respond(Stage::Local { deliveries, _held }, None)
                }
                Err(error) => capture_status(&error).into_http(),
            })
        })
    }
}

fn respond(stage: Stage, opening: Option<Opening>) -> http::Response<Body> {
    let body = DeliveryBody {
        stage,
        opening,
        permits: PollSemaphore::new(Arc::new(Semaphore::new(UNWRITTEN_MAX))),
        permit: None,
    };
    let mut response = http::Response::new(Body::new(body));
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    headers.insert(NODE_KEY, HeaderValue::from_static("1"));
    response
}

/// Response body: message frames followed by the status.
struct DeliveryBody {
    stage: Stage,
    /// State for reopening the stream on another node. `None` once the stream is served locally.
    opening: Option<Opening>,
    /// Limits the number of unwritten chunks.
    permits: PollSemaphore,
    /// The permit for the next chunk.
    permit: Option<OwnedSemaphorePermit>,
}

/// A chunk that holds its permit until the connection drops it.
struct Unwritten {
    bytes: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Unwritten {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Where the stream is served.
enum Stage {
    /// The subscription owner is being determined.
    Opening(BoxFuture<'static, Result<Opened, Status>>),
    /// Served by this node, which keeps ownership of the subscription while the stream is open.
    Local {
        deliveries: Deliveries,
        _held: Option<OwnerGuard>,
    },
    /// Forwarded to another node.
    Remote(Box<Forwarded>),
    Ended,
}

impl DeliveryBody {
    /// Attaches the permit for the next chunk to `bytes`.
    fn unwritten(&mut self, bytes: Bytes) -> Bytes {
        let _permit = self.permit.take();
        Bytes::from_owner(Unwritten { bytes, _permit })
    }

    fn end(&mut self, trailers: HeaderMap) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.stage = Stage::Ended;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

impl HttpBody for DeliveryBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        loop {
            let this = &mut *self;
            if this.permit.is_none() && matches!(this.stage, Stage::Local { .. } | Stage::Remote(_))
            {
                this.permit = std::task::ready!(this.permits.poll_acquire(cx));
            }
            match &mut this.stage {
                Stage::Local { deliveries, .. } => {
                    return match std::task::ready!(Pin::new(deliveries).poll_next(cx)) {
                        Some(Ok(chunk)) => {
                            Poll::Ready(Some(Ok(Frame::data(this.unwritten(chunk.bytes)))))
                        }
                        Some(Err(error)) => self.end(trailers(&capture_status(&error))),
                        None => self.end(trailers(&Status::new(Code::Ok, ""))),
                    };
                }
                Stage::Remote(forwarded) => match std::task::ready!(forwarded.poll_event(cx)) {
                    Event::Frame(frame) => {
                        let frame = frame.map_data(|bytes| this.unwritten(bytes));
                        return Poll::Ready(Some(Ok(frame)));
                    }
                    Event::End(trailers) => return self.end(trailers),
                    Event::Lost(lost) => {
                        let there = std::mem::replace(&mut self.stage, Stage::Ended);
                        if let (Stage::Remote(forwarded), Some(opening)) = (there, &self.opening) {
                            let opened = opening.clone().reopen(*forwarded, lost);
                            self.stage = Stage::Opening(Box::pin(opened));
                        }
                    }
                },
                Stage::Opening(opening) => match std::task::ready!(opening.as_mut().poll(cx)) {
                    Ok(Opened::Local(deliveries, _held)) => {
                        // A local stream is never reopened, so free this state to keep idle streams
                        // small.
                        self.opening = None;
                        self.stage = Stage::Local { deliveries, _held };
                    }
                    Ok(Opened::Remote(forwarded)) => self.stage = Stage::Remote(forwarded),
                    Err(status) => return self.end(trailers(&status)),
                },
                Stage::Ended => return Poll::Ready(None),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.stage, Stage::Ended)
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_actors::supervise::{TaskKind, spawn};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
    };
    use tonic::transport::server::TcpIncoming;

    use super::*;

    /// HTTP/2 frame types.
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut frame = vec![0, 0, payload.len() as u8, kind, flags];
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        frame
    }

    #[tokio::test]
    async fn calls_cancelled_while_the_node_is_busy_do_not_close_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_, health) = tonic_health::server::health_reporter();
        let server = configure(Server::builder()).add_service(health);
        let _server = spawn(TaskKind::Server, "busy", async move {
            server
                .serve_with_incoming(TcpIncoming::from(listener))
                .await
        });
        let mut client = TcpStream::connect(address).await.unwrap();
        // Send everything at once, so that it is all buffered before the server's first read.
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        sent.extend(frame(SETTINGS, 0, 0, &[]));
        for call in 0..200 {
            // `POST`, `http` and `/` from the HPACK static table, with `END_HEADERS` and
            // `END_STREAM` set.
            sent.extend(frame(HEADERS, 5, call * 2 + 1, &[0x83, 0x86, 0x84]));
            sent.extend(frame(RST_STREAM, 0, call * 2 + 1, &8_u32.to_be_bytes()));
        }
        sent.extend(frame(PING, 0, 0, b"are you?"));
        client.write_all(&sent).await.unwrap();
        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.unwrap();
            let length = usize::from(head[1]) << 8 | usize::from(head[2]);
            let mut payload = vec![0; length];
            client.read_exact(&mut payload).await.unwrap();
            match (head[3], payload.as_slice()) {
                (PING, b"are you?") => return,
                (GOAWAY, reason) => panic!("the connection ends: {reason:?}"),
                _ => {}
            }
        }
    }
}

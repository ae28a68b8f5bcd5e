//! Connections to other nodes. Each peer has one connection that all traffic shares, and a separate
//! connection for heartbeats (`heartbeat`), so that they never wait behind other traffic.
//!
//! A connection is opened on first use and reconnects automatically. Peers are reached like any
//! node: over TLS if this node serves TLS, and with the same token. This module knows only
//! addresses; the caller must verify which node is behind an address.

mod routes;

pub mod heartbeat;

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use anyhow::Context as _;
use futures_util::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use pgcapture_config::{
    config::{Config, read_secret},
    tls::{Tls, TlsContext},
};
use pgcapture_engine::codes;
use tokio::{net::TcpStream, runtime::Handle};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};

use self::routes::Routes;
pub use self::routes::VARIABLE as ROUTES_VARIABLE;

/// A peer that does not accept a connection within this time counts as unreachable for now.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// The interval of HTTP/2 keepalive pings to an idle peer, and also the shortest timeout of a ping.
const KEEPALIVE: Duration = Duration::from_secs(1);

/// The HTTP/2 flow control window of one stream. It allows 1 GB/s at 1 ms of latency between nodes.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The minimum stream window, for a node with little memory. Each stalled forwarded session buffers one window.
const STREAM_WINDOW_BYTES_MIN: u32 = 64 << 10;

/// The HTTP/2 flow control window of a connection. It is large enough that a thousand stalled
/// consumers block no other stream.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// The maximum HTTP/2 frame size, which fits a batch of rows or changes. With the protocol's
/// default of 16 KiB, a batch takes a dozen writes and as many reads. A frame is still small enough
/// not to delay a heartbeat behind it: 2 ms at 1 Gbit/s.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// A gRPC channel that adds the authentication token to requests.
pub type PeerChannel = InterceptedService<Channel, PeerToken>;

/// Connections to other nodes. Cheap to clone. The default has neither TLS nor a token.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    inner: Arc<Inner>,
}

#[derive(Clone, Debug, Default)]
struct ConnectOptions {
    tls: Tls,
    token: PeerToken,
    routes: Routes,
    /// The stream window derived from the memory limit. If set, it overrides [`STREAM_WINDOW_BYTES`].
    stream_window: Option<u32>,
    /// How long a peer may stall before its connection is closed, which ends all calls on it.
    stall_max: Duration,
}

#[derive(Debug, Default)]
struct Inner {
    options: ConnectOptions,
    /// The runtime that drives the connections. Set only if they are dedicated to heartbeats.
    heartbeat_runtime: Option<Handle>,
    /// Channels by address, each with the hash of the TLS files at the time it was created.
    channels: Mutex<BTreeMap<String, ([u8; 32], Channel)>>,
}

/// Adds the token to every request.
#[derive(Clone, Debug, Default)]
pub struct PeerToken(Option<MetadataValue<Ascii>>);

impl Interceptor for PeerToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        Ok(request)
    }
}

impl Peers {
    /// Loads the TLS files and the token, without connecting.
    ///
    /// # Errors
    ///
    /// Fails if a file or the token cannot be read, or if the routes file of `pgcapture dev` is
    /// invalid.
    pub fn new(config: &Config) -> anyhow::Result<Self> {
        Self::with_tls(config, Tls::read(config)?)
    }

    /// Like `new`, with certificates that are reloaded when they change.
    pub fn with_tls(config: &Config, tls: Tls) -> anyhow::Result<Self> {
        let token = config.auth.token.as_ref().map(read_secret).transpose()?;
        let token = token.map(|token| bearer(&token)).transpose()?;
        let window = u32::try_from(config.limits.memory_limit().peer_window()).ok();
        let options = ConnectOptions {
            stream_window: window.map(|it| it.clamp(STREAM_WINDOW_BYTES_MIN, STREAM_WINDOW_BYTES)),
            stall_max: config.raft.lease.0,
            tls,
            token: PeerToken(token),
            routes: Routes::from_environment()?,
        };
        Ok(Self {
            inner: Arc::new(Inner {
                options,
                ..Inner::default()
            }),
        })
    }

    /// Returns a separate set of connections to the same nodes, dedicated to heartbeats and driven
    /// by `runtime`.
    #[must_use]
    pub fn for_heartbeats(&self, runtime: Handle) -> Self {
        Self {
            inner: Arc::new(Inner {
                // Closing such a connection loses nothing, and a new one recovers sooner from a partition.
                options: ConnectOptions {
                    stall_max: Duration::ZERO,
                    ..self.inner.options.clone()
                },
                heartbeat_runtime: Some(runtime),
                channels: Mutex::default(),
            }),
        }
    }

    /// Returns the channel to `address` (`host:port`). It connects on the first call.
    ///
    /// # Errors
    ///
    /// Fails if the address is invalid.
    pub fn channel(&self, address: &str) -> Result<PeerChannel, tonic::transport::Error> {
        // Ignore lock poisoning, because a panic leaves the map consistent.
        let channels = self.inner.channels.lock();
        let mut channels = channels.unwrap_or_else(PoisonError::into_inner);
        let now = self.inner.options.tls.current();
        let known = channels.get(address).filter(|(hash, _)| *hash == now.hash);
        let channel = if let Some((_, channel)) = known {
            channel.clone()
        } else {
            let channel = self.connect(address, now.secure.as_ref())?;
            channels.insert(address.to_owned(), (now.hash, channel.clone()));
            channel
        };
        let token = self.inner.options.token.clone();
        Ok(InterceptedService::new(channel, token))
    }

    fn connect(
        &self,
        address: &str,
        secure: Option<&TlsContext>,
    ) -> Result<Channel, tonic::transport::Error> {
        let routes = &self.inner.options.routes;
        let scheme = secure.map_or("http", |_| "https");
        let target = routes.target(address);
        let target = target.unwrap_or_else(|error| {
            tracing::error!(%error, address, "cannot look up the route override; connecting directly");
            address.to_owned()
        });
        let endpoint = Endpoint::from_shared(format!("{scheme}://{target}"))?
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(self.inner.options.stall_max.max(KEEPALIVE))
            .keep_alive_while_idle(true)
            .initial_stream_window_size(
                self.inner
                    .options
                    .stream_window
                    .unwrap_or(STREAM_WINDOW_BYTES),
            )
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .tcp_nodelay(true);
        let endpoint = match secure {
            Some(secure) => endpoint.tls_config(secure.client.clone())?,
            None => endpoint,
        };
        let Some(runtime) = &self.inner.heartbeat_runtime else {
            return Ok(endpoint.connect_lazy());
        };
        let _there = runtime.enter();
        Ok(endpoint.connect_with_connector_lazy(Dial { target }))
    }
}

/// The connector for heartbeat connections, called whenever a channel needs to connect.
#[derive(Clone, Debug)]
struct Dial {
    target: String,
}

impl tower::Service<Uri> for Dial {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialled = heartbeat::dial(self.target.clone());
        Box::pin(async move { dialled.await.map(TokioIo::new) })
    }
}

fn bearer(token: &str) -> anyhow::Result<MetadataValue<Ascii>> {
    let code = codes::config::SECRET.code;
    let value = format!("Bearer {token}").parse::<MetadataValue<Ascii>>();
    let mut value =
        value.with_context(|| format!("{code}: [auth] token is not a valid HTTP header value"))?;
    value.set_sensitive(true);
    Ok(value)
}

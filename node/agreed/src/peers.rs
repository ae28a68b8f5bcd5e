//! The way to other nodes: one connection each, shared by everything that talks to them, and one more for
//! signs of life, which waits behind nothing else (`vital`).
//!
//! A connection is made when it is first used and made again by itself when it broke. Peers are
//! reached like any node: over TLS when this node serves it, with the same token. Knows addresses
//! only; who is behind one is the business of whoever asks.

mod routes;

pub mod vital;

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
use pgcapture_engine::codes;
use pgcapture_settings::{
    config::{Config, read_secret},
    tls::{Secure, Tls},
};
use tokio::{net::TcpStream, runtime::Handle};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Endpoint},
};

use self::routes::Routes;
pub use self::routes::VARIABLE as ROUTES_VARIABLE;

/// A peer that does not answer a connection within this time is away for now.
const CONNECT_MAX: Duration = Duration::from_millis(500);

/// A silent peer is asked for a sign of life this often, and given up after as long again.
const KEEPALIVE: Duration = Duration::from_secs(1);

/// What a peer may send on one stream before it is read. At 1 ms between nodes that is 1 GB/s.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

/// The same for all streams of a connection: so much that a thousand consumers that read nothing hold
/// up no other stream.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// What a peer may send in one frame: a batch of rows or changes. With the 16 KiB of the protocol each is a
/// dozen writes and as many reads. Small enough not to hold up a heartbeat behind it: 2 ms at 1 Gbit/s.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// A channel that carries the token.
pub type PeerChannel = InterceptedService<Channel, PeerToken>;

/// Connections to other nodes. Cheap to clone. The default has neither TLS nor a token.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    inner: Arc<Inner>,
}

#[derive(Clone, Debug, Default)]
struct Way {
    tls: Tls,
    token: PeerToken,
    routes: Routes,
}

#[derive(Debug, Default)]
struct Inner {
    way: Way,
    /// Where connections are made and kept that carry signs of life only.
    vital: Option<Handle>,
    /// By address, with what was read from the files of TLS then.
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
    /// Reads what connections need; connects nowhere.
    ///
    /// # Errors
    ///
    /// When a file or the token cannot be read, or a detour of `pgcapture dev` is none.
    pub fn new(config: &Config) -> anyhow::Result<Self> {
        Self::secured(config, Tls::read(config)?)
    }

    /// The same with certificates that are taken up anew as they change.
    pub fn secured(config: &Config, tls: Tls) -> anyhow::Result<Self> {
        let token = config.auth.token.as_ref().map(read_secret).transpose()?;
        let token = token.map(|token| bearer(&token)).transpose()?;
        let way = Way {
            tls,
            token: PeerToken(token),
            routes: Routes::from_environment()?,
        };
        Ok(Self {
            inner: Arc::new(Inner {
                way,
                ..Inner::default()
            }),
        })
    }

    /// Returns connections to the same nodes that carry signs of life and nothing else, and are kept by
    /// that runtime.
    #[must_use]
    pub fn vital(&self, runtime: Handle) -> Self {
        Self {
            inner: Arc::new(Inner {
                way: self.inner.way.clone(),
                vital: Some(runtime),
                channels: Mutex::default(),
            }),
        }
    }

    /// Returns the connection to `address` (`host:port`). It is made by the first call over it.
    ///
    /// # Errors
    ///
    /// When the address is none.
    pub fn channel(&self, address: &str) -> Result<PeerChannel, tonic::transport::Error> {
        // A panic under the lock leaves the map as it was: go on.
        let channels = self.inner.channels.lock();
        let mut channels = channels.unwrap_or_else(PoisonError::into_inner);
        let now = self.inner.way.tls.now();
        let known = channels.get(address).filter(|(hash, _)| *hash == now.hash);
        let channel = if let Some((_, channel)) = known {
            channel.clone()
        } else {
            let channel = self.connect(address, now.secure.as_ref())?;
            channels.insert(address.to_owned(), (now.hash, channel.clone()));
            channel
        };
        let token = self.inner.way.token.clone();
        Ok(InterceptedService::new(channel, token))
    }

    fn connect(
        &self,
        address: &str,
        secure: Option<&Secure>,
    ) -> Result<Channel, tonic::transport::Error> {
        let routes = &self.inner.way.routes;
        let scheme = secure.map_or("http", |_| "https");
        let target = routes.target(address);
        let target = target.unwrap_or_else(|error| {
            tracing::error!(%error, address, "the detour cannot be found; going straight");
            address.to_owned()
        });
        let endpoint = Endpoint::from_shared(format!("{scheme}://{target}"))?
            .connect_timeout(CONNECT_MAX)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX)
            .tcp_nodelay(true);
        let endpoint = match secure {
            Some(secure) => endpoint.tls_config(secure.client.clone())?,
            None => endpoint,
        };
        let Some(runtime) = &self.inner.vital else {
            return Ok(endpoint.connect_lazy());
        };
        let _there = runtime.enter();
        Ok(endpoint.connect_with_connector_lazy(Dial { target }))
    }
}

/// Makes a connection for signs of life, whenever one is needed.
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
        let dialled = vital::dial(self.target.clone());
        Box::pin(async move { dialled.await.map(TokioIo::new) })
    }
}

fn bearer(token: &str) -> anyhow::Result<MetadataValue<Ascii>> {
    let code = codes::config::SECRET.code;
    let value = format!("Bearer {token}").parse::<MetadataValue<Ascii>>();
    let mut value = value.with_context(|| format!("{code}: [auth] token is no header value"))?;
    value.set_sensitive(true);
    Ok(value)
}

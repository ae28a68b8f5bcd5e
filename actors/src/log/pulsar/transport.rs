//! Opens TCP connections, with or without TLS, to brokers, proxies and HTTP servers.

use std::{io, sync::Arc, time::Duration};

use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use super::error::PulsarError;

/// Total timeout for name resolution, the TCP handshake and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection, encrypted or not.
pub(super) trait Duplex: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Duplex for T {}

/// Connects to `host:port`.
pub(super) async fn open(
    address: &str,
    tls: Option<Arc<ClientConfig>>,
) -> Result<Box<dyn Duplex>, PulsarError> {
    let opened = timeout(CONNECT_TIMEOUT, handshake(address, tls)).await;
    opened.map_err(|_| connection_error(address, io::ErrorKind::TimedOut.into()))?
}

async fn handshake(
    address: &str,
    tls: Option<Arc<ClientConfig>>,
) -> Result<Box<dyn Duplex>, PulsarError> {
    let failed = |source| connection_error(address, source);
    let stream = TcpStream::connect(address).await.map_err(failed)?;
    stream.set_nodelay(true).map_err(failed)?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };
    let host = address.rsplit_once(':').map_or("", |(host, _)| host);
    let host = host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(|error| PulsarError::Access {
        what: format!("{address}: {error}"),
    })?;
    let stream = TlsConnector::from(tls).connect(name, stream).await;
    Ok(Box::new(stream.map_err(failed)?))
}

/// Separates TLS errors, which need an operator, from network errors, which are retried.
pub(super) fn connection_error(address: &str, source: io::Error) -> PulsarError {
    let address = address.to_owned();
    let inner = source.get_ref();
    match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(error) => PulsarError::Tls {
            address,
            what: error.to_string(),
        },
        None => PulsarError::Unreachable { address, source },
    }
}

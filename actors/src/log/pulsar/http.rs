//! Sends one HTTP request on its own connection, with a deadline and a size limit.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{
    Request, Response, Uri,
    client::conn::http1::handshake,
    header::{self, HeaderValue},
};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::time::timeout;

use super::{error::PulsarError, transport};
use crate::supervise::{TaskKind, spawn};

/// The timeout is long because a lookup may first have to assign the topic to a broker.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Responses are small JSON documents.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Sends a request with an absolute URL. Does not follow redirects. `tls` is called only for
/// `https://`.
pub(super) async fn send(
    request: Request<Vec<u8>>,
    tls: impl FnOnce() -> Result<Arc<ClientConfig>, PulsarError>,
) -> Result<Response<Vec<u8>>, PulsarError> {
    let (mut head, body) = request.into_parts();
    let invalid = || PulsarError::Access {
        what: "a URL is not of the form http://HOST:PORT or https://HOST:PORT".to_owned(),
    };
    let (default_port, tls) = match head.uri.scheme_str() {
        Some("http") => (80, None),
        Some("https") => (443, Some(tls()?)),
        _ => return Err(invalid()),
    };
    let authority = head.uri.authority().ok_or_else(invalid)?;
    let port = authority.port_u16().unwrap_or(default_port);
    let address = format!("{}:{port}", authority.host());
    let host = HeaderValue::from_str(authority.as_str()).map_err(|_| invalid())?;
    head.headers.insert(header::HOST, host);
    // hyper sends the URI unchanged, and servers other than proxies expect only the path.
    let path = head.uri.path_and_query().cloned();
    head.uri = path.map_or_else(Uri::default, Uri::from);
    let request = Request::from_parts(head, Full::new(Bytes::from(body)));
    let response = timeout(RESPONSE_TIMEOUT, exchange(&address, tls, request)).await;
    response.map_err(|_| PulsarError::Unresponsive { address })?
}

async fn exchange(
    address: &str,
    tls: Option<Arc<ClientConfig>>,
    request: Request<Full<Bytes>>,
) -> Result<Response<Vec<u8>>, PulsarError> {
    let failed = |error: Box<dyn std::error::Error + Send + Sync>| PulsarError::Unreachable {
        address: address.to_owned(),
        source: io::Error::other(error),
    };
    let stream = TokioIo::new(transport::open(address, tls).await?);
    let connected = handshake(stream).await;
    let (mut sender, connection) = connected.map_err(|error| failed(error.into()))?;
    // Dropping the task closes the connection.
    let _connection = spawn(TaskKind::Tool, address, connection);
    let response = sender.send_request(request).await;
    let (head, body) = response.map_err(|error| failed(error.into()))?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(failed)?.to_bytes();
    Ok(Response::from_parts(head, body.into()))
}

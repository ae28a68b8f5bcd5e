//! A minimal HTTP GET client that returns the raw response, with headers and body.

use std::{io, time::Duration};

use anyhow::{Context as _, Result};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// Much longer than any request takes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends a GET request for `path` to `address`, with a timeout.
pub async fn page(address: &str, path: &str) -> Result<String> {
    let fetch = async { get(TcpStream::connect(address).await?, path, "").await };
    let page = timeout(REQUEST_TIMEOUT, fetch).await;
    let what = || format!("GET {path} at {address}");
    page.with_context(what)?.with_context(what)
}

/// Sends a GET request over an open connection. `more` holds extra header lines, each ending in
/// CRLF.
pub async fn get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
    more: &str,
) -> io::Result<String> {
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{more}\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

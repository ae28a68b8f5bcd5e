//! The connection settings that a client shares with its subscriptions and dumps. They turn
//! addresses, certificates and the token into endpoints and requests.

use std::{fmt, path::PathBuf, sync::OnceLock, time::Duration};

use tonic::{
    Request,
    metadata::{Ascii, MetadataValue},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use crate::{error::Error, trust};

/// HTTP/2 flow-control window of a stream, which limits the bytes in flight to one consumer.
const STREAM_WINDOW: u32 = 4 * 1024 * 1024;
/// HTTP/2 flow-control window of a connection.
const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;
/// Maximum HTTP/2 frame size. The node sends batches of up to 256 KiB, and each frame costs a
/// system call on both sides. The default of 16 KiB would split a batch into sixteen frames.
const FRAME_BYTES_MAX: u32 = 256 * 1024;
/// Default maximum message size, meant to exceed the largest row that PostgreSQL sends in one
/// message. PostgreSQL would allow 1 GiB, but this size fits in memory.
const MAX_MESSAGE_BYTES: usize = 256 * 1024 * 1024;
/// Default timeout for connecting to a node before the next one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default idle time before a keepalive ping. Half of the idle timeout of typical load balancers.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Timeout for the response to a keepalive ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Settings {
    endpoints: String,
    pub(crate) token: Option<String>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) ca_file: Option<PathBuf>,
    pub(crate) ca_pem: Option<Vec<u8>>,
    /// Paths of the client certificate and its key.
    pub(crate) identity_files: Option<(PathBuf, PathBuf)>,
    /// Node addresses discovered from the cluster.
    pub(crate) discovered: OnceLock<Vec<String>>,
    pub(crate) connect_timeout: Duration,
    pub(crate) keepalive: Option<Duration>,
    pub(crate) stream_window: u32,
    pub(crate) connection_window: u32,
    pub(crate) max_message_bytes: usize,
    pub(crate) give_up_after: Option<Duration>,
    pub(crate) program: Option<String>,
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("endpoints", &self.endpoints)
            .field(
                "has_token",
                &(self.token.is_some() || self.token_file.is_some()),
            )
            .finish_non_exhaustive()
    }
}

impl Settings {
    pub(crate) fn new(endpoints: String) -> Self {
        Self {
            endpoints,
            token: None,
            token_file: None,
            ca_file: None,
            ca_pem: None,
            identity_files: None,
            discovered: OnceLock::new(),
            connect_timeout: CONNECT_TIMEOUT,
            keepalive: Some(KEEPALIVE_INTERVAL),
            stream_window: STREAM_WINDOW,
            connection_window: CONNECTION_WINDOW,
            max_message_bytes: MAX_MESSAGE_BYTES,
            give_up_after: None,
            program: None,
        }
    }

    pub(crate) fn addresses(&self) -> Result<Vec<String>, Error> {
        let mut scheme = "http";
        let mut addresses = Vec::new();
        for part in self
            .endpoints
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
        {
            let host = match part.split_once("://") {
                Some((own @ ("http" | "https"), host)) => {
                    scheme = own;
                    host
                }
                Some((other, _)) => {
                    return Err(Error::Config(format!("{other} is neither http nor https")));
                }
                None => part,
            };
            addresses.push(format!("{scheme}://{host}"));
        }
        if addresses.is_empty() {
            return Err(Error::Config(
                "no endpoint; specify one, for example http://n1:7700".to_owned(),
            ));
        }
        let learned = self.discovered.get().map_or(&[][..], Vec::as_slice);
        Ok(join(addresses, learned))
    }

    /// Number of configured endpoints. Discovered endpoints come after them.
    pub(crate) fn configured_count(&self) -> usize {
        let parts = self.endpoints.split(',');
        parts.filter(|part| !part.trim().is_empty()).count()
    }

    /// Returns one endpoint per node. Reads the certificate files.
    pub(crate) fn endpoints(&self) -> Result<Vec<Endpoint>, Error> {
        let tls = self.tls()?;
        let build = |address: String| {
            let bad = |_| {
                Error::Config(format!(
                    "{address} is not a valid address such as http://n1:7700"
                ))
            };
            let secure = address.starts_with("https://");
            let mut endpoint = Endpoint::from_shared(address.clone())
                .map_err(bad)?
                .connect_timeout(self.connect_timeout)
                .tcp_nodelay(true)
                .initial_stream_window_size(self.stream_window)
                .initial_connection_window_size(self.connection_window)
                .max_frame_size(FRAME_BYTES_MAX)
                .keep_alive_timeout(KEEPALIVE_TIMEOUT)
                .keep_alive_while_idle(true);
            if let Some(interval) = self.keepalive {
                endpoint = endpoint.http2_keep_alive_interval(interval);
            }
            if secure {
                let unusable = |_| Error::Config("the certificates cannot be used".to_owned());
                endpoint = endpoint.tls_config(tls.clone()).map_err(unusable)?;
            }
            Ok(endpoint)
        };
        self.addresses()?.into_iter().map(build).collect()
    }

    fn tls(&self) -> Result<ClientTlsConfig, Error> {
        let pem = match &self.ca_file {
            Some(path) => Some(read(path)?),
            None => self.ca_pem.clone(),
        };
        let mut tls = ClientTlsConfig::new().with_enabled_roots();
        if let Some((cert, key)) = &self.identity_files {
            tls = tls.identity(Identity::from_pem(read(cert)?, read(key)?));
        }
        Ok(match pem {
            Some(pem) => tls.ca_certificate(Certificate::from_pem(pem)),
            None => tls,
        })
    }

    /// The authorization header, from the token or its file.
    pub(crate) fn authorization(&self) -> Result<Option<MetadataValue<Ascii>>, Error> {
        let token = match &self.token_file {
            Some(path) => Some(String::from_utf8_lossy(&read(path)?).trim().to_owned()),
            None => self.token.clone(),
        };
        let Some(token) = token else { return Ok(None) };
        let bad = |_| Error::Config("the token is not a valid header value".to_owned());
        let mut value = MetadataValue::try_from(format!("Bearer {token}")).map_err(bad)?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    /// Wraps `message` in a request that carries the token.
    pub(crate) fn authorized<T>(&self, message: T) -> Result<Request<T>, Error> {
        let mut request = Request::new(message);
        if let Some(authorization) = self.authorization()? {
            let metadata = request.metadata_mut();
            metadata.insert("authorization", authorization);
        }
        Ok(request)
    }

    /// Connects to the first reachable node.
    pub(crate) async fn connect_any(&self) -> Result<Channel, Error> {
        let mut last = Error::Config("no endpoint".to_owned());
        for endpoint in self.endpoints()? {
            match connect(&endpoint).await {
                Ok(channel) => return Ok(channel),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Returns the program name. It is never empty, because the node treats a nameless client as a
    /// legacy client.
    pub(crate) fn program_name(&self) -> String {
        let given = self.program.clone().filter(|name| !name.is_empty());
        given
            .or_else(|| {
                let file = std::env::current_exe().ok()?;
                Some(file.file_stem()?.to_string_lossy().into_owned())
            })
            .unwrap_or_else(|| "rust".to_owned())
    }
}

fn read(path: &PathBuf) -> Result<Vec<u8>, Error> {
    std::fs::read(path).map_err(|source| Error::File {
        path: path.clone(),
        source,
    })
}

/// Connects to one node.
pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Channel, Error> {
    let connected = endpoint.connect().await;
    connected.map_err(|source| trust::connect_error(endpoint, source))
}

/// Appends the discovered addresses to the configured ones, using the scheme of the first
/// configured address.
fn join(given: Vec<String>, learned: &[String]) -> Vec<String> {
    let first = given.first().and_then(|it| it.split_once("://"));
    let scheme = first.map_or("http", |(scheme, _)| scheme).to_owned();
    let mut all = given;
    for address in learned {
        let address = format!("{scheme}://{address}");
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovered_addresses_follow_configured_ones_without_duplicates() {
        let given = vec!["https://n1:7700".to_owned()];
        let learned = ["n1:7700", "n2:7700"].map(str::to_owned);
        let joined = join(given, &learned);
        assert_eq!(joined, ["https://n1:7700", "https://n2:7700"]);
    }
}

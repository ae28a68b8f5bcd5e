//! The client entry point: cluster addresses, credentials and connection settings.
//!
//! Each subscription has its own connection, so a consumer that stops reading does not block
//! others. Token and certificate files are reread for each connection. Tokens never appear in
//! `Debug` output or logs.

use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tonic::{
    metadata::{Ascii, MetadataValue},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use crate::{
    dump::{DumpHandle, StartDump},
    error::Error,
    members,
    options::Options,
    subscribe::Subscribe,
    trust,
};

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

/// A client of a pgcapture cluster. Cheap to clone; clones share all state.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<ClientBuilder>,
}

/// Connection settings for a [`Client`].
#[derive(Clone)]
#[must_use = "call connect or build"]
pub struct ClientBuilder {
    endpoints: String,
    token: Option<String>,
    token_file: Option<PathBuf>,
    ca_file: Option<PathBuf>,
    ca_pem: Option<Vec<u8>>,
    /// Paths of the client certificate and its key.
    identity_files: Option<(PathBuf, PathBuf)>,
    /// Node addresses discovered from the cluster.
    discovered: OnceLock<Vec<String>>,
    connect_timeout: Duration,
    keepalive: Option<Duration>,
    stream_window: u32,
    connection_window: u32,
    max_message_bytes: usize,
    pub(crate) give_up_after: Option<Duration>,
    program: Option<String>,
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder")
            .field("endpoints", &self.endpoints)
            .field(
                "has_token",
                &(self.token.is_some() || self.token_file.is_some()),
            )
            .finish_non_exhaustive()
    }
}

impl ClientBuilder {
    /// Sends this token with every call.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Sends the token stored in this file. The file is reread for every connection.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token_file = Some(path.into());
        self
    }

    /// Trusts the CA certificates in this PEM file. The file is reread for every connection.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Trusts these PEM-encoded CA certificates.
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.ca_pem = Some(pem.into());
        self
    }

    /// Sets the PEM files of the client certificate and its key, for nodes that require mutual TLS.
    ///
    /// `pgcapture cert issue NAME --client` creates both files. They are reread for every
    /// connection.
    pub fn identity_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity_files = Some((cert.into(), key.into()));
        self
    }

    /// Sets the timeout for establishing a connection. The default is 5 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the idle time before a keepalive ping. The default is 20 s; `None` disables keepalives.
    pub fn keepalive(mut self, interval: Option<Duration>) -> Self {
        self.keepalive = interval;
        self
    }

    /// Sets the HTTP/2 flow-control windows in bytes. The defaults are 4 MiB for a stream and 8 MiB
    /// for its connection.
    pub fn windows(mut self, stream_bytes: u32, connection_bytes: u32) -> Self {
        self.stream_window = stream_bytes;
        self.connection_window = connection_bytes;
        self
    }

    /// Sets the maximum size of a received message in bytes. The default is 256 MiB.
    pub fn max_message_bytes(mut self, bytes: usize) -> Self {
        self.max_message_bytes = bytes;
        self
    }

    /// Ends a stream that has failed to reconnect for this long. By default, streams retry forever.
    pub fn give_up_after(mut self, limit: Duration) -> Self {
        self.give_up_after = Some(limit);
        self
    }

    /// Sets this program's name in the node's log and warnings. The default is the executable's
    /// file name.
    ///
    /// The node treats sessions of one subscription that have different names as different
    /// programs.
    pub fn program(mut self, name: impl Into<String>) -> Self {
        self.program = Some(name.into());
        self
    }

    /// Creates the client without connecting.
    ///
    /// # Errors
    /// An address is invalid or a file cannot be read.
    pub fn build(self) -> Result<Client, Error> {
        self.endpoints()?;
        self.authorization()?;
        Ok(Client {
            inner: Arc::new(self),
        })
    }

    /// Creates the client, checks that a node responds and discovers the other nodes from it.
    ///
    /// # Errors
    /// As for [`build`](Self::build). Also fails if no node is reachable or none accepts the client
    /// certificate.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.build()?;
        let mut last = Error::Config("no endpoint".to_owned());
        for endpoint in client.inner.endpoints()? {
            match connect(&endpoint).await {
                Ok(channel) => match members::discover(&client, channel).await {
                    Ok(learned) => {
                        client.inner.discovered.get_or_init(|| learned);
                        return Ok(client);
                    }
                    // The node rejected our certificate. That shows only on the first call, not
                    // when connecting.
                    Err(status) => last = trust::open_error(&endpoint, status),
                },
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    fn addresses(&self) -> Result<Vec<String>, Error> {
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
        Ok(members::join(addresses, learned))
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

    pub(crate) fn message_limit(&self) -> usize {
        self.max_message_bytes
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

impl Client {
    /// Returns a builder for a comma-separated list of nodes, such as `https://n1:7700,n2:7700`.
    ///
    /// An address's scheme also applies to the addresses after it. The default scheme is `http`.
    pub fn builder(endpoints: impl Into<String>) -> ClientBuilder {
        ClientBuilder {
            endpoints: endpoints.into(),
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

    /// Returns a named consumer. The gateway stores its committed position under this name.
    #[must_use]
    pub fn consumer(&self, name: impl Into<String>) -> Consumer {
        Consumer {
            client: self.clone(),
            name: name.into(),
        }
    }

    /// Prepares a subscription without a consumer name. Its URI is the stream's name alone.
    pub fn stream(&self, name: impl Into<String>) -> Subscribe {
        Subscribe::new(
            self.clone(),
            Options {
                stream: name.into(),
                ..Options::default()
            },
        )
    }

    /// Prepares a dump (backfill) of existing table rows into a change stream.
    pub fn dump(&self, stream: impl Into<String>) -> StartDump {
        StartDump::new(self.clone(), stream.into())
    }

    /// Returns a handle to an existing dump by its id, such as `d-41`.
    #[must_use]
    pub fn find_dump(&self, id: impl Into<String>) -> DumpHandle {
        DumpHandle::new(self.clone(), id.into())
    }

    pub(crate) fn settings(&self) -> &ClientBuilder {
        &self.inner
    }
}

/// A named consumer of a cluster's streams.
#[derive(Clone, Debug)]
pub struct Consumer {
    client: Client,
    name: String,
}

impl Consumer {
    /// Prepares a subscription to a stream. Its URI is `stream/consumer`.
    pub fn stream(&self, name: impl Into<String>) -> Subscribe {
        let options = Options {
            stream: name.into(),
            consumer: Some(self.name.clone()),
            ..Options::default()
        };
        Subscribe::new(self.client.clone(), options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scheme_applies_to_the_following_addresses() {
        let addresses = |text: &str| Client::builder(text).addresses();
        assert_eq!(
            addresses("https://n1:7700, n2:7700").unwrap(),
            ["https://n1:7700", "https://n2:7700"]
        );
        assert_eq!(addresses("n1:7700").unwrap(), ["http://n1:7700"]);
        assert!(addresses("").is_err() && addresses("ftp://n1").is_err());
    }

    #[test]
    fn tokens_stay_out_of_debug_output() {
        let client = Client::builder("n1:7700").token("s3cret").build().unwrap();
        assert!(!format!("{client:?}").contains("s3cret"));
        let header = client.settings().authorization().unwrap().unwrap();
        assert_eq!(header.to_str().unwrap(), "Bearer s3cret");
        assert!(!format!("{header:?}").contains("s3cret"));
    }

    #[test]
    fn a_missing_file_is_reported_with_its_path() {
        let error = Client::builder("n1:7700")
            .token_file("/no/such/token")
            .build()
            .unwrap_err();
        assert_eq!(error.to_string(), "cannot read /no/such/token");
        let error = Client::builder("https://n1:7700")
            .identity_files("/no/such/cert", "/no/such/key")
            .build()
            .unwrap_err();
        assert_eq!(error.to_string(), "cannot read /no/such/cert");
    }
}

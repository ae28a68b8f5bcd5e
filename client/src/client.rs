//! The client entry point: cluster addresses, credentials and connection settings.
//!
//! Each subscription has its own connection, so a consumer that stops reading does not block
//! others. Token and certificate files are reread for each connection. Tokens never appear in
//! `Debug` output or logs.

use std::{path::PathBuf, sync::Arc, time::Duration};

use crate::{
    dump::{DumpHandle, StartDump},
    error::Error,
    members,
    options::Options,
    settings::{Settings, connect},
    subscribe::Subscribe,
    trust,
};

/// A client of a pgcapture cluster. Cheap to clone; clones share all state.
#[derive(Clone, Debug)]
pub struct Client {
    settings: Arc<Settings>,
}

/// Connection settings for a [`Client`].
#[derive(Clone, Debug)]
#[must_use = "call connect or build"]
pub struct ClientBuilder {
    settings: Settings,
}

impl ClientBuilder {
    /// Sends this token with every call.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.settings.token = Some(token.into());
        self
    }

    /// Sends the token stored in this file. The file is reread for every connection.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.token_file = Some(path.into());
        self
    }

    /// Trusts the CA certificates in this PEM file. The file is reread for every connection.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.ca_file = Some(path.into());
        self
    }

    /// Trusts these PEM-encoded CA certificates.
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.settings.ca_pem = Some(pem.into());
        self
    }

    /// Sets the PEM files of the client certificate and its key, for nodes that require mutual TLS.
    ///
    /// `pgcapture cert issue NAME --client` creates both files. They are reread for every
    /// connection.
    pub fn identity_files(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.settings.identity_files = Some((cert.into(), key.into()));
        self
    }

    /// Sets the timeout for establishing a connection. The default is 5 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.settings.connect_timeout = timeout;
        self
    }

    /// Sets the idle time before a keepalive ping. The default is 20 s; `None` disables keepalives.
    pub fn keepalive(mut self, interval: Option<Duration>) -> Self {
        self.settings.keepalive = interval;
        self
    }

    /// Sets the HTTP/2 flow-control windows in bytes. The defaults are 4 MiB for a stream and 8 MiB
    /// for its connection.
    pub fn windows(mut self, stream_bytes: u32, connection_bytes: u32) -> Self {
        self.settings.stream_window = stream_bytes;
        self.settings.connection_window = connection_bytes;
        self
    }

    /// Sets the maximum size of a received message in bytes. The default is 256 MiB.
    pub fn max_message_bytes(mut self, bytes: usize) -> Self {
        self.settings.max_message_bytes = bytes;
        self
    }

    /// Ends a stream that has failed to reconnect for this long. By default, streams retry forever.
    pub fn give_up_after(mut self, limit: Duration) -> Self {
        self.settings.give_up_after = Some(limit);
        self
    }

    /// Sets this program's name in the node's log and warnings. The default is the executable's
    /// file name.
    ///
    /// The node treats sessions of one subscription that have different names as different
    /// programs.
    pub fn program(mut self, name: impl Into<String>) -> Self {
        self.settings.program = Some(name.into());
        self
    }

    /// Creates the client without connecting.
    ///
    /// # Errors
    /// An address is invalid or a file cannot be read.
    pub fn build(self) -> Result<Client, Error> {
        self.settings.endpoints()?;
        self.settings.authorization()?;
        Ok(Client {
            settings: Arc::new(self.settings),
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
        for endpoint in client.settings.endpoints()? {
            match connect(&endpoint).await {
                Ok(channel) => match members::discover(&client.settings, channel).await {
                    Ok(learned) => {
                        client.settings.discovered.get_or_init(|| learned);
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
}

impl Client {
    /// Returns a builder for a comma-separated list of nodes, such as `https://n1:7700,n2:7700`.
    ///
    /// An address's scheme also applies to the addresses after it. The default scheme is `http`.
    pub fn builder(endpoints: impl Into<String>) -> ClientBuilder {
        ClientBuilder {
            settings: Settings::new(endpoints.into()),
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
            Arc::clone(&self.settings),
            Options {
                stream: name.into(),
                ..Options::default()
            },
        )
    }

    /// Prepares a dump (backfill) of existing table rows into a change stream.
    pub fn dump(&self, stream: impl Into<String>) -> StartDump {
        StartDump::new(Arc::clone(&self.settings), stream.into())
    }

    /// Returns a handle to an existing dump by its id, such as `d-41`.
    #[must_use]
    pub fn find_dump(&self, id: impl Into<String>) -> DumpHandle {
        DumpHandle::new(Arc::clone(&self.settings), id.into())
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
        Subscribe::new(Arc::clone(&self.client.settings), options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scheme_applies_to_the_following_addresses() {
        let addresses = |text: &str| Client::builder(text).settings.addresses();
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
        let header = client.settings.authorization().unwrap().unwrap();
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

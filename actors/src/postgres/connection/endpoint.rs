//! Connection endpoints: the hosts to try, with their expected TLS names.

use rand::seq::SliceRandom as _;

use crate::postgres::config::{Config, Host};

/// A host to connect to, and its expected TLS name.
#[derive(Clone, Copy, Debug)]
pub(in crate::postgres) struct Endpoint<'a> {
    pub(in crate::postgres) host: &'a Host,
    /// The name that the certificate must match; empty for a Unix socket.
    pub(in crate::postgres) name: &'a str,
}

/// Whether to encrypt a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encryption {
    No,
    /// Only if the server supports TLS.
    IfOffered,
    Yes,
}

/// Returns the configured hosts in the order to try them for this connection attempt.
pub(super) fn endpoints(config: &Config) -> Vec<Endpoint<'_>> {
    let mut names = config.names.iter();
    let mut endpoints = Vec::with_capacity(config.hosts.len());
    for host in &config.hosts {
        let name = match (names.next(), host) {
            (Some(name), _) | (None, Host::Tcp { host: name, .. }) => name.as_str(),
            (None, Host::Unix { .. }) => "",
        };
        endpoints.push(Endpoint { host, name });
    }
    if config.is_shuffled {
        endpoints.shuffle(&mut rand::rng());
    }
    endpoints
}

//! The interface through which a node gives the console its API and its access rules.

use std::fmt::Debug;

use http::Extensions;

use crate::grpc::Api;

/// The console keeps only the hash of a visitor's token.
pub type TokenHash = [u8; 32];

pub trait Backend: Debug + Send + Sync {
    fn hash_token(&self, token: &str) -> TokenHash;

    /// Whether the request arrived over TLS. `connection` holds the extensions of the HTTP request.
    fn is_tls(&self, connection: &Extensions) -> bool;

    /// Authenticates a request by its connection and its token.
    ///
    /// # Errors
    ///
    /// The request is denied all access. The error gives the reason.
    fn admit(
        &self,
        connection: &Extensions,
        token: Option<TokenHash>,
        is_local_request: bool,
    ) -> Result<Access, Rejection>;

    /// Returns the API with the node's own permissions.
    fn own_api(&self) -> Api;
}

#[derive(Clone, Debug)]
pub struct Settings {
    pub node: String,
    /// The port of the HTTP listener. It is part of the session cookie's name, because a browser shares
    /// cookies between all ports of a host.
    pub port: u16,
    /// The accepted host names, besides `localhost` and IP addresses.
    pub hosts: Vec<String>,
}

/// The permissions of an authenticated visitor. `api` enforces them. The flags select which controls a page
/// shows, and whether the visitor may see the cached cluster status.
#[derive(Clone, Debug)]
pub struct Access {
    pub may_monitor: bool,
    pub may_operate: bool,
    pub may_dump: bool,
    /// The streams and consumer uris that the visitor may read. `None` means all.
    pub readable: Option<Vec<String>>,
    pub api: Api,
}

impl Access {
    /// Returns a uri under which the visitor may read `stream`.
    pub(crate) fn readable_uri(&self, stream: &str) -> Option<String> {
        let Some(uris) = &self.readable else {
            return Some(stream.to_owned());
        };
        uris.iter()
            .find(|uri| uri.split('/').next() == Some(stream))
            .cloned()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The node has TLS, but the request did not use it.
    UseTls,
    /// The request is not from this machine, and the node lacks TLS or authentication.
    Unprotected,
    NoCertificate,
    /// The request has no token, or one that the node does not accept.
    Unknown,
}

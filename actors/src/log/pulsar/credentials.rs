//! Turns the configured login into the credentials that a broker receives.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::FutureExt as _;

use super::{
    access::{Access, AccessSource, Login},
    error::PulsarError,
    issuer::TokenCache,
};

/// Does not implement `Debug`, so that it cannot be logged.
pub(super) enum Credentials {
    None,
    /// The client certificate of the TLS connection.
    Certificate,
    Token(String),
    /// `user:password`.
    Basic(String),
}

impl Credentials {
    /// Returns the authentication method and data of the binary protocol.
    pub(super) fn binary(&self) -> Option<(String, Vec<u8>)> {
        let (method, data) = match self {
            Self::None => return None,
            Self::Certificate => ("tls", ""),
            Self::Token(token) => ("token", token.as_str()),
            Self::Basic(pair) => ("basic", pair.as_str()),
        };
        Some((method.to_owned(), data.into()))
    }

    /// Returns the value of the HTTP header `Authorization`.
    pub(super) fn http(&self) -> Option<String> {
        match self {
            Self::None | Self::Certificate => None,
            Self::Token(token) => Some(format!("Bearer {token}")),
            Self::Basic(pair) => Some(format!("Basic {}", STANDARD.encode(pair))),
        }
    }
}

/// Provides current credentials for each connection and each authentication challenge.
#[derive(Clone, Debug)]
pub(super) struct Authenticator {
    pub(super) source: Arc<dyn AccessSource>,
    pub(super) tokens: Arc<TokenCache>,
}

impl Authenticator {
    /// Reloads the configuration and its secrets.
    pub(super) fn access(&self) -> Result<Access, PulsarError> {
        let access = self.source.access();
        access.map_err(|what| PulsarError::Access { what })
    }

    /// Returns the credentials for `access`. May send a request to the OAuth2 issuer.
    pub(super) async fn credentials(&self, access: &Access) -> Result<Credentials, PulsarError> {
        Ok(match &access.login {
            Login::Nothing if access.certificate.is_some() => Credentials::Certificate,
            Login::Nothing => Credentials::None,
            Login::Token(token) => Credentials::Token(token.trim().to_owned()),
            Login::Basic { user, password } => Credentials::Basic(format!("{user}:{password}")),
            // Boxed, because the future is large and every connection would contain it.
            Login::OAuth2(client) => {
                Credentials::Token(self.tokens.token(client, access).boxed().await?)
            }
        })
    }

    /// Records that a broker rejected `credentials`, so that a cached token is replaced.
    pub(super) async fn rejected(&self, credentials: &Credentials) {
        if let Credentials::Token(token) = credentials {
            self.tokens.rejected(token).await;
        }
    }
}

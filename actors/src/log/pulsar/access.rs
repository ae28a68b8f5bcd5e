//! Pulsar authentication and TLS: the credentials that a node presents, and the CAs with which it
//! verifies brokers.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    ClientConfig, ConfigBuilder, RootCertStore,
    client::WantsClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};

use super::error::PulsarError;

/// Provides the Pulsar access settings from a node's configuration. Queried for every connection,
/// so that a renewed token is picked up.
pub trait AccessSource: fmt::Debug + Send + Sync {
    /// Reads the current settings. The error names the setting that cannot be read, and never
    /// contains the secret.
    fn access(&self) -> Result<Access, String>;
}

/// Uses no credentials and trusts the system CAs. For brokers without authentication.
#[derive(Clone, Copy, Debug)]
pub struct Anonymous;

impl AccessSource for Anonymous {
    fn access(&self) -> Result<Access, String> {
        Ok(Access::default())
    }
}

/// The authentication and TLS settings for one connection.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub login: Login,
    /// File with the CA certificates to trust. `None` uses the system CAs.
    pub ca_file: Option<PathBuf>,
    /// Files with the client certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Address of the admin REST API: `http://HOST:PORT`.
    pub admin: Option<String>,
}

/// The authentication method. `Debug` does not show secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Login {
    /// No authentication, or authentication with the client certificate.
    #[default]
    Nothing,
    /// A token (JWT).
    Token(String),
    /// A user name and a password.
    Basic { user: String, password: String },
    /// An access token from an OAuth2 issuer.
    OAuth2(OAuth2Client),
}

/// The settings of the OAuth2 client credentials grant. `Debug` does not show the secret.
#[derive(Clone, PartialEq, Eq)]
pub struct OAuth2Client {
    /// The base URL under which the issuer serves `.well-known/openid-configuration`.
    pub issuer: String,
    pub id: String,
    pub secret: String,
    /// The `audience` parameter of the token request.
    pub audience: Option<String>,
    /// The requested scopes, separated by spaces.
    pub scope: Option<String>,
}

impl fmt::Debug for OAuth2Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OAuth2Client")
            .field("issuer", &self.issuer)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "Nothing",
            Self::Token(_) => "Token(…)",
            Self::Basic { .. } => "Basic(…)",
            Self::OAuth2(_) => "OAuth2(…)",
        })
    }
}

impl Access {
    /// Returns the TLS settings for an OAuth2 issuer, which often has a public CA while the brokers
    /// have a private one.
    pub(super) fn issuer_tls(&self) -> Result<Arc<ClientConfig>, PulsarError> {
        Ok(Arc::new(self.trust(true)?.with_no_client_auth()))
    }

    /// Returns the TLS settings for brokers and proxies. Reads the certificate files.
    pub(super) fn tls(&self) -> Result<Arc<ClientConfig>, PulsarError> {
        let wrong = |what: String| PulsarError::Access { what };
        let config = self.trust(self.ca_file.is_none())?;
        let config = match &self.certificate {
            None => config.with_no_client_auth(),
            Some((chain, key)) => {
                let read = PrivateKeyDer::from_pem_file(key);
                let read = read.map_err(|error| wrong(format!("{}: {error}", key.display())))?;
                let config = config.with_client_auth_cert(certificates(chain)?, read);
                config.map_err(|error| wrong(format!("{}: {error}", chain.display())))?
            }
        };
        Ok(Arc::new(config))
    }

    fn trust(
        &self,
        with_system_roots: bool,
    ) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, PulsarError> {
        let wrong = |what: String| PulsarError::Access { what };
        let mut roots = RootCertStore::empty();
        if let Some(path) = &self.ca_file {
            for certificate in certificates(path)? {
                let added = roots.add(certificate);
                added.map_err(|error| wrong(format!("{}: {error}", path.display())))?;
            }
        }
        if with_system_roots {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        let provider = Arc::new(crate::crypto::provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| wrong(error.to_string()))?;
        Ok(builder.with_root_certificates(roots))
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PulsarError> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let wrong = |what: String| PulsarError::Access {
        what: format!("{}: {what}", path.display()),
    };
    let read: Vec<_> = read.map_err(|error| wrong(error.to_string()))?;
    if read.is_empty() {
        return Err(wrong("the file contains no certificate".to_owned()));
    }
    Ok(read)
}

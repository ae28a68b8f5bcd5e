//! A node's TLS configuration from `[tls]`: its certificate and the CAs it trusts.
//!
//! With `client_ca`, TLS is mutual. Clients must present a certificate from that CA. The node uses
//! the same files to connect to its peers and trusts no other CA.
//!
//! Changed files are reloaded at run time and apply to new connections. If they are inconsistent,
//! the previous configuration stays in use. This module opens no connections.

pub mod certificate;

use std::{
    collections::BTreeMap,
    error::Error,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::Context as _;
use pgcapture_actors::clock;
use pgcapture_engine::codes;
use rustls::{
    RootCertStore, ServerConfig,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

use self::certificate::Validity;
use crate::config::{Config, Tls as Files};

/// rustls messages for a certificate rejected by either side. HTTP/2 preserves only the text of the
/// error.
const CERTIFICATE_ERRORS: [&str; 2] = ["invalid peer certificate", "received fatal alert"];

/// rustls message for a response that is not TLS.
const NO_TLS: &str = "InvalidContentType";

/// Seconds between warnings about an expiring certificate.
const EXPIRY_WARNING_INTERVAL: i64 = 86_400;

/// Handle to the node's current TLS configuration. Cheap to clone. The default has TLS disabled.
#[derive(Clone, Debug, Default)]
pub struct Tls {
    files: Arc<Files>,
    /// A roles file is configured, so a client may present a token instead of a certificate.
    has_roles: bool,
    current: watch::Sender<Arc<TlsSnapshot>>,
    /// Time of the last expiry warning for each certificate.
    last_warned: Arc<Mutex<BTreeMap<&'static str, i64>>>,
}

/// A snapshot of the TLS files.
#[derive(Debug, Default)]
pub struct TlsSnapshot {
    /// Hash of the file contents, used to detect changes.
    pub hash: [u8; 32],
    /// `None` without TLS.
    pub secure: Option<TlsContext>,
}

/// The server and client configurations built from the TLS files.
#[derive(Debug)]
pub struct TlsContext {
    /// For incoming gRPC connections. With a CA, the handshake fails without a client certificate
    /// from that CA, unless a roles file is configured.
    pub grpc: Arc<ServerConfig>,
    /// For the metrics and health listener. A client certificate is optional.
    pub web: Arc<ServerConfig>,
    /// For connections to other nodes.
    pub client: ClientTlsConfig,
    /// The trusted CAs. `None` if client certificates are not required.
    pub ca_roots: Option<Arc<RootCertStore>>,
    /// Validity periods of the node certificate and the CA certificate.
    pub validity: Vec<(&'static str, Validity)>,
}

impl Tls {
    /// Loads the TLS files.
    ///
    /// # Errors
    ///
    /// Fails if a file is unreadable or the files do not match each other.
    pub fn read(config: &Config) -> anyhow::Result<Self> {
        let has_roles = config.auth.roles.is_some();
        let now = TlsSnapshot::read(&config.tls, has_roles)?;
        Ok(Self {
            files: Arc::new(config.tls.clone()),
            has_roles,
            current: watch::Sender::new(Arc::new(now)),
            last_warned: Arc::default(),
        })
    }

    /// Returns the configuration to use for a new connection.
    pub fn current(&self) -> Arc<TlsSnapshot> {
        Arc::clone(&self.current.borrow())
    }

    /// Reloads the files and returns whether they changed. Blocking.
    ///
    /// # Errors
    ///
    /// As for [`Self::read`]. The previous configuration stays in use.
    pub(crate) fn refresh(&self) -> anyhow::Result<bool> {
        let read = TlsSnapshot::read(&self.files, self.has_roles)?;
        let is_new = read.hash != self.current.borrow().hash;
        if is_new {
            self.current.send_replace(Arc::new(read));
        }
        Ok(is_new)
    }
}

impl Tls {
    /// Reloads the files, logs any change, and reports when the certificates in use expire.
    /// Blocking.
    ///
    /// # Errors
    ///
    /// As for [`Self::read`]. The previous configuration stays in use.
    pub fn reload(&self) -> anyhow::Result<()> {
        let refreshed = self.refresh();
        let now = self.current();
        let time = clock::now().unix_micros() / 1_000_000;
        for (whose, validity) in now.secure.iter().flat_map(|secure| &secure.validity) {
            #[expect(
                clippy::cast_precision_loss,
                reason = "Unix timestamps in seconds fit exactly in an f64"
            )]
            let until = validity.until as f64;
            metrics::gauge!("pgcapture_certificate_expires_timestamp_seconds", "certificate" => *whose)
                .set(until);
            let (is_new, end) = (
                matches!(refreshed, Ok(true)),
                validity.describe_expiry(time),
            );
            if is_new {
                tracing::info!(certificate = whose, "loaded a new certificate: it {end}");
            }
            if validity.expires_soon(time) && self.should_warn(whose, time) {
                let expiring = &codes::config::EXPIRING;
                let (code, next) = (expiring.code, expiring.next);
                tracing::warn!(code, next, certificate = whose, "a certificate {end}");
            }
        }
        refreshed.map(drop)
    }

    /// Limits expiry warnings to one a day: often enough to be noticed, but not so often that they
    /// get filtered out.
    fn should_warn(&self, whose: &'static str, time: i64) -> bool {
        let mut reported = self
            .last_warned
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let may = reported
            .get(whose)
            .is_none_or(|last| time - last >= EXPIRY_WARNING_INTERVAL);
        if may {
            reported.insert(whose, time);
        }
        may
    }
}

impl TlsSnapshot {
    fn read(files: &Files, has_roles: bool) -> anyhow::Result<Self> {
        let (Some(cert), Some(key)) = (&files.cert, &files.key) else {
            return Ok(Self::default());
        };
        let (cert, key) = (read(cert)?, read(key)?);
        let ca = files.client_ca.as_deref().map(read).transpose()?;
        let mut hash = Sha256::new();
        for text in [Some(&cert), Some(&key), ca.as_ref()].into_iter().flatten() {
            hash.update(text.len().to_be_bytes());
            hash.update(text);
        }
        let code = codes::config::TLS.code;
        let secure = TlsContext::new(&cert, &key, ca.as_deref(), has_roles);
        Ok(Self {
            hash: hash.finalize().into(),
            secure: Some(secure.with_context(|| format!("{code}: cannot set up TLS"))?),
        })
    }
}

impl TlsContext {
    fn new(cert: &[u8], key: &[u8], ca: Option<&[u8]>, has_roles: bool) -> anyhow::Result<Self> {
        let provider = Arc::new(pgcapture_actors::crypto::provider());
        let chain: Vec<_> = CertificateDer::pem_slice_iter(cert).collect::<Result<_, _>>()?;
        let own = chain
            .first()
            .context("[tls] cert contains no certificate")?;
        let mut validity = vec![("node", Validity::of(own)?)];
        let ca_roots = ca.map(roots).transpose()?.map(Arc::new);
        let mut client = ClientTlsConfig::new().identity(Identity::from_pem(cert, key));
        if let Some(ca) = ca {
            client = client.ca_certificate(Certificate::from_pem(ca));
            let ends = CertificateDer::pem_slice_iter(ca).map(|it| Validity::of(&it?));
            // Of several CAs, report the one that expires last. The others remain only until all
            // certificates have been rotated.
            let ends = ends.collect::<anyhow::Result<Vec<_>>>()?;
            let last = ends.into_iter().max_by_key(|it| it.until);
            validity.extend(last.map(|last| ("authority", last)));
        }
        let server = |is_open: bool, protocol: &[u8]| {
            let key = PrivateKeyDer::from_pem_slice(key)?;
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()?;
            let builder = match &ca_roots {
                None => builder.with_no_client_auth(),
                Some(roots) => {
                    builder.with_client_cert_verifier(verifier(roots, &provider, is_open)?)
                }
            };
            let mut config = builder.with_single_cert(chain.clone(), key)?;
            config.alpn_protocols = vec![protocol.to_vec()];
            anyhow::Ok(Arc::new(config))
        };
        Ok(Self {
            grpc: server(has_roles, b"h2")?,
            web: server(true, b"http/1.1")?,
            client,
            ca_roots: ca_roots.clone(),
            validity,
        })
    }
}

fn verifier(
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
    is_open: bool,
) -> anyhow::Result<Arc<dyn rustls::server::danger::ClientCertVerifier>> {
    let (roots, provider) = (Arc::clone(roots), Arc::clone(provider));
    let builder = WebPkiClientVerifier::builder_with_provider(roots, provider);
    let builder = match is_open {
        true => builder.allow_unauthenticated(),
        false => builder,
    };
    Ok(builder.build()?)
}

fn roots(ca: &[u8]) -> anyhow::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(ca) {
        let added = root.map(|root| roots.add(root));
        added
            .context("[tls] client_ca cannot be used")?
            .context("[tls] client_ca cannot be used")?;
    }
    Ok(roots)
}

/// Returns the reason if a call failed because either side rejected the other's certificate.
pub fn certificate_rejection(error: &(dyn Error + 'static)) -> Option<String> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        let text = error.to_string();
        let found = CERTIFICATE_ERRORS.iter().find_map(|words| text.find(words));
        if let Some(output) = found.and_then(|at| text.get(at..)) {
            return Some(match output.strip_prefix("received fatal alert: ") {
                Some(alert) => format!("the peer rejected the certificate ({alert})"),
                None => output.replacen("peer certificate", "certificate of the other side", 1),
            });
        }
        cause = error.source();
    }
    None
}

/// Returns whether a call failed because the peer does not use TLS.
pub fn is_plaintext_peer(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if error.to_string().contains(NO_TLS) {
            return true;
        }
        cause = error.source();
    }
    false
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    let code = codes::config::TLS.code;
    pgcapture_actors::settings_file::read(path)
        .with_context(|| format!("{code}: cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn only_certificate_errors_are_classified_as_certificate_rejections() {
        let alert = io::Error::other("received fatal alert: UnknownCA");
        let wrapped = tonic::Status::from_error(Box::new(alert));
        let output = certificate_rejection(&wrapped).unwrap();
        assert!(output.contains("UnknownCA"), "{output}");
        let name = io::Error::other("invalid peer certificate: NotValidForName");
        let output = certificate_rejection(&name).unwrap();
        assert_eq!(
            output,
            "invalid certificate of the other side: NotValidForName"
        );
        assert_eq!(
            certificate_rejection(&io::Error::other("connection refused")),
            None
        );
    }
}

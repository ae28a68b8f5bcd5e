//! The HTTP client of the sinks.

use std::{error::Error, sync::Arc, time::Duration};

use pgcapture_engine::{codes::sink, sink::error::SinkError};
use reqwest::{Client, Response, redirect::Policy};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject as _},
};

use crate::sink::Secrets;

/// The secret option with the PEM certificates of the CAs to trust instead of the system's.
pub(crate) const TLS_CA: &str = "tls_ca";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a client whose requests end after `timeout`. It follows no redirect and uses no proxy, so
/// it connects only to the hosts that the node allows.
pub(crate) fn client(secrets: &Secrets, timeout: Duration) -> Result<Client, SinkError> {
    let invalid = |error: &dyn Error| SinkError::option(TLS_CA, error);
    let mut roots = RootCertStore::empty();
    if let Some(pem) = secrets.get(TLS_CA) {
        let pem = pem.trim_start_matches('\u{feff}');
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
        // A parse error quotes the file, which may be a secret that was named by mistake.
        let certificates = certificates
            .collect::<Result<Vec<_>, _>>()
            .unwrap_or_default();
        let (added, ignored) = roots.add_parsable_certificates(certificates);
        if added == 0 || ignored > 0 {
            return Err(SinkError::option(
                TLS_CA,
                "expected certificates in PEM format",
            ));
        }
    } else {
        let system = rustls_native_certs::load_native_certs();
        for error in system.errors {
            tracing::warn!(%error, "cannot load some of the system's CA certificates");
        }
        roots.add_parsable_certificates(system.certs);
    }
    let tls =
        ClientConfig::builder_with_provider(tls_provider()).with_safe_default_protocol_versions();
    let tls = tls.map_err(|error| invalid(&error))?;
    Client::builder()
        .tls_backend_preconfigured(tls.with_root_certificates(roots).with_no_client_auth())
        .redirect(Policy::none())
        .no_proxy()
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(timeout)
        .user_agent(concat!("pgcapture/", env!("CARGO_PKG_VERSION")))
        .build()
        .map_err(|error| invalid(&error))
}

/// Converts a failed request. The message has only the host of the URL, which may contain a token.
pub(crate) fn unavailable(error: reqwest::Error) -> SinkError {
    let server = error.url().and_then(|url| {
        Some(format!(
            "{}:{}",
            url.host_str()?,
            url.port_or_known_default()?
        ))
    });
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |it| (*it).source());
    let causes: Vec<_> = server
        .into_iter()
        .chain(causes.map(ToString::to_string))
        .collect();
    let mut message = causes.join(": ");
    if message.contains("UnknownIssuer") {
        message.push_str("; if the server has a private CA, set the option tls_ca");
    }
    SinkError::new(&sink::UNAVAILABLE, message)
}

/// Reads at most `limit` bytes of a response's body.
pub(crate) async fn body(mut response: Response, limit: usize) -> Result<Vec<u8>, SinkError> {
    let mut body = Vec::new();
    while body.len() < limit
        && let Some(chunk) = response.chunk().await.map_err(unavailable)?
    {
        body.extend_from_slice(&chunk);
    }
    body.truncate(limit);
    Ok(body)
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; docs/decisions.md says why it is kept"
)]
pub(crate) fn tls_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

//! TLS negotiation with PostgreSQL, and channel binding.
//!
//! The modes have their libpq meanings. `prefer` and `require` encrypt without verifying the
//! certificate, unless a root certificate is given. `verify-ca` and `verify-full` verify it.
//! `settings` builds the client configuration, and `verifier` verifies certificates with webpki.
//! `version1` and `common_name` add what libpq accepts but webpki does not.

mod common_name;
mod der;
mod settings;
mod verifier;
mod version1;

use std::{fmt::Display, io, sync::Arc};

use rustls::pki_types::{CertificateDer, ServerName};
use sha2::{Digest, Sha256, Sha384, Sha512};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use self::der::der_element;
use super::{
    endpoint::{Encryption, Endpoint},
    socket::Socket,
    transport::Stream,
};
use crate::postgres::{config::Config, error::PgError};

/// Negotiates TLS. Returns the stream and, if it is encrypted, the hash for channel binding.
pub(super) async fn negotiate(
    mut socket: Socket,
    endpoint: &Endpoint<'_>,
    config: &Config,
    encryption: Encryption,
) -> Result<(Stream, Option<Vec<u8>>), PgError> {
    let failed = |what: &dyn Display| PgError::Tls {
        target: endpoint.host.to_string(),
        what: what.to_string(),
    };
    // Load the files before sending anything, because an unreadable file is a local error.
    let tls = settings::client_config(&config.tls).map_err(|error| failed(&error))?;
    let server = ServerName::try_from(endpoint.name.to_owned()).map_err(|error| failed(&error))?;
    if !config.tls.is_direct && !is_offered(&mut socket).await? {
        return match encryption {
            Encryption::Yes => Err(failed(&"the server does not support TLS")),
            Encryption::IfOffered | Encryption::No => Ok((Stream::Plain(socket), None)),
        };
    }
    let connector = TlsConnector::from(Arc::new(tls));
    let stream = connector.connect(server, socket).await;
    let stream = stream.map_err(|error| failed(&error))?;
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let binding = certificates.first().and_then(end_point_hash);
    Ok((Stream::Tls(Box::new(stream)), binding))
}

/// Sends an `SSLRequest` and returns whether the server supports TLS.
async fn is_offered(socket: &mut Socket) -> Result<bool, PgError> {
    let mut request = bytes::BytesMut::new();
    postgres_protocol::message::frontend::ssl_request(&mut request);
    socket.write_all(&request).await.map_err(PgError::Io)?;
    let response = socket.read_u8().await.map_err(|error| {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            PgError::Closed
        } else {
            PgError::Io(error)
        }
    })?;
    match response {
        b'S' => Ok(true),
        b'N' => Ok(false),
        other => Err(PgError::Protocol(format!(
            "byte {other} in response to a TLS request"
        ))),
    }
}

/// Hashes the certificate for `tls-server-end-point` (RFC 5929). Uses the hash function of the
/// certificate's signature, with SHA-256 replacing MD5 and SHA-1. Returns `None` if the signature
/// algorithm names no hash, and the login then proceeds without channel binding.
fn end_point_hash(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    /// `1.2.840.113549.1.1`: PKCS#1.
    const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01];
    /// `1.2.840.10045.4`: ANSI X9.62 signatures.
    const ECDSA: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04];
    let (_, certificate_body, _) = der_element(certificate)?;
    let (_, _, after_tbs) = der_element(certificate_body)?;
    let (_, algorithm, _) = der_element(after_tbs)?;
    let (_, oid, _) = der_element(algorithm)?;
    let tail = oid.strip_prefix(RSA).or_else(|| oid.strip_prefix(ECDSA))?;
    match tail {
        // md5 and sha1 with RSA, sha256 with RSA; sha1 and sha256 with ECDSA.
        [4 | 5 | 11] | [1] | [3, 2] => Some(Sha256::digest(certificate).to_vec()),
        [12] | [3, 3] => Some(Sha384::digest(certificate).to_vec()),
        [13] | [3, 4] => Some(Sha512::digest(certificate).to_vec()),
        _ => None,
    }
}

//! Server certificate verification with libpq's semantics, which rustls does not provide.
//!
//! A [`Verifier`] without a CA accepts any certificate, for `prefer` and `require`. With a
//! [`CaVerifier`] it checks the CA for `verify-ca`, and also the host name for `verify-full`.
//! Handshake signatures are always verified.

use std::sync::Arc;

use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{
        CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
        verify_tls13_signature_with_raw_key,
    },
    pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

use super::{
    certificate::{Certificate, verifies},
    chain::{self, Chain},
};

/// Verifies the server's certificate and the handshake signatures.
#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` accepts any certificate.
    authority: Option<CaVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn accept_any(provider: &CryptoProvider) -> Self {
        Self {
            authority: None,
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// Accepts only certificates issued by a trusted CA.
    pub(super) fn trusting(trust: Trust, provider: &Arc<CryptoProvider>) -> Result<Self, String> {
        Ok(Self {
            authority: Some(CaVerifier::new(trust, provider)?),
            algorithms: provider.signature_verification_algorithms,
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match &self.authority {
            Some(known) => known.check(end_entity, intermediates, server_name, ocsp_response, now),
            None => Ok(ServerCertVerified::assertion()),
        }
    }

    /// webpki cannot parse X.509 version 1 certificates, so for those the signature is verified
    /// with the raw public key.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let read = Certificate::read(certificate);
        let Some(plain) = read.filter(Certificate::is_version1) else {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        };
        let key = plain.key();
        let of_scheme = |(scheme, _): &&(SignatureScheme, _)| *scheme == signature.scheme;
        let known = self.algorithms.mapping.iter().find(of_scheme);
        let is_good = known.is_some_and(|(_, known)| {
            known.iter().any(|known| {
                verifies(key.as_ref(), known.public_key_alg_id(), |key| {
                    let signature = signature.signature();
                    known.verify_signature(key, message, signature).is_ok()
                })
            })
        });
        if is_good {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    /// Handles version 1 certificates in the same way as for TLS 1.2.
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let read = Certificate::read(certificate);
        match read.filter(Certificate::is_version1) {
            Some(plain) => verify_tls13_signature_with_raw_key(
                message,
                &plain.key(),
                signature,
                &self.algorithms,
            ),
            None => verify_tls13_signature(message, certificate, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The trusted roots, the revocation lists, and whether to check the host name.
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) roots: Vec<CertificateDer<'static>>,
    pub(super) revoked: Vec<CertificateRevocationListDer<'static>>,
    pub(super) checks_name: bool,
}

/// Verifies that a certificate was issued by a trusted CA.
#[derive(Debug)]
struct CaVerifier {
    trust: Trust,
    webpki: Arc<WebPkiServerVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl CaVerifier {
    fn new(trust: Trust, provider: &Arc<CryptoProvider>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trust.roots.iter().cloned());
        let builder =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        let webpki = builder.with_crls(trust.revoked.iter().cloned()).build();
        Ok(Self {
            webpki: webpki.map_err(|error| format!("sslrootcert or sslcrl: {error}"))?,
            trust,
            algorithms: provider.signature_verification_algorithms,
        })
    }

    /// Validates a version 1 or self-issued certificate, which webpki always rejects.
    fn check_plain(
        &self,
        server: &Certificate<'_>,
        sent: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if !self.trust.revoked.is_empty() {
            let what = "sslcrl needs version 3 certificates that are signed by a CA";
            return Err(Error::General(what.to_owned()));
        }
        let chain = Chain {
            roots: &self.trust.roots,
            sent,
            algorithms: &self.algorithms,
            now,
        };
        chain.check(server)
    }

    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let server = Certificate::read(end_entity).ok_or(CertificateError::BadEncoding)?;
        if server.is_version1() || server.is_self_issued() {
            self.check_plain(&server, intermediates, now)?;
        } else {
            let (webpki, name) = (&self.webpki, server_name);
            match webpki.verify_server_cert(end_entity, intermediates, name, ocsp_response, now) {
                // webpki checks the name last, so all other checks have passed.
                Err(Error::InvalidCertificate(
                    CertificateError::NotValidForName
                    | CertificateError::NotValidForNameContext { .. },
                )) => {}
                verified => return verified,
            }
        }
        if !self.trust.checks_name
            || alt_name_matches(end_entity, server_name)
            || chain::common_name_matches(&server, server_name)
        {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }
}

/// Returns whether a subject alternative name of the certificate matches the server.
fn alt_name_matches(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let certificate = ParsedCertificate::try_from(certificate);
    certificate.is_ok_and(|certificate| verify_server_name(&certificate, name).is_ok())
}

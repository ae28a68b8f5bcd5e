//! Lets webpki validate X.509 version 1 server certificates.
//!
//! The recipes in the PostgreSQL manual create such certificates with OpenSSL before 3.2, and webpki
//! refuses to parse them. A version 1 certificate is a version 3 certificate without the version
//! field and without extensions. So webpki gets a copy with that field added, and does all the
//! validation. Only the issuer's signature needs help, because it covers the original bytes.

use rustls::{
    Error, RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{
        AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
        UnixTime,
    },
    server::ParsedCertificate,
};

use super::der::{INTEGER, SEQUENCE, der_element, der_sequence};

/// The version field of a version 3 certificate: `[0] EXPLICIT INTEGER 2`.
const VERSION_3: &[u8] = &[0xa0, 3, INTEGER, 1, 2];

/// A version 1 certificate and its version 3 copy.
#[derive(Debug)]
pub(super) struct Version1<'a> {
    pub(super) copy: CertificateDer<'static>,
    /// The bytes that the issuer signed (`tbsCertificate`).
    signed: &'a [u8],
    /// The same part of the copy.
    signed_in_copy: Vec<u8>,
}

impl<'a> Version1<'a> {
    /// Returns `None` unless the bytes are a certificate without a version field.
    pub(super) fn parse(certificate: &'a [u8]) -> Option<Self> {
        let (SEQUENCE, body, []) = der_element(certificate)? else {
            return None;
        };
        // Without a version, the first field is the serial number.
        let (SEQUENCE, fields @ [INTEGER, ..], signature) = der_element(body)? else {
            return None;
        };
        let signed_in_copy = der_sequence(&[VERSION_3, fields].concat())?;
        Some(Self {
            copy: der_sequence(&[signed_in_copy.as_slice(), signature].concat())?.into(),
            signed: body.get(..body.len() - signature.len())?,
            signed_in_copy,
        })
    }

    /// Validates the path from this certificate to one of `roots`. Does not check the host name.
    pub(super) fn verify(
        &self,
        roots: &RootCertStore,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), Error> {
        let wrapped = algorithms.all.iter().map(|algorithm| OverOriginal {
            algorithm: *algorithm,
            certificate: self,
        });
        let wrapped: Vec<_> = wrapped.collect();
        let algorithms: Vec<&dyn SignatureVerificationAlgorithm> =
            wrapped.iter().map(|algorithm| algorithm as _).collect();
        let copy = ParsedCertificate::try_from(&self.copy)?;
        verify_server_cert_signed_by_trust_anchor(&copy, roots, intermediates, now, &algorithms)
    }
}

/// A signature algorithm that verifies the original bytes when webpki passes those of the copy.
/// Every other message, such as an intermediate certificate, is verified unchanged.
#[derive(Debug)]
struct OverOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    certificate: &'a Version1<'a>,
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let is_copy = message == self.certificate.signed_in_copy;
        let message = if is_copy {
            self.certificate.signed
        } else {
            message
        };
        self.algorithm
            .verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

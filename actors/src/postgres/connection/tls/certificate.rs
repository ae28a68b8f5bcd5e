//! X.509 certificate parsing, limited to the parts needed to verify a signature.

use rustls::{
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{AlgorithmIdentifier, CertificateDer, SubjectPublicKeyInfoDer},
};
use x509_parser::{
    certificate::X509Certificate,
    prelude::{FromDer as _, X509Version},
};

/// A parsed certificate.
pub(super) struct Certificate<'a> {
    pub(super) der: &'a [u8],
    pub(super) read: X509Certificate<'a>,
    /// The signed bytes (`tbsCertificate`).
    signed: &'a [u8],
    /// The signature algorithm, without its DER header.
    algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> Certificate<'a> {
    /// Parses a certificate, or returns `None` if it is malformed.
    pub(super) fn read(certificate: &'a CertificateDer<'_>) -> Option<Self> {
        let der: &[u8] = certificate.as_ref();
        let (rest, read) = X509Certificate::from_der(der).ok()?;
        let (_, body, _) = der_element(der)?;
        let (_, _, after_signed) = der_element(body)?;
        let signed = body.get(..body.len() - after_signed.len())?;
        let (_, algorithm, after_algorithm) = der_element(after_signed)?;
        let (_, signature, _) = der_element(after_algorithm)?;
        rest.is_empty().then_some(Self {
            der,
            read,
            signed,
            algorithm,
            signature: bits(signature)?,
        })
    }

    /// Returns whether this is an X.509 version 1 certificate, which has no extensions.
    pub(super) fn is_version1(&self) -> bool {
        self.read.version() == X509Version::V1
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.read.issuer().as_raw() == self.read.subject().as_raw()
    }

    /// Returns the public key with its algorithm.
    pub(super) fn key(&self) -> SubjectPublicKeyInfoDer<'_> {
        SubjectPublicKeyInfoDer::from(self.read.public_key().raw)
    }

    /// Returns whether this certificate was signed with `issuer`'s key.
    pub(super) fn is_signed_by(&self, issuer: &Self, known: &WebPkiSupportedAlgorithms) -> bool {
        let key = issuer.read.public_key().raw;
        known.all.iter().any(|known| {
            known.signature_alg_id().as_ref() == self.algorithm
                && verifies(key, known.public_key_alg_id(), |key| {
                    known
                        .verify_signature(key, self.signed, self.signature)
                        .is_ok()
                })
        })
    }
}

/// Calls `verify` with the raw public key. Returns false if the key is not for `algorithm`.
pub(super) fn verifies(
    key_info: &[u8],
    algorithm: AlgorithmIdentifier,
    verify: impl FnOnce(&[u8]) -> bool,
) -> bool {
    let key = || {
        let (_, info, _) = der_element(key_info)?;
        let (_, found, after) = der_element(info)?;
        let (_, key, _) = der_element(after)?;
        (found == algorithm.as_ref()).then(|| bits(key))?
    };
    key().is_some_and(verify)
}

/// Returns the contents of a BIT STRING that has no unused bits.
fn bits(string: &[u8]) -> Option<&[u8]> {
    string.strip_prefix(&[0])
}

/// Splits off the first DER element, and returns its tag, its content and the remaining bytes.
pub(super) fn der_element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, rest) = bytes.split_first()?;
    let (first, rest) = rest.split_first()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(*first), rest),
        0x81..=0x84 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
            let length = digits
                .iter()
                .fold(0, |sum, digit| sum << 8 | usize::from(*digit));
            (length, rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(length)?;
    Some((*tag, content, rest))
}

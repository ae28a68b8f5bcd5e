//! Server certificate verification with libpq's semantics, which rustls does not provide.
//!
//! A [`Verifier`] without a CA accepts any certificate, for `prefer` and `require`. With a
//! [`CaVerifier`] it checks the CA for `verify-ca`, and also the host name for `verify-full`.
//! Handshake signatures are always verified.
//!
//! webpki validates every certification path. A trusted self-signed certificate has no path: it is
//! accepted because its key is a root's key, and the handshake proves that the server has that key.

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
    },
    pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _, time::ASN1Time};

use super::{common_name::common_name_matches, der::der_element, version1::Version1};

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

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let version1 = Version1::parse(certificate);
        let certificate = version1.as_ref().map_or(certificate, |it| &it.copy);
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let version1 = Version1::parse(certificate);
        let certificate = version1.as_ref().map_or(certificate, |it| &it.copy);
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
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
    /// The roots that have no name constraints. Only these can vouch for a version 1 or self-signed
    /// certificate, because webpki does not apply name constraints to the common name.
    unconstrained: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl CaVerifier {
    fn new(trust: Trust, provider: &Arc<CryptoProvider>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trust.roots.iter().cloned());
        let mut unconstrained = roots.clone();
        unconstrained
            .roots
            .retain(|root| root.name_constraints.is_none());
        let builder =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        let webpki = builder.with_crls(trust.revoked.iter().cloned()).build();
        Ok(Self {
            webpki: webpki.map_err(|error| format!("sslrootcert or sslcrl: {error}"))?,
            unconstrained,
            trust,
            algorithms: provider.signature_verification_algorithms,
        })
    }

    fn is_trusted_self_signed(&self, server: &X509Certificate<'_>) -> bool {
        let key = der_element(server.public_key().raw).map(|(_, content, _)| content);
        let mut roots = self.unconstrained.roots.iter();
        server.issuer().as_raw() == server.subject().as_raw()
            && roots.any(|root| Some(root.subject_public_key_info.as_ref()) == key)
    }

    /// Fails if a revocation list is configured. Call this for a certificate that cannot be checked
    /// against such a list.
    fn reject_revocation_lists(&self) -> Result<(), Error> {
        if self.trust.revoked.is_empty() {
            return Ok(());
        }
        let what = "sslcrl needs version 3 certificates that are signed by a CA";
        Err(Error::General(what.to_owned()))
    }

    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let server = parse(end_entity).ok_or(CertificateError::BadEncoding)?;
        if self.is_trusted_self_signed(&server) {
            self.reject_revocation_lists()?;
            check_self_signed(&server, now)?;
        } else if let Some(version1) = Version1::parse(end_entity) {
            self.reject_revocation_lists()?;
            let signers = intermediates.iter().filter(|it| may_sign_version1(it));
            let signers: Vec<_> = signers.cloned().collect();
            version1.verify(&self.unconstrained, &signers, now, &self.algorithms)?;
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
            || common_name_matches(&server, server_name)
        {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }
}

fn parse(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    let (rest, certificate) = X509Certificate::from_der(certificate).ok()?;
    rest.is_empty().then_some(certificate)
}

/// Returns whether an intermediate CA may sign a version 1 certificate: it has no name constraints, and
/// its key usage allows signing certificates. webpki does not check this.
fn may_sign_version1(certificate: &[u8]) -> bool {
    parse(certificate).is_some_and(|it| {
        let usage = it.key_usage();
        matches!(it.name_constraints(), Ok(None))
            && usage.is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
    })
}

/// Checks the validity period and the purpose. webpki cannot, because it rejects a server
/// certificate with the CA flag, which `openssl req -x509` sets.
fn check_self_signed(server: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).ok();
    let now = now.and_then(|now| ASN1Time::from_timestamp(now).ok());
    let now = now.ok_or(CertificateError::BadEncoding)?;
    if now < server.validity().not_before {
        return Err(CertificateError::NotValidYet);
    }
    if now > server.validity().not_after {
        return Err(CertificateError::Expired);
    }
    let usage = server.extended_key_usage();
    let usage = usage.map_err(|_| CertificateError::BadEncoding)?;
    if usage.is_some_and(|it| !it.value.server_auth && !it.value.any) {
        return Err(CertificateError::InvalidPurpose);
    }
    Ok(())
}

/// Returns whether a subject alternative name of the certificate matches the server.
fn alt_name_matches(certificate: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let certificate = ParsedCertificate::try_from(certificate);
    certificate.is_ok_and(|certificate| verify_server_name(&certificate, name).is_ok())
}

#[cfg(test)]
mod tests {
    use std::{path::Path, time::Duration};

    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    /// Years in which the fixtures are valid, and in which they have expired.
    const VALID: u64 = 2050;
    const EXPIRED: u64 = 2200;

    fn fixture(name: &str) -> Vec<CertificateDer<'static>> {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/postgres/certificates");
        let certificates = CertificateDer::pem_file_iter(folder.join(format!("{name}.crt")));
        certificates.unwrap().map(Result::unwrap).collect()
    }

    /// Verifies `chain` as `verify-full` does for the host `db.example.com`.
    fn verify(chain: &[CertificateDer<'_>], root: &str, year: u64) -> Result<(), Error> {
        let trust = Trust {
            roots: fixture(root),
            revoked: Vec::new(),
            checks_name: true,
        };
        let verifier = Verifier::trusting(trust, &Arc::new(crate::crypto::provider())).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
        let (server, intermediates) = chain.split_first().unwrap();
        let name = ServerName::try_from("db.example.com").unwrap();
        let verified = verifier.verify_server_cert(server, intermediates, &name, &[], now);
        verified.map(drop)
    }

    #[test]
    fn an_intermediate_ca_needs_the_key_usage_to_sign_a_version_1_certificate() {
        let verify = |server| verify(&fixture(server), "usage_root", VALID);
        assert_eq!(verify("below_cert_signer"), Ok(()));
        assert!(verify("below_crl_signer").is_err());
    }

    #[test]
    fn version_1_and_self_signed_certificates_are_accepted_only_while_valid() {
        for (server, root) in [
            ("server", "root"),
            ("below", "root"),
            ("of_old", "old"),
            ("alone", "alone"),
        ] {
            let chain = fixture(server);
            assert_eq!(verify(&chain, root, VALID), Ok(()), "{server}");
            for year in [2000, EXPIRED] {
                assert!(verify(&chain, root, year).is_err(), "{server} in {year}");
            }
        }
    }

    #[test]
    fn a_path_needs_a_trusted_root_and_signers_that_are_unconstrained_cas() {
        for (server, root) in [
            ("server", "old"),
            // These two have the same key and name, but `server` is not self-signed.
            ("server", "alone"),
            ("alone", "root"),
            ("forged", "root"),
            ("of_constrained", "constrained"),
        ] {
            let verified = verify(&fixture(server), root, VALID);
            assert!(verified.is_err(), "{server} with {root}");
        }
    }

    #[test]
    fn a_change_to_any_byte_of_a_version_1_certificate_is_detected() {
        let original = fixture("server").remove(0);
        assert!(Version1::parse(&original).is_some());
        for at in 0..original.len() {
            let mut changed = original.to_vec();
            *changed.get_mut(at).unwrap() ^= 1;
            assert!(
                verify(&[changed.into()], "root", VALID).is_err(),
                "byte {at}"
            );
        }
    }
}

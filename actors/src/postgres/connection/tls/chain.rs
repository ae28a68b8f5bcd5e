//! Chain validation for certificates that libpq accepts but rustls rejects.
//!
//! The PostgreSQL manual creates certificates with plain `openssl`. They are either X.509 version
//! 1, without extensions, or self-signed. webpki rejects both kinds regardless of the signer. This
//! module applies OpenSSL's rules: every signature must verify up to a trusted certificate, every
//! certificate must be currently valid, and every signer must be a CA. Unknown critical extensions
//! and name constraints are rejected. Certificates that webpki accepts never reach this module.

use rustls::{
    CertificateError, Error,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use x509_parser::{extensions::ParsedExtension, time::ASN1Time};

use super::certificate::Certificate;

/// Maximum chain depth from the server's certificate to a trusted one.
const SIGNERS_MAX: usize = 6;

/// The inputs to chain validation.
pub(super) struct Chain<'a> {
    pub(super) roots: &'a [CertificateDer<'static>],
    pub(super) sent: &'a [CertificateDer<'a>],
    pub(super) algorithms: &'a WebPkiSupportedAlgorithms,
    pub(super) now: UnixTime,
}

impl Chain<'_> {
    /// Checks a server's certificate.
    pub(super) fn check(&self, server: &Certificate<'_>) -> Result<(), Error> {
        self.check_one(server)?;
        let usage = server.read.extended_key_usage();
        let usage = usage.map_err(|_| CertificateError::BadEncoding)?;
        let is_for_servers = usage.is_none_or(|it| it.value.server_auth || it.value.any);
        if !is_for_servers {
            return Err(CertificateError::InvalidPurpose.into());
        }
        self.find_path(server, 0)
    }

    /// Searches for a path from `certificate` to a trusted certificate. `below` is the number of
    /// intermediates on the path so far.
    fn find_path(&self, certificate: &Certificate<'_>, below: usize) -> Result<(), Error> {
        let is_trusted_itself = self.roots.iter().any(|it| it.as_ref() == certificate.der);
        if is_trusted_itself && certificate.is_self_issued() {
            return Ok(());
        }
        let mut found = Error::from(CertificateError::UnknownIssuer);
        for root in self.roots.iter().filter_map(Certificate::read) {
            if self.has_signed(&root, certificate) {
                match self.check_signer(&root, below) {
                    Ok(()) => return Ok(()),
                    Err(error) => found = error,
                }
            }
        }
        if below >= SIGNERS_MAX {
            return Err(found);
        }
        for signer in self.sent.iter().filter_map(Certificate::read) {
            if signer.der != certificate.der && self.has_signed(&signer, certificate) {
                let checked = self.check_signer(&signer, below);
                match checked.and_then(|()| self.find_path(&signer, below + 1)) {
                    Ok(()) => return Ok(()),
                    Err(error) => found = error,
                }
            }
        }
        Err(found)
    }

    fn has_signed(&self, signer: &Certificate<'_>, certificate: &Certificate<'_>) -> bool {
        signer.read.subject().as_raw() == certificate.read.issuer().as_raw()
            && certificate.is_signed_by(signer, self.algorithms)
    }

    /// Checks that a certificate may sign others.
    fn check_signer(&self, signer: &Certificate<'_>, below: usize) -> Result<(), Error> {
        self.check_one(signer)?;
        if signer.is_version1() {
            // A version 1 certificate has no CA flag. Treat it as a CA only if it is self-issued,
            // in which case it must also be trusted for the chain to validate.
            return if signer.is_self_issued() {
                Ok(())
            } else {
                Err(CertificateError::UnknownIssuer.into())
            };
        }
        let malformed = |_| Error::from(CertificateError::BadEncoding);
        let constraints = signer.read.basic_constraints().map_err(malformed)?;
        let is_authority = constraints.is_some_and(|it| {
            let longest = it.value.path_len_constraint;
            it.value.ca && longest.is_none_or(|longest| below <= longest as usize)
        });
        let usage = signer.read.key_usage().map_err(malformed)?;
        if is_authority && usage.is_none_or(|it| it.value.key_cert_sign()) {
            Ok(())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    /// Checks the validity period and extensions, which apply to every certificate in the chain.
    fn check_one(&self, certificate: &Certificate<'_>) -> Result<(), Error> {
        let now = i64::try_from(self.now.as_secs()).ok();
        let now = now.and_then(|now| ASN1Time::from_timestamp(now).ok());
        let now = now.ok_or(CertificateError::BadEncoding)?;
        let validity = certificate.read.validity();
        if now < validity.not_before {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > validity.not_after {
            return Err(CertificateError::Expired.into());
        }
        for extension in certificate.read.extensions() {
            let is_understood = matches!(
                extension.parsed_extension(),
                ParsedExtension::BasicConstraints(_)
                    | ParsedExtension::KeyUsage(_)
                    | ParsedExtension::ExtendedKeyUsage(_)
                    | ParsedExtension::SubjectAlternativeName(_)
            );
            let is_constraint = matches!(
                extension.parsed_extension(),
                ParsedExtension::NameConstraints(_)
            );
            if is_constraint || extension.critical && !is_understood {
                return Err(CertificateError::UnhandledCriticalExtension.into());
            }
        }
        Ok(())
    }
}

/// Returns whether the certificate's common name matches the server. As in libpq, the common name
/// is used only if the certificate has no subject alternative names.
pub(super) fn common_name_matches(certificate: &Certificate<'_>, server: &ServerName<'_>) -> bool {
    let names = certificate.read.subject_alternative_name();
    if !matches!(names, Ok(None)) {
        return false;
    }
    let mut names = certificate.read.subject().iter_common_name();
    let name = names.next().and_then(|name| name.as_str().ok());
    name.is_some_and(|name| {
        if let ServerName::DnsName(server) = server {
            host_name_matches(name, server.as_ref())
        } else {
            name == server.to_str()
        }
    })
}

/// Compares host names as libpq does: a leading `*.` matches exactly one label.
fn host_name_matches(name: &str, server: &str) -> bool {
    let label = name.strip_prefix("*.").zip(server.split_once('.'));
    let is_under = label.is_some_and(|(domain, (first, rest))| {
        !first.is_empty() && domain.eq_ignore_ascii_case(rest)
    });
    is_under || name.eq_ignore_ascii_case(server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_exactly_one_label() {
        for (name, server, expected) in [
            ("db.example.com", "DB.example.com", true),
            ("*.example.com", "db.example.com", true),
            ("*.example.com", "a.db.example.com", false),
            ("*.example.com", "example.com", false),
            ("db", "db.example.com", false),
        ] {
            assert_eq!(
                host_name_matches(name, server),
                expected,
                "{name} for {server}"
            );
        }
    }
}

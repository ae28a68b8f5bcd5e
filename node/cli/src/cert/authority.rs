//! Generates the CA and signs certificates. All use of rcgen is in this module.
//!
//! The CA's subject name is derived from its key. Two CAs therefore never share a name, and signing
//! does not need to parse ca.crt. Every new certificate is verified against ca.crt as a node would
//! verify it, so mismatched CA files are detected here.

use std::sync::Arc;

use jiff::{Timestamp, ToSpan as _, civil::Date, tz::TimeZone};
use pgcapture_actors::clock;
use pgcapture_engine::codes::config;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use sha2::{Digest as _, Sha256};

use crate::Failure;

/// The number of bytes of the key's hash that go into the CA's name to make it unique.
const TAG_BYTES: usize = 4;

/// A certificate and its key, in PEM format.
pub(super) struct Issued {
    pub(super) cert: String,
    pub(super) key: String,
    /// The hostnames and addresses that the certificate is valid for.
    pub(super) hosts: Vec<String>,
    /// The expiry date.
    pub(super) expires: String,
}

/// The purpose of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A server certificate for these hostnames and addresses, which is also a client certificate
    /// for connecting to other nodes.
    Node { hosts: Vec<String> },
    /// A client certificate only.
    Client,
}

/// The CA that signs certificates.
pub(super) struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    /// The contents of ca.crt, which all nodes and clients trust.
    cert: CertificateDer<'static>,
}

impl CertificateAuthority {
    /// Generates a new CA.
    pub(super) fn generate(days: u16) -> Result<Issued, Failure> {
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = params_of(&key)?;
        let (first, last) = validity_dates(days)?;
        set_dates(&mut params, first, last);
        let cert = params.self_signed(&key).map_err(failed)?;
        Ok(Issued {
            cert: cert.pem(),
            key: key.serialize_pem(),
            hosts: Vec::new(),
            expires: last.to_string(),
        })
    }

    /// Loads a CA from its PEM certificate and key.
    pub(super) fn load(cert: &str, key: &str) -> Result<Self, Failure> {
        let key = KeyPair::from_pem(key).map_err(|error| unusable("ca.key", &error))?;
        let cert = CertificateDer::from_pem_slice(cert.as_bytes())
            .map_err(|error| unusable("ca.crt", &error))?;
        let params = params_of(&key)?;
        Ok(Self {
            issuer: Issuer::new(params, key),
            cert,
        })
    }

    /// Generates a key and signs a certificate for it.
    pub(super) fn issue(&self, name: &str, role: &Role, days: u16) -> Result<Issued, Failure> {
        let (hosts, mut usages) = match role {
            Role::Node { hosts } => (hosts.clone(), vec![ExtendedKeyUsagePurpose::ServerAuth]),
            Role::Client => (Vec::new(), Vec::new()),
        };
        usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        for host in &hosts {
            ServerName::try_from(host.as_str()).map_err(|_| {
                Failure::usage(format!("\"{host}\" is not a valid host name or IP address"))
            })?;
        }
        let mut params = CertificateParams::new(hosts.clone()).map_err(failed)?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        let (first, last) = validity_dates(days)?;
        set_dates(&mut params, first, last);
        let key = KeyPair::generate().map_err(failed)?;
        let cert = params.signed_by(&key, &self.issuer).map_err(failed)?;
        self.verify(cert.der())?;
        Ok(Issued {
            cert: cert.pem(),
            key: key.serialize_pem(),
            hosts,
            expires: last.to_string(),
        })
    }

    /// Verifies a certificate the way a node verifies a client's.
    fn verify(&self, cert: &CertificateDer<'_>) -> Result<(), Failure> {
        let mut roots = RootCertStore::empty();
        roots
            .add(self.cert.clone())
            .map_err(|error| unusable("ca.crt", &error))?;
        let provider = Arc::new(pgcapture_actors::crypto::provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| unusable("ca.crt", &error))?;
        verifier
            .verify_client_cert(cert, &[], UnixTime::now())
            .map(drop)
            .map_err(|error| {
                let text =
                    format!("ca.crt cannot verify a certificate signed with ca.key: {error}");
                Failure::new(1, &config::TLS, text)
                    .next("use the matching ca.crt and ca.key that `pgcapture cert init` created")
            })
    }
}

/// Derives the CA's certificate parameters from its key.
fn params_of(key: &KeyPair) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new(Vec::new()).map_err(failed)?;
    let hash = Sha256::digest(key.public_key_raw());
    let tag: String = hash
        .iter()
        .take(TAG_BYTES)
        .map(|byte| format!("{byte:02x}"))
        .collect();
    let name = format!("pgcapture authority {tag}");
    params.distinguished_name.push(DnType::CommonName, name);
    // The CA signs node and client certificates, but no intermediate CA.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Returns the first and the last day of validity. The first is yesterday, to allow for clock skew.
fn validity_dates(days: u16) -> Result<(Date, Date), Failure> {
    let now = Timestamp::from_microsecond(clock::now().unix_micros());
    let now = now.map_err(|error| Failure::usage(format!("invalid system clock time: {error}")))?;
    let today = now.to_zoned_datetime(TimeZone::UTC).date();
    let dates = today
        .yesterday()
        .and_then(|first| Ok((first, today.checked_add(i32::from(days).days())?)));
    dates.map_err(|error| Failure::usage(format!("--days {days}: {error}")))
}

fn set_dates(params: &mut CertificateParams, first: Date, last: Date) {
    let at = |date: Date| {
        let (month, day) = (date.month().unsigned_abs(), date.day().unsigned_abs());
        rcgen::date_time_ymd(i32::from(date.year()), month, day)
    };
    params.not_before = at(first);
    params.not_after = at(last);
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(
        1,
        &config::TLS,
        format!("cannot generate the certificate: {error}"),
    )
}

fn unusable(file: &str, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(1, &config::TLS, format!("{file} cannot be used: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authority() -> (Issued, CertificateAuthority) {
        let made = CertificateAuthority::generate(10).unwrap();
        let loaded = CertificateAuthority::load(&made.cert, &made.key).unwrap();
        (made, loaded)
    }

    #[test]
    fn an_issued_certificate_verifies_only_against_its_own_ca() {
        let (first, authority) = authority();
        let hosts = vec![
            "n1.internal".to_owned(),
            "10.0.0.1".to_owned(),
            "::1".to_owned(),
        ];
        for role in [Role::Node { hosts }, Role::Client] {
            let issued = authority.issue("n1", &role, 5).unwrap();
            assert!(issued.key.contains("PRIVATE KEY"));
            assert!(!issued.cert.contains("PRIVATE KEY"));
        }
        let other = CertificateAuthority::generate(10).unwrap();
        let mixed = CertificateAuthority::load(&other.cert, &first.key).unwrap();
        let rejected = mixed.issue("n1", &Role::Client, 5).map(drop).unwrap_err();
        assert_eq!(rejected.code, config::TLS.code);
        assert!(rejected.text.contains("ca.crt"), "{rejected:?}");
    }

    #[test]
    fn invalid_hosts_keys_and_certificates_are_rejected() {
        let (made, authority) = authority();
        let hosts = vec!["not a host".to_owned()];
        let rejected = authority.issue("n1", &Role::Node { hosts }, 5);
        assert_eq!(rejected.map(drop).unwrap_err().exit, 2);
        assert!(CertificateAuthority::load(&made.cert, "no key").is_err());
        assert!(CertificateAuthority::load("no certificate", &made.key).is_err());
    }
}

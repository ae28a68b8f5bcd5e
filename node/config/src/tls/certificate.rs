//! X.509 certificate inspection: subject, purpose and validity period.

use std::net::IpAddr;

use anyhow::Context as _;
use rustls::{
    CertificateError, RootCertStore,
    client::verify_server_cert_signed_by_trust_anchor,
    pki_types::{CertificateDer, UnixTime},
    server::ParsedCertificate,
};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

const DAY: i64 = 86_400;

/// A long-lived certificate counts as expiring once this much time remains.
const EXPIRY_WINDOW_MAX: i64 = 30 * DAY;

/// A short-lived certificate counts as expiring in the last 1/N of its lifetime. Automatic renewal
/// happens before that.
const EXPIRY_WINDOW_DIVISOR: i64 = 5;

/// The validity period of a certificate, in Unix seconds. Both ends are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub from: i64,
    pub until: i64,
}

impl Validity {
    /// Parses the validity period. Fails if the input is not a certificate.
    pub fn of(certificate: &CertificateDer<'_>) -> anyhow::Result<Self> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).context("not a valid certificate")?;
        let validity = parsed.validity();
        Ok(Self {
            from: validity.not_before.timestamp(),
            until: validity.not_after.timestamp(),
        })
    }

    /// Returns whether the certificate is due for renewal.
    pub fn expires_soon(self, now: i64) -> bool {
        let part = (self.until - self.from) / EXPIRY_WINDOW_DIVISOR;
        self.until - now < part.min(EXPIRY_WINDOW_MAX)
    }

    /// Describes when the certificate expires or expired.
    pub fn describe_expiry(self, now: i64) -> String {
        match (self.until - now).div_euclid(DAY) {
            ..0 => format!("expired on {}", date(self.until)),
            0 => format!("expires within a day ({})", date(self.until)),
            days => format!("expires in {days} days ({})", date(self.until)),
        }
    }
}

/// Formats Unix seconds as a date.
pub fn date(seconds: i64) -> String {
    let time = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    time.strftime("%Y-%m-%d").to_string()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Valid for server authentication.
    Node,
    /// Not valid for server authentication.
    Client,
}

/// Returns the purpose of a certificate, or `None` if it is invalid now, for example because it
/// expired after the handshake.
pub fn purpose(chain: &[CertificateDer<'_>], ca_roots: &RootCertStore) -> Option<Purpose> {
    let (end, between) = chain.split_first()?;
    let parsed = ParsedCertificate::try_from(end).ok()?;
    let algorithms = pgcapture_actors::crypto::provider().signature_verification_algorithms;
    let verified = verify_server_cert_signed_by_trust_anchor(
        &parsed,
        ca_roots,
        between,
        UnixTime::now(),
        algorithms.all,
    );
    match verified {
        Ok(()) => Some(Purpose::Node),
        Err(rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        )) => Some(Purpose::Client),
        Err(_) => None,
    }
}

/// The identity and usage that a certificate declares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subject {
    /// The common name.
    pub name: String,
    /// Subject alternative names: host names and IP addresses.
    pub hosts: Vec<String>,
    pub is_ca: bool,
    /// Valid for server authentication.
    pub is_node: bool,
}

pub fn subject(certificate: &CertificateDer<'_>) -> anyhow::Result<Subject> {
    let (_, parsed) = X509Certificate::from_der(certificate).context("not a valid certificate")?;
    let mut names = parsed.subject().iter_common_name();
    let name = names.next().and_then(|name| name.as_str().ok());
    let hosts = parsed.subject_alternative_name().ok().flatten();
    let hosts = hosts.map(|hosts| hosts.value.general_names.iter().filter_map(host).collect());
    let usage = parsed.extended_key_usage().ok().flatten();
    Ok(Subject {
        name: name.unwrap_or_default().to_owned(),
        hosts: hosts.unwrap_or_default(),
        is_ca: parsed.is_ca(),
        is_node: usage.is_some_and(|usage| usage.value.server_auth || usage.value.any),
    })
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    if let GeneralName::DNSName(name) = name {
        return Some((*name).to_owned());
    }
    let GeneralName::IPAddress(bytes) = name else {
        return None;
    };
    let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
    let address = four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
    address.ok().map(|it| it.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_expires_soon_in_its_last_fifth_capped_at_30_days() {
        let of = |days: i64| Validity {
            from: 0,
            until: days * DAY,
        };
        for (days, left, is_near) in [
            (825, 31, false),
            (825, 29, true),
            (90, 19, false),
            (90, 17, true),
            (1, 1, false),
            (10, -1, true),
        ] {
            let now = (days - left) * DAY;
            assert_eq!(of(days).expires_soon(now), is_near, "{left} of {days}");
        }
        assert_eq!(
            of(10).describe_expiry(5 * DAY),
            "expires in 5 days (1970-01-11)"
        );
        assert_eq!(of(10).describe_expiry(11 * DAY), "expired on 1970-01-11");
    }
}

//! Cache of verified client certificates, so that each is verified and parsed only once.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use pgcapture_actors::clock;
use pgcapture_config::tls::{
    TlsSnapshot,
    certificate::{self, Purpose, Validity, purpose},
};
use pgcapture_engine::codes;
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};

/// Maximum number of cached certificates, which exceeds the nodes and clients of a cluster. On
/// overflow, the cache is cleared and certificates are verified again on use.
const CACHED_MAX: usize = 1_024;

/// The immutable properties of a certificate. Expiry is checked once per connection, and an open
/// connection stays valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CertificateInfo {
    pub(super) name: String,
    pub(super) purpose: Purpose,
    validity: Validity,
}

/// Cache of the certificates that callers have presented.
#[derive(Debug, Default)]
pub(super) struct CertificateCache {
    state: Mutex<CacheState>,
}

#[derive(Debug, Default)]
struct CacheState {
    /// Hash of the node's TLS files against which the entries were verified.
    files: [u8; 32],
    /// Keyed by certificate hash.
    entries: BTreeMap<[u8; 32], CertificateInfo>,
}

impl CertificateCache {
    /// Verifies a chain and returns the properties of its leaf certificate, or `None` if it is not
    /// valid for any purpose.
    pub(super) fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        now: &TlsSnapshot,
    ) -> Option<CertificateInfo> {
        let end = chain.first()?;
        let ca_roots = now.secure.as_ref()?.ca_roots.as_ref()?;
        let hash = Sha256::digest(end).into();
        // Ignore lock poisoning: a panic leaves the map unchanged.
        let lock = || self.state.lock().unwrap_or_else(PoisonError::into_inner);
        {
            let seen = lock();
            if let Some(known) = seen.entries.get(&hash).filter(|_| seen.files == now.hash) {
                return Some(known.clone());
            }
        }
        let known = CertificateInfo {
            purpose: purpose(chain, ca_roots)?,
            name: certificate::subject(end).ok()?.name,
            validity: Validity::of(end).ok()?,
        };
        warn_if_expiring(&known);
        let mut seen = lock();
        if seen.files != now.hash || seen.entries.len() >= CACHED_MAX {
            *seen = CacheState {
                files: now.hash,
                entries: BTreeMap::new(),
            };
        }
        seen.entries.insert(hash, known.clone());
        Some(known)
    }

    /// Returns warnings for certificates that expire soon: this node's own, and those that its
    /// peers presented. A certificate that has been replaced is not reported.
    pub(super) fn warnings(&self, now: &TlsSnapshot) -> Vec<String> {
        let time = clock::now().unix_micros() / 1_000_000;
        let own = now.secure.iter().flat_map(|secure| &secure.validity);
        let own = own.map(|(whose, validity)| match *whose {
            "node" => (
                "the certificate of the node that responded".to_owned(),
                *validity,
            ),
            whose => (format!("the certificate of the {whose}"), *validity),
        });
        let seen = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        // For each name, use the certificate that expires last.
        let mut others = BTreeMap::<&str, Validity>::new();
        for known in seen
            .entries
            .values()
            .filter(|it| it.purpose == Purpose::Node)
        {
            let newest = others.entry(&known.name).or_insert(known.validity);
            if newest.until < known.validity.until {
                *newest = known.validity;
            }
        }
        let others = others
            .into_iter()
            .map(|(name, validity)| (format!("the certificate of node {name}"), validity));
        let all = own.chain(others).filter(|(_, it)| it.expires_soon(time));
        all.map(|(whose, it)| {
            let expiring = &codes::config::EXPIRING;
            format!(
                "{} {whose} {}; next: {}",
                expiring.code,
                it.describe_expiry(time),
                expiring.next
            )
        })
        .collect()
    }
}

/// Logs a warning, once per certificate, if a presented certificate expires soon.
fn warn_if_expiring(known: &CertificateInfo) {
    let time = clock::now().unix_micros() / 1_000_000;
    if known.validity.expires_soon(time) {
        let expiring = &codes::config::EXPIRING;
        tracing::warn!(
            code = expiring.code,
            next = expiring.next,
            name = known.name,
            "a certificate presented to this node {}",
            known.validity.describe_expiry(time)
        );
    }
}

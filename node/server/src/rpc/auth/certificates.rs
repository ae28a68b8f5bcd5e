//! Cache of verified client certificates, so that each is verified and parsed only once.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use pgcapture_actors::clock;
use pgcapture_config::tls::{
    Now,
    certificate::{self, Purpose, Validity, purpose},
};
use pgcapture_engine::codes;
use rustls::pki_types::CertificateDer;
use sha2::{Digest as _, Sha256};

/// Maximum number of cached certificates, which exceeds the nodes and clients of a cluster. On
/// overflow, the cache is cleared and certificates are verified again on use.
const REMEMBERED_MAX: usize = 1_024;

/// The immutable properties of a certificate. Expiry is checked once per connection, and an open
/// connection stays valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) name: String,
    pub(super) purpose: Purpose,
    validity: Validity,
}

/// Cache of the certificates that callers have presented.
#[derive(Debug, Default)]
pub(super) struct Seen {
    memory: Mutex<Memory>,
}

#[derive(Debug, Default)]
struct Memory {
    /// Hash of the node's TLS files against which the entries were verified.
    files: [u8; 32],
    /// Keyed by certificate hash.
    known: BTreeMap<[u8; 32], Known>,
}

impl Seen {
    /// Verifies a chain and returns the properties of its leaf certificate, or `None` if it is not
    /// valid for any purpose.
    pub(super) fn known(&self, chain: &[CertificateDer<'_>], now: &Now) -> Option<Known> {
        let end = chain.first()?;
        let authority = now.secure.as_ref()?.authority.as_ref()?;
        let hash = Sha256::digest(end).into();
        // Ignore lock poisoning: a panic leaves the map unchanged.
        let lock = || self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        {
            let seen = lock();
            if let Some(known) = seen.known.get(&hash).filter(|_| seen.files == now.hash) {
                return Some(known.clone());
            }
        }
        let known = Known {
            purpose: purpose(chain, authority)?,
            name: certificate::named(end).ok()?.name,
            validity: Validity::of(end).ok()?,
        };
        tell(&known);
        let mut seen = lock();
        if seen.files != now.hash || seen.known.len() >= REMEMBERED_MAX {
            *seen = Memory {
                files: now.hash,
                known: BTreeMap::new(),
            };
        }
        seen.known.insert(hash, known.clone());
        Some(known)
    }

    /// Returns warnings for certificates that expire soon: this node's own, and those that its
    /// peers presented. A certificate that has been replaced is not reported.
    pub(super) fn warnings(&self, now: &Now) -> Vec<String> {
        let time = clock::now().unix_micros() / 1_000_000;
        let own = now.secure.iter().flat_map(|secure| &secure.validity);
        let own = own.map(|(whose, validity)| match *whose {
            "node" => (
                "the certificate of the node that responded".to_owned(),
                *validity,
            ),
            whose => (format!("the certificate of the {whose}"), *validity),
        });
        let seen = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        // For each name, use the certificate that expires last.
        let mut others = BTreeMap::<&str, Validity>::new();
        for known in seen.known.values().filter(|it| it.purpose == Purpose::Node) {
            let newest = others.entry(&known.name).or_insert(known.validity);
            if newest.until < known.validity.until {
                *newest = known.validity;
            }
        }
        let others = others
            .into_iter()
            .map(|(name, validity)| (format!("the certificate of node {name}"), validity));
        let all = own.chain(others).filter(|(_, it)| it.is_near_end(time));
        all.map(|(whose, it)| {
            let expiring = &codes::config::EXPIRING;
            format!(
                "{} {whose} {}; next: {}",
                expiring.code,
                it.end(time),
                expiring.next
            )
        })
        .collect()
    }
}

/// Logs a warning, once per certificate, if a presented certificate expires soon.
fn tell(known: &Known) {
    let time = clock::now().unix_micros() / 1_000_000;
    if known.validity.is_near_end(time) {
        let expiring = &codes::config::EXPIRING;
        tracing::warn!(
            code = expiring.code,
            next = expiring.next,
            name = known.name,
            "a certificate presented to this node {}",
            known.validity.end(time)
        );
    }
}

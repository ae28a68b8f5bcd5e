//! The cryptography that every TLS connection of a node uses.

use rustls::crypto::CryptoProvider;

/// Returns the rustls provider.
#[must_use]
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; docs/decisions.md says why it is kept"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

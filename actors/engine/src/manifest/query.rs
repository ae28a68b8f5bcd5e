//! The query of a sink's URL may contain a token, so a node never returns it.
//!
//! An export has [`PLACEHOLDER`] in its place. A node reports a [`digest`] of the whole URL, which
//! shows whether a manifest has the stored query.

use sha2::{Digest as _, Sha256};

use crate::sink::settings::RULE_OPTIONS;

/// Replaces the query string of a URL in output. In a manifest, it refers to the stored query string.
pub const PLACEHOLDER: &str = "?REDACTED";

/// Returns the value of a sink's option in the form that may be printed.
#[must_use]
pub fn redact(option: &str, value: &str) -> String {
    match value.split_once('?') {
        Some((url, _)) if url.contains(':') && !RULE_OPTIONS.contains(&option) => {
            format!("{url}{PLACEHOLDER}")
        }
        _ => value.to_owned(),
    }
}

/// Returns the digest of an option's value. The sink's creation time is the salt.
#[must_use]
pub fn digest(created_at: i64, value: &str) -> Vec<u8> {
    let salted = Sha256::new().chain_update(created_at.to_be_bytes());
    salted.chain_update(value).finalize().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_query_of_a_url_is_redacted() {
        assert_eq!(redact("to", "https://h/p?k=1?2"), "https://h/p?REDACTED");
        assert_eq!(redact("to", "https://h/p"), "https://h/p");
        let filter = "public.t: v = 'why?'";
        assert_eq!(redact("filter", filter), filter);
    }

    #[test]
    fn sinks_with_the_same_url_have_different_digests() {
        assert_ne!(digest(1, "https://h?k"), digest(2, "https://h?k"));
        assert_ne!(digest(1, "https://h?k"), digest(1, "https://h?l"));
    }
}

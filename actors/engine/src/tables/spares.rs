//! Spare publications, which take new tables while another transaction has locked a source's publication.
//!
//! From PostgreSQL 15 on, `ALTER PUBLICATION` locks the publication until commit. The event triggers then add a new
//! table to a spare, and the node later moves it.
//!
//! A spare of the publication `p` is named `_spare1_p` to `_spare7_p`, and is older than `p`. It therefore exists at
//! every position at which `p` exists: up to PostgreSQL 17, a slot cannot decode a position at which one of its
//! publications is missing. The name sorts first, so that `pg_dump` keeps that order.

use std::collections::BTreeMap;

/// The number of spares of a publication.
pub const COUNT: u8 = 7;

pub const PREFIX: &str = "_spare";

/// PostgreSQL truncates longer names.
const NAME_BYTES_MAX: usize = 63;

/// Returns the names that the spares of a publication have, or none if they would be too long.
#[must_use]
pub fn spare_names(publication: &str) -> Vec<String> {
    let names = (1..=COUNT).map(|number| format!("{PREFIX}{number}_{publication}"));
    names.filter(|name| name.len() <= NAME_BYTES_MAX).collect()
}

/// Returns the spares of the publication with the given OID: the `candidates` that are older than it.
/// `candidates` are the publications that are named like its spares, by OID.
pub fn spares_among(
    candidates: &BTreeMap<u32, String>,
    publication: u32,
) -> impl Iterator<Item = &str> {
    candidates
        .range(..publication)
        .map(|(_, name)| name.as_str())
}

/// Returns whether an error message names a spare.
#[must_use]
pub fn mentions_spare(message: &str) -> bool {
    let mut words = message.split(|it: char| it != '_' && !it.is_alphanumeric());
    words.any(|word| (1..=COUNT).any(|number| word.starts_with(&format!("{PREFIX}{number}_"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_would_be_truncated_gets_no_spares() {
        assert_eq!(spare_names(&"p".repeat(55)).len(), 7);
        assert!(spare_names(&"p".repeat(56)).is_empty());
    }

    #[test]
    fn a_publication_that_is_newer_is_no_spare() {
        let candidates = [(10, "_spare1_p".to_owned()), (30, "_spare2_p".to_owned())].into();
        assert_eq!(Vec::from_iter(spares_among(&candidates, 20)), ["_spare1_p"]);
    }

    #[test]
    fn only_the_start_of_a_name_marks_a_spare() {
        assert!(mentions_spare(
            "publication \"_spare7_shop\" does not exist"
        ));
        assert!(mentions_spare("Publikation »_spare1_shop« existiert nicht"));
        assert!(!mentions_spare(
            "publication \"my_spare1_shop\" does not exist"
        ));
    }
}

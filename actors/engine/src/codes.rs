//! The catalogue of all error codes, each with its meaning and next step.
//!
//! `pgcapture explain CODE` prints these entries, and errors in every crate refer to them. Codes
//! are stable and are never reused with another meaning. Each family of codes has its own module.

pub mod apply;
pub mod cluster;
pub mod config;
pub mod dump;
mod error_code;
pub mod source_ddl;

pub mod dump_source;
pub mod gateway;
pub mod initial_copy;
pub mod log;
pub mod manifest;
pub mod node;
pub mod pulsar;
pub mod sink;
pub mod source;
pub mod upgrade;
pub mod verify;

pub use self::error_code::ErrorCode;

/// Returns all error codes, grouped by family.
pub fn all() -> impl Iterator<Item = &'static ErrorCode> {
    [
        config::ALL,
        cluster::ALL,
        source::ALL,
        source_ddl::ALL,
        log::ALL,
        pulsar::ALL,
        gateway::ALL,
        dump::ALL,
        dump_source::ALL,
        apply::ALL,
        initial_copy::ALL,
        verify::ALL,
        upgrade::ALL,
        sink::ALL,
        manifest::ALL,
        node::ALL,
    ]
    .into_iter()
    .flatten()
    .copied()
}

/// Looks up a code, case-insensitively and with or without the `PGC-` prefix.
#[must_use]
pub fn find(code: &str) -> Option<&'static ErrorCode> {
    let upper = code.trim().to_ascii_uppercase();
    let wanted = upper.strip_prefix("PGC-").unwrap_or(&upper);
    all().find(|error_code| error_code.code.strip_prefix("PGC-") == Some(wanted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_well_formed() {
        let mut seen = std::collections::BTreeSet::new();
        for error_code in all() {
            assert!(
                seen.insert(error_code.code),
                "{} is defined twice",
                error_code.code
            );
            assert!(error_code.code.starts_with("PGC-"), "{}", error_code.code);
            assert!(
                !error_code.next.is_empty(),
                "{} has no next step",
                error_code.code
            );
        }
    }

    #[test]
    fn code_lookup_ignores_case_and_the_prefix() {
        for error_code in all() {
            assert_eq!(find(&error_code.code.to_lowercase()), Some(error_code));
            assert_eq!(find(&error_code.code.replace("PGC-", "")), Some(error_code));
        }
        assert_eq!(find("PGC-X99"), None);
    }
}

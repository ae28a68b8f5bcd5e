//! Maps pgcapture's stable error codes to gRPC status codes.
//!
//! Services convert a domain error into an error code, a message and a next step. This module alone
//! decides how that appears to clients in any language. An unmapped error code is a bug and becomes
//! INTERNAL.

mod shorten;
mod truncation;

use std::fmt::Display;

use tonic::{Code, Status, metadata::MetadataValue};

pub use self::{shorten::shorten_words, truncation::reason_for_failure};

/// The sizes of a message's two parts on the wire. gRPC's C library limits all headers together to
/// 8 KiB, and replaces a larger status with a transport error.
const WHAT_BYTES_MAX: usize = 5_000;
const NEXT_BYTES_MAX: usize = 2_500;

/// The status metadata key that holds the stable error code.
pub const CODE_KEY: &str = "pgcapture-code";

/// The response header by which a node identifies itself on a Capture call. Other gateways, and nodes
/// of older releases, do not send it.
pub const NODE_KEY: &str = "pgcapture-node";

/// The error codes that may reach a client, other than those covered by `PREFIXES`.
const TABLE: &[(&str, Code)] = &[
    // Unknown URI.
    ("PGC-G01", Code::NotFound),
    // Missing init, duplicate init, invalid parameter, unknown checkpoint.
    ("PGC-G02", Code::InvalidArgument),
    ("PGC-G03", Code::InvalidArgument),
    ("PGC-G04", Code::InvalidArgument),
    ("PGC-G05", Code::InvalidArgument),
    // The position has been deleted by retention.
    ("PGC-G06", Code::OutOfRange),
    // A request or a count exceeds a limit.
    ("PGC-G07", Code::ResourceExhausted),
    ("PGC-G08", Code::ResourceExhausted),
    // The node is draining, or the change log is temporarily unreadable: retry.
    ("PGC-G09", Code::Unavailable),
    ("PGC-G10", Code::Unavailable),
    // An operator moved or removed the subscription: reconnect.
    ("PGC-G11", Code::Aborted),
    // Corrupt data, a store failure, a bug.
    ("PGC-G12", Code::DataLoss),
    ("PGC-G13", Code::Unavailable),
    ("PGC-G14", Code::Internal),
    // Malformed message.
    ("PGC-G15", Code::InvalidArgument),
    // The mode differs from that of the subscription's other sessions.
    ("PGC-G16", Code::FailedPrecondition),
    // Reading a dump range failed; the range is read again.
    ("PGC-G17", Code::Unavailable),
    // Another node owns or owned the subscription: reconnect.
    ("PGC-G18", Code::Unavailable),
    ("PGC-G19", Code::Unavailable),
    // The source's catalog cannot be read: retry.
    ("PGC-G22", Code::Unavailable),
    // A stalled session was ended to free memory: reconnect.
    ("PGC-G23", Code::Unavailable),
    // Node errors: disk, token, names and requests.
    ("PGC-N01", Code::Unavailable),
    ("PGC-N04", Code::Unavailable),
    ("PGC-N08", Code::Unauthenticated),
    ("PGC-N10", Code::NotFound),
    ("PGC-N11", Code::AlreadyExists),
    ("PGC-N12", Code::InvalidArgument),
    ("PGC-N15", Code::DataLoss),
    // The node that must handle the request is unreachable: retry.
    ("PGC-N18", Code::Unavailable),
    // The console does not accept the request's host name, origin or transport.
    ("PGC-N21", Code::PermissionDenied),
    ("PGC-N22", Code::FailedPrecondition),
    // Cluster errors: no quorum, size limit exceeded, name already taken, invalid change.
    ("PGC-R01", Code::Unavailable),
    ("PGC-R02", Code::ResourceExhausted),
    ("PGC-R05", Code::AlreadyExists),
    ("PGC-R08", Code::FailedPrecondition),
    // The node is starting: use another node, or retry shortly.
    ("PGC-R09", Code::Unavailable),
    ("PGC-R18", Code::ResourceExhausted),
    // Dump errors: invalid requests, conflicts and missing objects.
    ("PGC-E02", Code::InvalidArgument),
    ("PGC-E03", Code::InvalidArgument),
    ("PGC-E04", Code::AlreadyExists),
    ("PGC-E05", Code::NotFound),
    ("PGC-E07", Code::InvalidArgument),
    ("PGC-E14", Code::NotFound),
    ("PGC-E15", Code::NotFound),
    ("PGC-E16", Code::InvalidArgument),
    ("PGC-E25", Code::NotFound),
    ("PGC-E37", Code::InvalidArgument),
    ("PGC-E38", Code::InvalidArgument),
    // The controller, the store or the dump source is unavailable: retry.
    ("PGC-E11", Code::Unavailable),
    ("PGC-E12", Code::Unavailable),
    ("PGC-E13", Code::Internal),
    ("PGC-E20", Code::Unavailable),
    ("PGC-E30", Code::Unavailable),
    ("PGC-E31", Code::Unavailable),
    // Another gateway is reading the subscription: retry after it has stopped.
    ("PGC-P09", Code::Unavailable),
    // The replica is already being verified, or does not replicate the table.
    ("PGC-V03", Code::Aborted),
    ("PGC-V04", Code::NotFound),
    // No upgrade exists, the upgrade is at another step, or a database or pooler fails a
    // precondition.
    ("PGC-U01", Code::NotFound),
    ("PGC-U02", Code::Aborted),
    ("PGC-U06", Code::FailedPrecondition),
    ("PGC-U09", Code::FailedPrecondition),
    // Sink errors: an invalid option, a destination that is not allowed, an unknown or taken name.
    ("PGC-K01", Code::InvalidArgument),
    ("PGC-K02", Code::PermissionDenied),
    ("PGC-K03", Code::NotFound),
    ("PGC-K04", Code::AlreadyExists),
    // The sink's target, stream or node is unavailable: retry.
    ("PGC-K05", Code::Unavailable),
    ("PGC-K15", Code::Unavailable),
    ("PGC-K18", Code::Unavailable),
    // The subscription belongs to a logical replica.
    ("PGC-A15", Code::FailedPrecondition),
    // An untrusted role owns a part of the schema `pgcapture`.
    ("PGC-A20", Code::FailedPrecondition),
    // The change log cannot be moved.
    ("PGC-L11", Code::FailedPrecondition),
    // A secret cannot be read.
    ("PGC-C007", Code::FailedPrecondition),
    // A secret is not in the allowlist for commands.
    ("PGC-C010", Code::PermissionDenied),
    // A plaintext call to a node that requires TLS, or a missing role.
    ("PGC-C011", Code::Unauthenticated),
    ("PGC-C013", Code::PermissionDenied),
];

/// Prefixes of the error codes for sources, dumps, topics, verification and sinks. They default to
/// FAILED_PRECONDITION, because an operator must fix the problem in PostgreSQL, Pulsar or a target.
const PREFIXES: [&str; 5] = ["PGC-S", "PGC-E", "PGC-P", "PGC-V", "PGC-K"];

/// Returns the gRPC status code for a stable error code.
#[must_use]
pub fn grpc_code(code: &str) -> Code {
    TABLE
        .iter()
        .find(|(known, _)| *known == code)
        .map_or_else(|| family_code(code), |(_, grpc_code)| *grpc_code)
}

fn family_code(code: &str) -> Code {
    if PREFIXES.iter().any(|prefix| code.starts_with(prefix)) {
        Code::FailedPrecondition
    } else {
        Code::Internal
    }
}

/// Builds the status for an error, with the message `PGC-G01: what happened; next: what to do`.
#[must_use]
pub fn status(code: &'static str, what: impl Display, next: &str) -> Status {
    let what = shorten::for_header(&what.to_string(), WHAT_BYTES_MAX);
    let next = shorten::for_header(next, NEXT_BYTES_MAX);
    let mut status = Status::new(grpc_code(code), format!("{code}: {what}; next: {next}"));
    status
        .metadata_mut()
        .insert(CODE_KEY, MetadataValue::from_static(code));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_codes_are_unique() {
        let mut codes: Vec<_> = TABLE.iter().map(|(code, _)| *code).collect();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), TABLE.len());
    }

    #[test]
    fn a_status_that_quotes_a_huge_input_fits_into_the_headers() {
        for part in ["x", "ä ", "\" "] {
            let name = part.repeat(100_000);
            let status = status("PGC-G01", format!("\"{name}\" is unknown"), &name);
            assert!(status.message().contains("\" is unknown; next: "));
            let response = status.into_http::<()>();
            assert!(response.headers()["grpc-message"].len() < 7_600);
        }
    }

    #[test]
    fn a_status_contains_the_code_reason_and_next_step() {
        let status = status("PGC-G01", "unknown uri \"x\"", "list the streams");
        assert_eq!(status.code(), Code::NotFound);
        assert_eq!(
            status.message(),
            "PGC-G01: unknown uri \"x\"; next: list the streams"
        );
        assert_eq!(status.metadata().get(CODE_KEY).unwrap(), "PGC-G01");
        assert_eq!(grpc_code("PGC-X99"), Code::Internal);
    }
}

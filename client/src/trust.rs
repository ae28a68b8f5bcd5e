//! Diagnoses TLS failures: whether a certificate caused a call to fail, and whose certificate it
//! was.
//!
//! A node rejects a client certificate only after the client has finished its part of the
//! handshake. The connection therefore succeeds and the first call on it fails. HTTP/2 preserves at
//! most the text of the reason. If even that is missing, the error names the certificate as a
//! possible cause.
//!
//! This module inspects only error messages, never certificates.

use std::error::Error as _;

use tonic::{Status, transport::Endpoint};

use crate::error::Error;

/// Substrings of the TLS library's errors when either side rejects a certificate.
const CERT_ERROR_PATTERNS: [&str; 2] = ["invalid peer certificate", "received fatal alert"];

/// Hint that is appended if a TLS connection broke without a reason.
const CLIENT_CERT_HINT: &str = "a node closes the connection this way when it rejects this client's certificate; if \
                       its [tls] client_ca is set, pass a certificate from that CA with identity_files";

/// Describes the certificate rejection that caused a call to fail, if any.
///
/// Only the status's source is inspected, which is set for transport errors. A status that the node
/// returned has no source, and its message may be about other nodes' certificates.
pub(crate) fn cert_rejection(status: &Status) -> Option<String> {
    rejection_in(status.source()?)
}

fn rejection_in(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    let mut cause = Some(error);
    let mut innermost = None;
    while let Some(error) = cause {
        let text = error.to_string();
        let found = CERT_ERROR_PATTERNS
            .iter()
            .find_map(|words| text.find(words));
        // Keep the innermost match, because outer errors repeat it with extra text.
        innermost = found
            .and_then(|at| text.get(at..).map(str::to_owned))
            .or(innermost);
        cause = error.source();
    }
    let output = innermost?;
    Some(match output.strip_prefix("received fatal alert: ") {
        Some(alert) => format!("the node rejected this client's certificate ({alert})"),
        None => output.replacen("peer certificate", "certificate of the node", 1),
    })
}

/// Converts a failure to connect into an `Error`.
pub(crate) fn connect_error(endpoint: &Endpoint, source: tonic::transport::Error) -> Error {
    let name = endpoint.uri().to_string();
    match rejection_in(&source) {
        Some(reason) => Error::Untrusted {
            endpoint: name,
            reason,
        },
        None => Error::Connect {
            endpoint: name,
            source,
        },
    }
}

/// Converts the status of a call that failed before any response into an `Error`.
pub(crate) fn open_error(endpoint: &Endpoint, status: Status) -> Error {
    if let Some(reason) = cert_rejection(&status) {
        return Error::Untrusted {
            endpoint: endpoint.uri().to_string(),
            reason,
        };
    }
    let is_broken = status.source().is_some();
    let is_secure = endpoint.uri().scheme_str() == Some("https");
    if is_broken && is_secure {
        return Error::Status {
            code: status.code(),
            message: format!("{}; {CLIENT_CERT_HINT}", status.message()),
        };
    }
    status.into()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn error_text(endpoint: &'static str, cause: &str) -> String {
        let status = Status::from_error(Box::new(io::Error::other(cause.to_owned())));
        open_error(&Endpoint::from_static(endpoint), status).to_string()
    }

    #[test]
    fn a_rejected_certificate_is_reported_with_the_next_step() {
        let output = error_text("https://n1:7700", "received fatal alert: UnknownCA");
        assert!(
            output.contains("this client's certificate (UnknownCA)"),
            "{output}"
        );
        assert!(output.contains("next: "), "{output}");
        let output = error_text("https://n1:7700", "invalid peer certificate: UnknownIssuer");
        assert!(
            output.contains("invalid certificate of the node: UnknownIssuer"),
            "{output}"
        );
    }

    #[test]
    fn an_unexplained_tls_disconnect_hints_at_the_client_certificate() {
        assert!(error_text("https://n1:7700", "broken pipe").contains("identity_files"));
        assert!(!error_text("http://n1:7700", "broken pipe").contains("identity_files"));
        let response = Status::unavailable("node is draining");
        let response = open_error(&Endpoint::from_static("https://n1:7700"), response);
        assert!(!response.to_string().contains("identity_files"));
        let response = Status::unavailable("n2 does not answer: invalid peer certificate: Expired");
        assert_eq!(
            cert_rejection(&response),
            None,
            "the error is about another node"
        );
    }
}

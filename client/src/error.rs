//! The client's error types.
//!
//! Permanent errors from the gateway are returned. Streams retry all other errors internally and
//! return them only if a retry limit is set. Errors never contain row values or tokens.

use std::{io, path::PathBuf, time::Duration};

use tonic::Code;

use crate::decode::DecodeError;

/// A gap reported by the gateway: a range of the stream in which changes may be lost for good.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Gap {
    /// The start of the gap.
    pub from: crate::Lsn,
    /// The end of the gap, or `None` if it is not known yet.
    pub to: Option<crate::Lsn>,
    /// A stable identifier of the cause, such as `slot_lost`.
    pub reason: String,
    /// A human-readable explanation.
    pub detail: String,
    /// For the reason `history_diverged`, the number of delivered transactions that the server has
    /// lost. `None` if they could not be counted, and for every other reason.
    pub undone_transactions: Option<u64>,
}

/// An error returned by the client.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An option is invalid. Nothing was sent.
    #[error("invalid option: {0}")]
    Config(String),
    /// A file named in the options cannot be read.
    #[error("cannot read {path}")]
    File {
        /// The file's path.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// Connecting to a node failed.
    #[error("cannot connect to {endpoint}")]
    Connect {
        /// The node's address.
        endpoint: String,
        /// The transport error.
        #[source]
        source: tonic::transport::Error,
    },
    /// The node rejected this client's certificate, or the client rejected the node's.
    #[error(
        "certificate verification between {endpoint} and this client failed: {reason}; next: trust the CA \
         that issued the node's certificate (ca_file), and present a client certificate from the CA in the \
         node's [tls] client_ca (identity_files); `pgcapture cert issue NAME --client` creates one"
    )]
    Untrusted {
        /// The node's address.
        endpoint: String,
        /// Which side rejected the other's certificate, and why.
        reason: String,
    },
    /// The gateway returned a gRPC error status.
    #[error("the gateway returned {code:?}: {message}")]
    Status {
        /// The gRPC status code.
        code: Code,
        /// The gateway's error message.
        message: String,
    },
    /// The gateway sent a malformed message. Retrying would not help.
    #[error("the gateway sent a malformed message: {0}")]
    Protocol(&'static str),
    /// A row cannot be decoded into its Rust type.
    ///
    /// The row was not acknowledged and the stream has ended. The next stream receives the row
    /// again, and fails again unless [`skip_undecodable`](crate::Subscribe::skip_undecodable) is
    /// set.
    #[error(transparent)]
    Decode(#[from] DecodeError),
    /// The gateway reported a gap, and the consumer did not choose to continue.
    #[error("changes from {} on may be missing: {}", .0.from, .0.reason)]
    Gap(Gap),
    /// A handler panicked; its change was not acknowledged.
    #[error("a handler panicked")]
    HandlerPanicked,
    /// The stream was stopped or dropped.
    #[error("the stream is closed")]
    Closed,
    /// An operation timed out.
    #[error("timed out after {after:?} waiting for {what}")]
    Timeout {
        /// The operation that timed out.
        what: &'static str,
        /// The timeout.
        after: Duration,
    },
}

impl Error {
    /// Whether retrying the operation may succeed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            // `Untrusted` is retryable because certificate files are reread for every connection.
            Self::Connect { .. } | Self::Untrusted { .. } | Self::Timeout { .. } => true,
            Self::Status { code, .. } => !is_permanent(*code),
            Self::Config(_)
            | Self::File { .. }
            | Self::Protocol(_)
            | Self::Decode(_)
            | Self::Gap(_)
            | Self::HandlerPanicked
            | Self::Closed => false,
        }
    }

    /// The gRPC status code, if the gateway returned one.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        if let Self::Status { code, .. } = self {
            Some(*code)
        } else {
            None
        }
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        Self::Status {
            code: status.code(),
            message: status.message().to_owned(),
        }
    }
}

/// Whether a status is permanent, so that a retry would get the same response.
fn is_permanent(code: Code) -> bool {
    matches!(
        code,
        Code::InvalidArgument
            | Code::NotFound
            | Code::OutOfRange
            | Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unimplemented
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_non_retryable_statuses_end_a_stream() {
        let status = |code| Error::Status {
            code,
            message: String::new(),
        };
        assert!(status(Code::Unavailable).is_retryable());
        assert!(status(Code::ResourceExhausted).is_retryable());
        assert!(!status(Code::NotFound).is_retryable());
        assert!(!status(Code::OutOfRange).is_retryable());
        assert_eq!(status(Code::NotFound).code(), Some(Code::NotFound));
        assert!(!Error::Closed.is_retryable());
    }
}

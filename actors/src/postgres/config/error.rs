//! Connection string errors.

use pgcapture_engine::codes::{ErrorCode, source};

/// An invalid connection string. Never contains a password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Neither a PostgreSQL URL nor `name=value` pairs.
    #[error(
        "an address must be a URL that starts with postgres:// or postgresql://, or name=value pairs"
    )]
    Form,
    #[error("the address has no user")]
    NoUser,
    #[error("a port is not a number from 1 to 65535")]
    Port,
    /// An `@` after the host: most likely a password that was not percent-encoded.
    #[error("there is an @ after the host; in a password, write %2F for /, %3F for ?, %40 for @")]
    BareAt,
    /// Malformed `name=value` pairs.
    #[error("\"=\" is missing after a name, or a quote is not closed; write name='a value'")]
    Pairs,
    /// There must be one port per host, or a single port for all.
    #[error("{hosts} hosts but {ports} ports")]
    PortCount { hosts: usize, ports: usize },
    /// There must be one `hostaddr` entry per host.
    #[error("{hosts} hosts but {addresses} in hostaddr")]
    AddressCount { hosts: usize, addresses: usize },
    /// A `%` is not followed by two hexadecimal digits, or the decoded bytes are not UTF-8.
    #[error("the {0} is not percent-encoded UTF-8")]
    Encoding(&'static str),
    #[error("unknown parameter \"{0}\"")]
    UnknownParameter(String),
    #[error("{name} cannot be \"{value}\"; expected {expected}")]
    BadValue {
        name: &'static str,
        value: String,
        expected: &'static str,
    },
    /// A libpq parameter that is not implemented and cannot be safely ignored.
    #[error("{name} is not supported: {reason}")]
    Unsupported {
        name: &'static str,
        /// The reason, and what to do instead.
        reason: &'static str,
    },
    /// Two parameters that contradict each other.
    #[error("{0}")]
    Conflict(&'static str),
}

impl ConfigError {
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        &source::BAD_URL
    }
}

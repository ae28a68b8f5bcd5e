//! PostgreSQL errors, their error codes and their retry policies.
//!
//! Every error has a stable code, a suggested next step and a [`RetryPolicy`]. Server errors are
//! classified mainly by SQLSTATE and by the name of the server routine, which are the same in every
//! server language. Some cases also match the English message text. The message is passed on
//! unchanged.

use std::{io, time::Duration};

use pgcapture_engine::{
    codes::{ErrorCode, source},
    tables::spares::mentions_spare,
};

/// How the owner of a pipeline should react to an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// Transient: retry after a back-off.
    Retry,
    /// The connection or stream is lost, and nothing else is known to be wrong. Rebuild the
    /// pipeline from the tail of the change log.
    Rebuild,
    /// Persists until an operator acts. Report it and retry infrequently.
    AskOperator,
    /// Changes are lost or would be lost. Stop until an operator decides how to continue.
    Halt,
}

/// An `ErrorResponse` from the server.
#[derive(Clone, Debug, Default, PartialEq, Eq, thiserror::Error)]
#[error("{message}{}{} (SQLSTATE {sqlstate})", dash(detail), dash(self.advice()))]
pub struct ServerError {
    /// The five-character SQLSTATE code.
    pub sqlstate: String,
    /// `ERROR`, `FATAL`, `PANIC`; never translated.
    pub severity: String,
    /// The primary message, in the server's language.
    pub message: String,
    /// May be empty.
    pub detail: String,
    /// May be empty.
    pub hint: String,
    /// The server function that raised the error; never translated.
    pub routine: String,
    /// The schema of the affected table; may be empty.
    pub schema: String,
    /// The affected table; may be empty.
    pub table: String,
}

fn dash(text: &str) -> String {
    match text {
        "" => String::new(),
        text => format!("; {text}"),
    }
}

/// An error from PostgreSQL or from the connection to it.
#[derive(Debug, thiserror::Error)]
pub enum PgError {
    /// No host could be reached.
    #[error("cannot connect to {target}")]
    Connect {
        /// The hosts that were tried.
        target: String,
        /// The error for the last host.
        #[source]
        source: io::Error,
    },
    /// A host did not complete the connection in time.
    #[error("connecting to {target} timed out after {} s", waited.as_secs())]
    ConnectTimeout { target: String, waited: Duration },
    /// The server has the wrong role, for example a standby when a slot must be read.
    #[error("{target} {found}")]
    WrongServerRole {
        target: String,
        /// Describes the server's actual role.
        found: &'static str,
    },
    /// TLS was requested but could not be established.
    #[error("TLS with {target} failed: {what}")]
    Tls { target: String, what: String },
    #[error("{target} requires a password, but none is configured")]
    NoPassword { target: String },
    /// The authentication method is unsupported, or the server failed to authenticate itself.
    #[error("authentication failed: {0}")]
    Authentication(String),
    /// The server reported an error.
    #[error("PostgreSQL: {0}")]
    Server(Box<ServerError>),
    #[error("the connection to PostgreSQL was lost")]
    Io(#[source] io::Error),
    /// The server closed the connection without an error message.
    #[error("PostgreSQL closed the connection")]
    Closed,
    /// An expected response did not arrive in time.
    #[error("timed out: PostgreSQL sent nothing for {} s", waited.as_secs())]
    IdleTimeout { waited: Duration },
    /// A protocol violation.
    #[error("PostgreSQL protocol error: {0}")]
    Protocol(String),
    /// One message is larger than the configured limit.
    #[error("PostgreSQL sent a message of {bytes} bytes; the limit is {limit}")]
    MessageTooLarge { bytes: usize, limit: usize },
    /// A check before or during reading failed.
    #[error("{what}")]
    Check {
        error_code: &'static ErrorCode,
        /// A description that names the affected objects.
        what: String,
    },
}

impl PgError {
    #[must_use]
    pub fn check(error_code: &'static ErrorCode, what: impl Into<String>) -> Self {
        Self::Check {
            error_code,
            what: what.into(),
        }
    }

    #[must_use]
    pub fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Connect { .. } | Self::ConnectTimeout { .. } => &source::UNREACHABLE,
            Self::WrongServerRole { .. } => &source::READ_ONLY,
            Self::Tls { .. } => &source::TLS_FAILED,
            Self::NoPassword { .. } | Self::Authentication(_) => &source::LOGIN_REFUSED,
            Self::Server(error) => error.error_code(),
            Self::Io(_) | Self::Closed | Self::IdleTimeout { .. } => &source::CONNECTION_LOST,
            Self::Protocol(_) => &source::PROTOCOL_BROKEN,
            Self::MessageTooLarge { .. } => &source::MESSAGE_TOO_LARGE,
            Self::Check { error_code, .. } => error_code,
        }
    }

    /// Returns the stable code, such as `PGC-S05`.
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.error_code().code
    }

    /// Returns the suggested next step for the operator.
    #[must_use]
    pub fn next_step(&self) -> &'static str {
        self.error_code().next
    }

    #[must_use]
    pub fn retry_policy(&self) -> RetryPolicy {
        retry_policy_of(self.error_code())
    }

    /// Returns the server's error, if this is one.
    #[must_use]
    pub fn server_error(&self) -> Option<&ServerError> {
        match self {
            Self::Server(error) => Some(error),
            Self::Connect { .. }
            | Self::ConnectTimeout { .. }
            | Self::WrongServerRole { .. }
            | Self::Tls { .. }
            | Self::NoPassword { .. }
            | Self::Authentication(_)
            | Self::Io(_)
            | Self::Closed
            | Self::IdleTimeout { .. }
            | Self::Protocol(_)
            | Self::MessageTooLarge { .. }
            | Self::Check { .. } => None,
        }
    }

    #[must_use]
    pub fn has_sqlstate(&self, sqlstate: &str) -> bool {
        self.server_error()
            .is_some_and(|error| error.sqlstate == sqlstate)
    }

    #[must_use]
    pub fn is_insufficient_privilege(&self) -> bool {
        self.has_sqlstate("42501")
    }

    /// Returns whether the statement has ended at a lock timeout or in a deadlock.
    #[must_use]
    pub fn is_lock_conflict(&self) -> bool {
        self.has_sqlstate("55P03") || self.has_sqlstate("40P01")
    }

    /// Returns whether another transaction has changed the same catalog row first. `GRANT` and the statements
    /// on functions take no lock that prevents this. The message is an internal one, and is never translated.
    #[must_use]
    pub fn is_catalog_conflict(&self) -> bool {
        self.server_error().is_some_and(|error| {
            error.sqlstate == "XX000" && error.message.starts_with("tuple concurrently")
        })
    }
}

/// The beginnings of the server routines that fail when logical decoding sees an inconsistent catalog.
const DECODING_ROUTINES: [&str; 3] = ["RelidByRelfilen", "RelationBuildTupleDesc", "ReorderBuffer"];

impl ServerError {
    /// Returns the server's hint. A hint to turn off row-level security is replaced with the advice to
    /// grant `BYPASSRLS`.
    fn advice(&self) -> &str {
        match self.routine.as_str() {
            "check_enable_rls" => "the role needs BYPASSRLS: ALTER ROLE … BYPASSRLS",
            _ => &self.hint,
        }
    }

    /// Maps the server error to an error code.
    pub(crate) fn error_code(&self) -> &'static ErrorCode {
        let class = self.sqlstate.get(..2).unwrap_or_default();
        let mentions = |text: &str| self.message.contains(text) || self.detail.contains(text);
        let routine = self.routine.as_str();
        match (self.sqlstate.as_str(), class) {
            (_, "28") => &source::LOGIN_REFUSED,
            ("3D000", _) => &source::DATABASE_MISSING,
            ("42501", _)
                if routine.contains("WalS")
                    || mentions("replication")
                    || mentions("WAL sender") =>
            {
                &source::NO_REPLICATION_PRIVILEGE
            }
            ("42501", _) => &source::PRIVILEGE_MISSING,
            ("55000", _) if routine.contains("Requirements") || mentions("wal_level") => {
                &source::WAL_LEVEL
            }
            ("55000", _) if mentions("not created in this database") => {
                &source::SLOT_OTHER_DATABASE
            }
            ("55000", _) if routine.contains("Slot") || mentions("slot") => {
                &source::SLOT_INVALIDATED
            }
            ("58P01", _) if mentions("WAL segment") => &source::SLOT_INVALIDATED,
            // Other limits, such as temp_file_limit, share this SQLSTATE.
            ("53400", _) if routine.contains("Slot") || mentions("slot") => &source::NO_FREE_SLOT,
            ("53300", _) if mentions("max_wal_senders") => &source::NO_FREE_WALSENDER,
            ("55006", _) => &source::SLOT_IN_USE,
            // A spare publication was dropped. Retry, because the next attempt reads only the spares that remain.
            ("42704", _) if mentions_spare(&self.message) => &source::SERVER_UNAVAILABLE,
            ("42704", _) if routine.contains("ublication") || mentions("publication") => {
                &source::PUBLICATION_MISSING
            }
            ("42704", _) if routine.contains("Slot") || mentions("slot") => &source::SLOT_MISSING,
            ("42710", _) if routine.contains("Slot") || mentions("slot") => &source::SLOT_EXISTS,
            ("XX000", _) if DECODING_ROUTINES.iter().any(|it| routine.starts_with(it)) => {
                &source::UNDECODABLE
            }
            (_, "57" | "08" | "53" | "58") => &source::SERVER_UNAVAILABLE,
            ("40001" | "40P01", _) => &source::SERVER_UNAVAILABLE,
            _ => &source::REFUSED,
        }
    }
}

fn retry_policy_of(error_code: &'static ErrorCode) -> RetryPolicy {
    if source::RETRY.contains(&error_code.code) {
        RetryPolicy::Retry
    } else if source::REBUILD.contains(&error_code.code) {
        RetryPolicy::Rebuild
    } else if source::HALT.contains(&error_code.code) {
        RetryPolicy::Halt
    } else {
        RetryPolicy::AskOperator
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(sqlstate: &str, routine: &str, message: &str) -> PgError {
        PgError::Server(Box::new(ServerError {
            sqlstate: sqlstate.to_owned(),
            routine: routine.to_owned(),
            message: message.to_owned(),
            ..ServerError::default()
        }))
    }

    #[test]
    fn a_translated_message_keeps_its_code() {
        for (sqlstate, routine, message, code) in [
            (
                "55000",
                "CheckLogicalDecodingRequirements",
                "…",
                &source::WAL_LEVEL,
            ),
            (
                "42704",
                "ReplicationSlotAcquire",
                "…",
                &source::SLOT_MISSING,
            ),
            (
                "42704",
                "get_publication_oid",
                "…",
                &source::PUBLICATION_MISSING,
            ),
            ("55006", "ReplicationSlotAcquire", "…", &source::SLOT_IN_USE),
            ("53400", "ReplicationSlotCreate", "…", &source::NO_FREE_SLOT),
            ("53400", "FileWrite", "…", &source::SERVER_UNAVAILABLE),
            ("28P01", "auth_failed", "…", &source::LOGIN_REFUSED),
            (
                "57P01",
                "ProcessInterrupts",
                "…",
                &source::SERVER_UNAVAILABLE,
            ),
            ("42601", "scanner_yyerror", "…", &source::REFUSED),
        ] {
            assert_eq!(server(sqlstate, routine, message).error_code(), code);
        }
    }

    #[test]
    fn a_missing_slot_halts_and_a_lost_connection_does_not() {
        assert_eq!(PgError::Closed.retry_policy(), RetryPolicy::Rebuild);
        assert_eq!(server("57P03", "", "").retry_policy(), RetryPolicy::Retry);
        assert_eq!(
            server("42704", "ReplicationSlotAcquire", "").retry_policy(),
            RetryPolicy::Halt
        );
        assert_eq!(
            server("28P01", "", "").retry_policy(),
            RetryPolicy::AskOperator
        );
    }
}

//! Errors of the initial copy.

use std::io;

use pgcapture_engine::codes::{ErrorCode, apply::RECOPY_REJECTED, initial_copy as codes, node};

use crate::postgres::PgError;

/// Parts of PostgreSQL's messages for text that it cannot convert. Its programs do not print the SQLSTATE.
const CONVERSION_ERRORS: [&str; 2] = [
    "invalid byte sequence for encoding",
    "has no equivalent in encoding",
];

/// Why a copy failed. Messages contain no secrets and no rejected rows, but the server's text may quote a value.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The source returned an error, or the connection to it failed.
    #[error("source database: cannot {doing}")]
    Source {
        /// The operation that failed.
        doing: String,
        #[source]
        source: PgError,
    },
    /// The replica returned an error, or the connection to it failed.
    #[error("replica database: cannot {doing}")]
    Target {
        /// The operation that failed.
        doing: String,
        #[source]
        source: PgError,
    },
    /// A PostgreSQL client program failed.
    #[error("{program} failed: {output}")]
    Program {
        program: &'static str,
        /// The program's error output, abridged if it is long.
        output: String,
    },
    /// A temporary file could not be used.
    #[error("cannot {action}")]
    Io {
        /// The operation that failed.
        action: String,
        #[source]
        source: io::Error,
    },
    /// A precondition of the copy is not met.
    #[error("{what}")]
    Check {
        error_code: &'static ErrorCode,
        /// A description that names the affected objects.
        what: String,
    },
}

/// Removes the detail of a constraint violation, which shows the row or its key.
pub(super) fn without_row(mut error: PgError) -> PgError {
    if let PgError::Server(server) = &mut error
        && server.sqlstate.starts_with("23")
    {
        server.detail.clear();
    }
    error
}

impl CopyError {
    pub(crate) fn check(error_code: &'static ErrorCode, what: impl Into<String>) -> Self {
        Self::Check {
            error_code,
            what: what.into(),
        }
    }

    pub(in crate::postgres) fn on_source(doing: impl Into<String>) -> impl FnOnce(PgError) -> Self {
        move |source| Self::Source {
            doing: doing.into(),
            source,
        }
    }

    pub(in crate::postgres) fn on_target(doing: impl Into<String>) -> impl FnOnce(PgError) -> Self {
        move |source| Self::Target {
            doing: doing.into(),
            source: without_row(source),
        }
    }

    /// Returns whether the replica rejected rows because its table has different columns, types or
    /// constraints.
    #[must_use]
    pub fn is_table_different(&self) -> bool {
        // The server reports a binary value of the wrong type as a protocol violation.
        const SQLSTATES: [&str; 5] = ["22", "23", "42703", "42804", "08P01"];
        let Self::Target { source, .. } = self else {
            return self.error_code().code == RECOPY_REJECTED.code;
        };
        let error = source.server_error();
        error.is_some_and(|error| SQLSTATES.iter().any(|it| error.sqlstate.starts_with(it)))
    }

    #[must_use]
    pub fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Source { source, .. } | Self::Target { source, .. } => source.error_code(),
            Self::Program { output, .. }
                if CONVERSION_ERRORS.iter().any(|it| output.contains(it)) =>
            {
                &codes::DEFINITION_NOT_UTF8
            }
            Self::Program { .. } => &codes::SCHEMA_UNREADABLE,
            Self::Io { .. } => &node::STORE_FAILED,
            Self::Check { error_code, .. } => error_code,
        }
    }
}

//! Why a copy failed, and what it means.

use std::io;

use pgcapture_engine::codes::{Explanation, initial_copy as codes, node};

use crate::postgres::PgError;

/// Why a copy failed. No text of it holds a row or a secret.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The source refused, or was lost.
    #[error("the source did not let us {doing}")]
    Source {
        /// What was tried.
        doing: String,
        /// Why it failed.
        #[source]
        source: PgError,
    },
    /// The replica refused, or was lost.
    #[error("the replica did not let us {doing}")]
    Target {
        /// What was tried.
        doing: String,
        /// Why it failed.
        #[source]
        source: PgError,
    },
    /// A program of PostgreSQL failed.
    #[error("{program} failed: {output}")]
    Program {
        /// Which.
        program: &'static str,
        /// The end of what it wrote.
        output: String,
    },
    /// A temporary file could not be used.
    #[error("cannot {action}")]
    Io {
        /// What was tried.
        action: String,
        /// What the system said.
        #[source]
        source: io::Error,
    },
    /// Something cannot work as it is.
    #[error("{what}")]
    Check {
        /// Its meaning.
        explanation: &'static Explanation,
        /// What was found, with names.
        what: String,
    },
}

impl CopyError {
    /// Makes the error of something that cannot work.
    pub(super) fn check(explanation: &'static Explanation, what: impl Into<String>) -> Self {
        Self::Check {
            explanation,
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
            source,
        }
    }

    /// Tells whether the replica refuses rows because its table has other columns, types or constraints.
    #[must_use]
    pub fn is_table_different(&self) -> bool {
        // A binary value of another type is a protocol violation to the server.
        const SQLSTATES: [&str; 5] = ["22", "23", "42703", "42804", "08P01"];
        let Self::Target { source, .. } = self else {
            return false;
        };
        let error = source.server_error();
        error.is_some_and(|error| SQLSTATES.iter().any(|it| error.sqlstate.starts_with(it)))
    }

    /// Returns what it means.
    #[must_use]
    pub fn explanation(&self) -> &'static Explanation {
        match self {
            Self::Source { source, .. } | Self::Target { source, .. } => source.explanation(),
            Self::Program { .. } => &codes::SCHEMA_UNREADABLE,
            Self::Io { .. } => &node::STORE_FAILED,
            Self::Check { explanation, .. } => explanation,
        }
    }
}

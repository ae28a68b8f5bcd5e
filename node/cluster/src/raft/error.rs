//! Errors in starting or changing the Raft group.

use std::io;

use pgcapture_engine::codes::{self, ErrorCode};

use crate::store::StoreError;

/// An error in starting or changing the Raft group.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An error with a pgcapture error code.
    #[error("{}: {text}", error_code.code)]
    Coded {
        error_code: &'static ErrorCode,
        /// The details of this occurrence.
        text: String,
    },
}

impl RaftError {
    /// Returns the error code, with its meaning and next step.
    #[must_use]
    pub const fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Store(error) => error.error_code(),
            Self::Coded { error_code, .. } => error_code,
        }
    }

    /// Returns the message without the error code, for callers that display the code separately.
    #[must_use]
    pub fn text(&self) -> String {
        let text = self.to_string();
        let text = text.strip_prefix(self.error_code().code).unwrap_or(&text);
        text.strip_prefix(": ").unwrap_or(text).to_owned()
    }

    pub(super) fn broken(what: impl std::fmt::Display) -> Self {
        Self::Coded {
            error_code: &codes::node::STORE_FAILED,
            text: what.to_string(),
        }
    }
}

impl From<io::Error> for RaftError {
    fn from(error: io::Error) -> Self {
        Self::broken(error)
    }
}

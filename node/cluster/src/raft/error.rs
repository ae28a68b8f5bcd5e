//! Errors in starting or changing the Raft group.

use std::io;

use pgcapture_engine::codes::{self, Explanation};

use crate::store::StoreError;

/// An error in starting or changing the Raft group.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    #[error(transparent)]
    Store(#[from] StoreError),
    /// An error with a pgcapture error code.
    #[error("{}: {text}", explanation.code)]
    Coded {
        explanation: &'static Explanation,
        /// The details of this occurrence.
        text: String,
    },
}

impl RaftError {
    /// Returns the error code, with its meaning and next step.
    #[must_use]
    pub const fn explanation(&self) -> &'static Explanation {
        match self {
            Self::Store(error) => error.explanation(),
            Self::Coded { explanation, .. } => explanation,
        }
    }

    /// Returns the message without the error code, for callers that display the code separately.
    #[must_use]
    pub fn text(&self) -> String {
        let text = self.to_string();
        let text = text.strip_prefix(self.explanation().code).unwrap_or(&text);
        text.strip_prefix(": ").unwrap_or(text).to_owned()
    }

    pub(super) fn broken(what: impl std::fmt::Display) -> Self {
        Self::Coded {
            explanation: &codes::node::STORE_FAILED,
            text: what.to_string(),
        }
    }
}

impl From<io::Error> for RaftError {
    fn from(error: io::Error) -> Self {
        Self::broken(error)
    }
}

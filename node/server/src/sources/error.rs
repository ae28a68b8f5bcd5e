//! Errors and diagnostics of sources, with their error codes and next steps.

use std::{fmt::Display, str::FromStr};

use pgcapture_actors::{
    agent::{HostError, Trouble},
    causes::with_causes,
    consensus::ProposeError,
    log::LogError,
    postgres::PgError,
};
use pgcapture_engine::{
    cluster::{Refusal, ReplicaRefusal},
    codes::{self, Explanation},
};

/// Why an operation on a source failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SourceError {
    /// The cluster state rejected the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The request is invalid.
    #[error("{text}")]
    Invalid {
        /// Describes what to correct.
        text: String,
    },
    /// PostgreSQL returned an error or is unreachable.
    #[error("{text}")]
    Postgres {
        explanation: &'static Explanation,
        text: String,
    },
    /// Checks failed, and the problems must be fixed first.
    #[error("{text}")]
    Checks {
        /// The error code of the first failed check.
        explanation: &'static Explanation,
        /// Describes all failed checks.
        text: String,
        /// The next step for the first failed check.
        next: String,
    },
    /// There is no gap to accept.
    #[error("source \"{name}\" has not halted at a gap: it is {state}")]
    NoGap {
        name: String,
        /// The source's current state.
        state: &'static str,
    },
    /// The command was not committed.
    #[error("{text}")]
    NotAgreed {
        explanation: &'static Explanation,
        text: String,
    },
    /// It is unknown whether the command was committed.
    #[error("{text}")]
    Unsettled {
        explanation: &'static Explanation,
        /// Describes the failure and the objects left behind.
        text: String,
        /// How to determine the outcome and proceed.
        next: String,
    },
    /// An error of the node's local storage.
    #[error("{text}")]
    Store { text: String },
}

impl SourceError {
    pub(crate) fn invalid(what: impl Display) -> Self {
        let text = what.to_string();
        Self::Invalid { text }
    }

    /// Wraps a failure to write or remove a password file.
    pub(crate) fn of_secret(error: std::io::Error) -> Self {
        let text = format!("cannot store the password: {error}");
        Self::Store { text }
    }

    #[must_use]
    pub const fn explanation(&self) -> &'static Explanation {
        match self {
            Self::Refused(Refusal::UnknownSource { .. }) => &codes::node::NOT_FOUND,
            Self::Refused(
                Refusal::SourceExists { .. }
                | Refusal::StreamTaken { .. }
                | Refusal::SlotTaken { .. }
                | Refusal::LogTaken { .. }
                | Refusal::TooManySources
                | Refusal::EpochMoved { .. }
                | Refusal::Protocol { .. }
                | Refusal::NodeExists { .. }
                | Refusal::NodeNumber { .. }
                | Refusal::TooManyNodes
                | Refusal::Replica(ReplicaRefusal::Exists { .. }),
            )
            | Self::NoGap { .. } => &codes::node::CONFLICT,
            Self::Refused(Refusal::InvalidName(_)) | Self::Invalid { .. } => {
                &codes::node::BAD_REQUEST
            }
            Self::Refused(Refusal::Replica(refusal)) => refusal.explanation(),
            Self::Refused(Refusal::Dump(refusal)) => refusal.explanation(),
            Self::Refused(Refusal::Upgrade(refusal)) => refusal.explanation(),
            Self::Postgres { explanation, .. }
            | Self::Checks { explanation, .. }
            | Self::Unsettled { explanation, .. }
            | Self::NotAgreed { explanation, .. } => explanation,
            Self::Store { .. } => &codes::node::STORE_FAILED,
        }
    }

    /// Returns the suggested next step.
    #[must_use]
    pub fn next(&self) -> &str {
        match self {
            Self::Checks { next, .. } | Self::Unsettled { next, .. } => next,
            Self::NoGap { .. } => "Check the state of the sources: pgcapture source ls",
            Self::Refused(_)
            | Self::Invalid { .. }
            | Self::NotAgreed { .. }
            | Self::Postgres { .. }
            | Self::Store { .. } => self.explanation().next,
        }
    }
}

impl From<PgError> for SourceError {
    fn from(error: PgError) -> Self {
        Self::Postgres {
            explanation: error.explanation(),
            text: with_causes(&error),
        }
    }
}

impl From<HostError> for SourceError {
    fn from(error: HostError) -> Self {
        Self::Postgres {
            explanation: error.explanation,
            text: error.text,
        }
    }
}

impl From<ProposeError> for SourceError {
    fn from(error: ProposeError) -> Self {
        // Use the text without the error code, which is added when the error is displayed.
        let (explanation, text) = (error.explanation(), error.text());
        match error {
            ProposeError::Refused(refusal) => Self::Refused(refusal),
            ProposeError::Store { .. } => Self::Store { text },
            ProposeError::Unavailable { .. }
            | ProposeError::TooLarge { .. }
            | ProposeError::StateFull { .. } => Self::NotAgreed { explanation, text },
        }
    }
}

/// Parses an optional value. An empty string is `None`.
pub(crate) fn word<T: FromStr<Err: Display>>(text: &str) -> Result<Option<T>, SourceError> {
    let said = (!text.is_empty()).then(|| text.parse()).transpose();
    said.map_err(SourceError::invalid)
}

/// Builds a diagnostic with the default next step of the error code.
pub(crate) fn trouble(explanation: &Explanation, text: String) -> Trouble {
    Trouble {
        code: explanation.code,
        text,
        next: explanation.next.to_owned(),
    }
}

pub(super) fn log_trouble(error: &LogError) -> Trouble {
    trouble(log_explanation(error), with_causes(error))
}

/// Returns the error code for a change log that cannot be opened or removed.
fn log_explanation(error: &LogError) -> &'static Explanation {
    match error {
        LogError::InUse { .. } => &codes::node::DATA_DIR_IN_USE,
        LogError::NewerVersion { .. } => &codes::node::NEWER_STORE,
        LogError::Pulsar(error) => error.explanation(),
        LogError::Io { .. } | LogError::Away { .. } | LogError::Closed { .. } => {
            &codes::node::STORE_FAILED
        }
        LogError::Corrupt { .. }
        | LogError::Fenced { .. }
        | LogError::Removed { .. }
        | LogError::OutOfOrder { .. } => &codes::node::LOG_DAMAGED,
    }
}

pub(super) fn propose_trouble(error: &ProposeError) -> Trouble {
    trouble(error.explanation(), error.text())
}

/// Quotes an argument of a suggested command for the shell.
pub(super) fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@,=+%".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

//! Why an operation on a source fails, or the source is in trouble, and what to do about it.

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
    /// The agreed state refuses.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The wish makes no sense.
    #[error("{text}")]
    Invalid {
        /// What to correct.
        text: String,
    },
    /// PostgreSQL, or the way to it.
    #[error("{text}")]
    Postgres {
        /// What it means.
        explanation: &'static Explanation,
        /// What happened.
        text: String,
    },
    /// The checks found something that must be mended first.
    #[error("{text}")]
    Checks {
        /// The first of them.
        explanation: &'static Explanation,
        /// All of them.
        text: String,
        /// What to do about the first.
        next: String,
    },
    /// There is no gap to accept.
    #[error("source \"{name}\" has not halted at a gap: it is {state}")]
    NoGap {
        /// The source.
        name: String,
        /// What it does.
        state: &'static str,
    },
    /// The nodes did not agree.
    #[error("{text}")]
    NotAgreed {
        /// What it means.
        explanation: &'static Explanation,
        /// What happened.
        text: String,
    },
    /// Whether the nodes agreed is not known.
    #[error("{text}")]
    Unsettled {
        /// What it means.
        explanation: &'static Explanation,
        /// What happened, and what was left.
        text: String,
        /// How to find out and go on.
        next: String,
    },
    /// The node's own disk.
    #[error("{text}")]
    Store {
        /// What happened.
        text: String,
    },
}

impl SourceError {
    /// The wish makes no sense.
    pub(crate) fn invalid(what: impl Display) -> Self {
        let text = what.to_string();
        Self::Invalid { text }
    }

    /// The file of a password cannot be written or removed.
    pub(crate) fn of_secret(error: std::io::Error) -> Self {
        let text = format!("the password cannot be kept: {error}");
        Self::Store { text }
    }

    /// Returns what the error means.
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

    /// Returns what to do.
    #[must_use]
    pub fn next(&self) -> &str {
        match self {
            Self::Checks { next, .. } | Self::Unsettled { next, .. } => next,
            Self::NoGap { .. } => "Look at what they do: pgcapture source ls",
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
        // The code is shown by whoever shows the error.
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

/// Reads what somebody says by a word; nothing for an empty text.
pub(crate) fn word<T: FromStr<Err: Display>>(text: &str) -> Result<Option<T>, SourceError> {
    let said = (!text.is_empty()).then(|| text.parse()).transpose();
    said.map_err(SourceError::invalid)
}

/// What is wrong, as a status tells it.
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

/// Returns the code of a log that cannot be opened or removed.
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

/// Writes a word of a next step so that a shell hands it on as it is.
pub(super) fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:@,=+%".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

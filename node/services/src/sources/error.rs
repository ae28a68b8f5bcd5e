//! Why an operation on a source fails, and what to do about it.

use pgcapture_actors::{agent::HostError, consensus::ProposeError, postgres::PgError};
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
            text: chain(&error),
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

/// Joins the causes of an error; `Display` of an error does not repeat its source.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

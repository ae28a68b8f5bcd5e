//! The errors that end an agent's pipeline, and the retry policy for each: retry, rebuild, wait for
//! an operator or halt.

use pgcapture_engine::{
    checkpoint::Epoch,
    codes::{ErrorCode, log, source},
    decode::{decoder::DecodeError, transcode::UnknownType},
    lsn::Lsn,
};

use crate::{
    agent::{host::HostError, status::Diagnostic},
    log::{LogError, LogHealth},
    postgres::{PgError, RetryPolicy},
    publisher::PublishError,
    supervise::TaskEnd,
};

/// Why a pipeline ended.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// An error from PostgreSQL or the connection to it.
    #[error(transparent)]
    Postgres(#[from] PgError),
    /// An error from the change log.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The change log has failed and is unusable until it is reopened.
    #[error("{reason}")]
    LogFailed { reason: String },
    /// An error from the node that hosts the agent.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The stream could not be decoded.
    #[error("cannot decode the stream of slot \"{slot}\"")]
    Decode {
        slot: String,
        #[source]
        source: DecodeError,
    },
    /// A table uses a type that was created after the types were loaded.
    #[error(transparent)]
    NewType(#[from] UnknownType),
    /// A prepared transaction was committed. It must be read from a copy of the slot, which sends
    /// it in full.
    #[error("the prepared transaction that ends at {0} must be read from a copy of the slot")]
    Prepared(Lsn),
    /// The pgoutput session must be replaced by one that starts at this server LSN.
    #[error("pgoutput's cache is stale starting at {0}")]
    StaleCache(Lsn),
    /// Changes are permanently lost. The gap is declared in the change log.
    #[error("{detail}; the change log ends at {from}")]
    Gap {
        error_code: &'static ErrorCode,
        /// The end of the change log.
        from: Lsn,
        detail: String,
    },
    /// The server is not the one that was captured, and no operator has accepted the change.
    #[error("{detail}")]
    WrongServer {
        error_code: &'static ErrorCode,
        detail: String,
    },
    /// An agent of this cluster with a newer epoch holds the slot.
    #[error("slot \"{slot}\" is held by an agent with epoch {held}; this agent has epoch {own}")]
    Fenced {
        slot: String,
        /// The epoch of the slot's holder.
        held: Epoch,
        /// The epoch of this agent.
        own: Epoch,
    },
    /// The node has lost its lease for this epoch.
    #[error("the node lost its lease for epoch {0}")]
    LeaseLost(Epoch),
    /// The server is shutting down while the change log is blocked.
    #[error("the server is shutting down")]
    ServerShuttingDown,
    /// The agent was asked to stop while the change log was blocked.
    #[error("stopped while the change log was blocked")]
    DrainedWhileBlocked,
    /// An actor of the pipeline panicked.
    #[error("the {0} stopped unexpectedly")]
    ActorGone(&'static str),
    /// A task of the pipeline panicked.
    #[error("the {0} task {1}")]
    TaskEnded(&'static str, TaskEnd),
}

impl From<PublishError> for AgentError {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Log(error) => Self::Log(error),
            PublishError::Gone => Self::ActorGone("publisher"),
        }
    }
}

impl AgentError {
    /// Returns the error's entry in the catalog of error codes.
    #[must_use]
    pub fn error_code(&self) -> &'static ErrorCode {
        match self {
            Self::Postgres(error) => error.error_code(),
            Self::Host(error) => error.error_code,
            Self::LogFailed { .. } => &log::WRITE_FAILED,
            Self::Log(error) => error.error_code().unwrap_or(&source::PIPELINE_REBUILT),
            Self::Decode { source, .. } => source.error_code(),
            Self::Gap { error_code, .. } | Self::WrongServer { error_code, .. } => error_code,
            Self::ServerShuttingDown => &source::SERVER_UNAVAILABLE,
            Self::Fenced { .. } => &source::FENCED,
            Self::LeaseLost(_) => &source::LEASE_LOST,
            Self::NewType(_)
            | Self::Prepared(_)
            | Self::StaleCache(_)
            | Self::DrainedWhileBlocked
            | Self::ActorGone(_)
            | Self::TaskEnded(..) => &source::PIPELINE_REBUILT,
        }
    }

    /// Returns the SQLSTATE if this is an error response from the server.
    pub(crate) fn sqlstate(&self) -> Option<&str> {
        let Self::Postgres(error) = self else {
            return None;
        };
        error.server_error().map(|server| server.sqlstate.as_str())
    }

    /// Returns whether PostgreSQL has failed to decode a transaction.
    pub(crate) fn is_undecodable(&self) -> bool {
        self.code() == source::UNDECODABLE.code
    }

    /// Returns the stable error code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        self.error_code().code
    }

    /// Returns the change log's failure instead of this error if the log has failed. A failed log
    /// is the root cause of errors in everything that uses it.
    pub(super) fn or_failed_log(self, health: &LogHealth) -> Self {
        match health {
            LogHealth::Failed { reason } => {
                // Strip the code, because it is prepended again when the error is displayed.
                let code = log::WRITE_FAILED.code;
                let reported = reason
                    .strip_prefix(code)
                    .and_then(|rest| rest.strip_prefix(": "));
                let reason = reported.unwrap_or(reason).to_owned();
                Self::LogFailed { reason }
            }
            LogHealth::Writable | LogHealth::Blocked { .. } => self,
        }
    }

    /// Returns the retry policy for the pipeline's supervisor.
    #[must_use]
    pub fn retry_policy(&self) -> RetryPolicy {
        match self {
            Self::Postgres(error) => error.retry_policy(),
            Self::Log(error) => match error {
                LogError::Fenced { .. }
                | LogError::Corrupt { .. }
                | LogError::NewerVersion { .. } => RetryPolicy::Halt,
                LogError::Pulsar(error) if error.is_temporary() => RetryPolicy::Rebuild,
                LogError::InUse { .. } | LogError::Io { .. } | LogError::Pulsar(_) => {
                    RetryPolicy::AskOperator
                }
                LogError::Removed { .. }
                | LogError::OutOfOrder { .. }
                | LogError::Unreachable { .. }
                | LogError::Closed { .. } => RetryPolicy::Rebuild,
            },
            Self::Decode { source, .. } if source.is_permanent() => RetryPolicy::Halt,
            Self::Gap { .. } | Self::WrongServer { .. } | Self::Fenced { .. } => RetryPolicy::Halt,
            Self::Host(_) | Self::LogFailed { .. } => RetryPolicy::AskOperator,
            Self::ServerShuttingDown => RetryPolicy::Retry,
            Self::Decode { .. }
            | Self::NewType(_)
            | Self::Prepared(_)
            | Self::StaleCache(_)
            | Self::LeaseLost(_)
            | Self::DrainedWhileBlocked
            | Self::ActorGone(_)
            | Self::TaskEnded(..) => RetryPolicy::Rebuild,
        }
    }

    /// Returns the diagnostic for operators: the full chain of causes and the suggested action.
    #[must_use]
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::of(self, self.error_code())
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn a_diagnostic_includes_each_cause_once() {
        let rejected = io::Error::new(io::ErrorKind::ConnectionRefused, "refused");
        let error = AgentError::from(PgError::Connect {
            target: "db:5432".to_owned(),
            source: rejected,
        });
        assert_eq!(
            error.diagnostic().text,
            "cannot connect to db:5432: refused"
        );
        assert_eq!(error.retry_policy(), RetryPolicy::Retry);
    }

    #[test]
    fn a_log_failure_reports_its_code_separately_from_its_text() {
        let failed = |reason: &str| {
            let health = LogHealth::Failed {
                reason: reason.to_owned(),
            };
            AgentError::ServerShuttingDown
                .or_failed_log(&health)
                .diagnostic()
        };
        let diagnostic = failed("PGC-L02: the log cannot be written: cannot sync x");
        assert_eq!(diagnostic.code, "PGC-L02");
        assert_eq!(diagnostic.text, "the log cannot be written: cannot sync x");
        assert_eq!(failed("its thread ended").text, "its thread ended");
    }

    #[test]
    fn a_gap_is_never_retried() {
        let error_code = &source::SLOT_MISSING;
        let gap = AgentError::Gap {
            error_code,
            from: Lsn(1),
            detail: String::new(),
        };
        assert_eq!(gap.retry_policy(), RetryPolicy::Halt);
    }
}

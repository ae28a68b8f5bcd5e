//! The causes of a delay or a problem, and their severity.

use std::time::Duration;

use pgcapture_config::check::CheckSeverity;
use pgcapture_engine::excerpt::shell_word;
use schemars::JsonSchema;
use serde::Serialize;

/// A shorter delay is not reported as a problem. A failover or a burst of writes takes less.
pub const LATE_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Ok,
    Note,
    Warning,
    Error,
}

impl From<CheckSeverity> for Severity {
    fn from(severity: CheckSeverity) -> Self {
        match severity {
            CheckSeverity::Ok => Self::Ok,
            CheckSeverity::Note => Self::Note,
            CheckSeverity::Warning => Self::Warning,
            CheckSeverity::Error => Self::Error,
        }
    }
}

/// A cause can explain those that are listed after it. Later releases may add causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    QuorumLost,
    NodeDown,
    DiskFull,
    LogBlocked,
    SourceFailing,
    SourcePaused,
    ReaderBacklog,
    LogSlow,
    Overtaken,
    TargetFailing,
    Paused,
    NotConnected,
    NotAcknowledging,
    StuckMessage,
    NotReceiving,
    Backlog,
    InitialCopy,
    LongTransaction,
    RetainedWal,
    Other,
    Unknown,
    None,
}

impl Cause {
    /// Returns whether the cause is in a consumer, sink or replica, and not in its source.
    pub fn is_downstream(self) -> bool {
        (Self::Overtaken..=Self::InitialCopy).contains(&self)
    }

    pub const fn label(self) -> &'static str {
        match self {
            Self::QuorumLost => "no quorum",
            Self::NodeDown => "node down",
            Self::DiskFull => "disk full",
            Self::LogBlocked => "change log blocked",
            Self::SourceFailing => "source not read",
            Self::SourcePaused => "source paused",
            Self::ReaderBacklog => "reader backlog",
            Self::LogSlow => "slow change log",
            Self::Overtaken => "changes removed",
            Self::TargetFailing => "target failing",
            Self::Paused => "paused",
            Self::NotConnected => "not connected",
            Self::NotAcknowledging => "not acknowledging",
            Self::StuckMessage => "stuck message",
            Self::NotReceiving => "not receiving",
            Self::Backlog => "backlog",
            Self::InitialCopy => "initial copy",
            Self::LongTransaction => "long transaction",
            Self::RetainedWal => "retained WAL",
            Self::Other => "other",
            Self::Unknown => "unknown",
            Self::None => "up to date",
        }
    }
}

/// A cause with its evidence and its fix.
#[derive(Clone, Debug)]
pub(crate) struct Reason {
    pub(crate) severity: Severity,
    pub(crate) cause: Cause,
    /// A clause that can follow a colon.
    pub(crate) text: String,
    pub(crate) code: String,
    pub(crate) next: String,
}

impl Reason {
    pub(crate) fn new(severity: Severity, cause: Cause, text: impl Into<String>) -> Self {
        Self {
            severity,
            cause,
            text: text.into(),
            code: String::new(),
            next: String::new(),
        }
    }

    pub(super) fn unknown(source: &str) -> Self {
        let text = "its change log cannot be read at the moment, or its node runs an older version";
        Self::new(Severity::Warning, Cause::Unknown, text).next(format!(
            "run `pgcapture source show {}`",
            shell_word(source)
        ))
    }

    pub(crate) fn next(mut self, next: impl Into<String>) -> Self {
        self.next = next.into();
        self
    }

    pub(crate) fn code(mut self, code: &str) -> Self {
        code.clone_into(&mut self.code);
        self
    }

    pub(super) const fn into_note(mut self) -> Self {
        self.severity = Severity::Note;
        self
    }
}

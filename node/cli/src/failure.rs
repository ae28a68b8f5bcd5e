//! CLI errors: an error code, a message, a next step and one of the [`EXIT_CODES`].

use std::{
    fmt::{Display, Write as _},
    io,
    process::ExitCode,
};

use pgcapture_api::diagnostic::DiagnosticView;
use pgcapture_config::tls;
use pgcapture_engine::codes::{ErrorCode, config, dump, node};
pub use pgcapture_proto::status::shorten_words;
use tonic::{Code, Status};

use crate::{
    Global,
    show::{output, plain::plain},
};

/// The meaning of each exit code.
pub const EXIT_CODES: [(u8, &str); 9] = [
    (0, "ok"),
    (1, "failed"),
    (2, "usage"),
    (3, "unhealthy, or a check found errors"),
    (4, "not found"),
    (5, "denied"),
    (6, "unreachable or timed out"),
    (7, "conflict, or needs `--yes`"),
    (130, "interrupted"),
];

/// The suggested next step after a timeout. The node is reachable and received the request.
const TIMEOUT_NEXT_STEP: &str = "the node may still complete the request, so check the result before you retry; use \
                    --timeout to wait longer";

/// The error that a command exits with.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{code} {text}; next: {next}")]
pub struct Failure {
    /// The process exit code.
    pub exit: u8,
    /// The stable error code, or empty if the message contains its own.
    pub code: String,
    /// The error message. If it and `code` are empty, nothing is printed.
    pub text: String,
    /// The suggested next step.
    pub next: String,
}

impl Failure {
    /// Creates a failure with a known error code and that code's next step.
    #[must_use]
    pub fn new(exit: u8, error_code: &ErrorCode, text: impl Into<String>) -> Self {
        Self {
            exit,
            code: error_code.code.to_owned(),
            text: text.into(),
            next: error_code.next.to_owned(),
        }
    }

    /// Creates a failure that prints nothing, for when all output has already been written.
    #[must_use]
    pub const fn silent(exit: u8) -> Self {
        Self {
            exit,
            code: String::new(),
            text: String::new(),
            next: String::new(),
        }
    }

    /// The failure for an interruption by Ctrl-C.
    #[must_use]
    pub const fn interrupted() -> Self {
        Self::silent(130)
    }

    /// The failure for a destructive command that was not confirmed. `plan` describes what the
    /// command would do.
    #[must_use]
    pub fn needs_yes(plan: &str) -> Self {
        Self::new(7, &node::NEEDS_YES, format!("nothing was done; {plan}"))
    }

    /// The failure for invalid arguments.
    #[must_use]
    pub fn usage(text: impl Into<String>) -> Self {
        Self::new(2, &node::BAD_REQUEST, text)
    }

    /// The failure for a node that cannot start. `error_code` supplies the code and the next step.
    #[must_use]
    pub fn cannot_start(error: &impl Display, error_code: Option<&ErrorCode>) -> Self {
        let text = format!("{error:#}");
        let Some(error_code) = error_code else {
            return Self {
                exit: 1,
                code: String::new(),
                text,
                next: "check the output above".to_owned(),
            };
        };
        let text = text.strip_prefix(error_code.code).unwrap_or(&text);
        let text = text.strip_prefix(": ").unwrap_or(text);
        Self::new(1, error_code, text)
    }

    /// Replaces the next step.
    #[must_use]
    pub fn next(mut self, next: impl Into<String>) -> Self {
        self.next = next.into();
        self
    }

    /// Prints the failure to stderr and returns the exit code.
    pub fn report(&self, global: &Global) -> ExitCode {
        if !self.text.is_empty() || !self.code.is_empty() {
            let mut out = String::new();
            let red = output::style(global, "31;1", "Error");
            // Writing to a String does not fail.
            let written = if self.code.is_empty() {
                writeln!(out, ": {}", self.text)
            } else {
                writeln!(out, " {}: {}", self.code, self.text)
            };
            if written.is_ok() && !self.next.is_empty() {
                out.push_str("  next: ");
                out.push_str(&self.next);
                out.push('\n');
            }
            output::stderr_with_prefix(&red, &shorten_words(&out));
        }
        ExitCode::from(self.exit)
    }
}

/// Returns whether the connection to the node ended before the response.
pub(crate) fn is_disconnected(status: &Status) -> bool {
    let cause = std::error::Error::source(status);
    status.code() == Code::Unknown
        && cause.is_some_and(<dyn std::error::Error>::is::<tonic::transport::Error>)
}

/// Maps a gRPC status to an exit code and a message. An error code and next step from the node take
/// precedence.
impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        // If the node responded, TLS to it succeeded. Any certificate error in its response
        // concerns another connection.
        let is_from_node = status
            .metadata()
            .contains_key(pgcapture_proto::status::CODE_KEY);
        let distrust = (!is_from_node)
            .then(|| tls::certificate_rejection(&status))
            .flatten();
        if let Some(reason) = distrust {
            return Self::new(5, &config::UNTRUSTED, reason);
        }
        if is_disconnected(&status) {
            return Self {
                next: "the command may have taken effect; check that when the node is back, or with another --endpoint".to_owned(),
                ..Self::new(6, &node::UNREACHABLE, "the connection to the node ended before its response")
            };
        }
        let (exit, error_code) = match status.code() {
            Code::NotFound => (4, Some(&node::NOT_FOUND)),
            Code::Unauthenticated | Code::PermissionDenied => (5, Some(&node::DENIED)),
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {
                (6, Some(&node::UNREACHABLE))
            }
            Code::AlreadyExists | Code::Aborted => (7, Some(&node::CONFLICT)),
            Code::InvalidArgument => (2, Some(&node::BAD_REQUEST)),
            Code::FailedPrecondition => (3, None),
            Code::Ok
            | Code::Unknown
            | Code::ResourceExhausted
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Internal
            | Code::DataLoss => (1, None),
        };
        let reported = |key: &str| {
            let value = status.metadata().get(key)?;
            Some(value.to_str().ok()?.to_owned())
        };
        let code = reported(pgcapture_proto::status::CODE_KEY);
        // A dump in the wrong state for the command is reported to users as a conflict.
        let is_conflict = code.as_deref() == Some(dump::WRONG_STATE.code);
        let exit = if is_conflict { 7 } else { exit };
        let known = code.as_deref().and_then(pgcapture_engine::codes::find);
        let error_code = known.or(error_code);
        let code = error_code.map_or("", |known| known.code);
        let is_late = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
        let next = if is_late && known.is_none() {
            TIMEOUT_NEXT_STEP
        } else {
            error_code.map_or("check the node's log output", |known| known.next)
        };
        // pgcapture's own status messages have the form `CODE: what; next: step`.
        let message = status.message();
        let message = message.strip_prefix(code).unwrap_or(message);
        let message = message.strip_prefix(": ").unwrap_or(message);
        let (text, next) = message.rsplit_once("; next: ").unwrap_or((message, next));
        // A proxy or a node of another version may send a status code with no message.
        let bare = format!("the response had status {:?} and no message", status.code());
        let text = if text.is_empty() { &bare } else { text };
        Self {
            exit,
            code: code.to_owned(),
            text: plain(text).into_owned(),
            next: plain(next).into_owned(),
        }
    }
}

impl From<Failure> for DiagnosticView {
    fn from(
        Failure {
            code, text, next, ..
        }: Failure,
    ) -> Self {
        Self { code, text, next }
    }
}

/// A broken pipe (as with `| head`) is not a failure. Any other output error is.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::silent(0);
        }
        Self {
            exit: 1,
            code: String::new(),
            text: format!("cannot write the output: {error}"),
            next: "check the output destination".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_distinguished_from_an_unreachable_node() {
        for late in [
            Status::cancelled("Timeout expired"),
            Status::deadline_exceeded(""),
        ] {
            let failure = Failure::from(late);
            assert_eq!(
                (failure.exit, failure.next.as_str()),
                (6, TIMEOUT_NEXT_STEP)
            );
        }
        let unavailable = Failure::from(Status::unavailable("refused"));
        assert_eq!(
            (unavailable.exit, unavailable.next.as_str()),
            (6, node::UNREACHABLE.next)
        );
        let own = pgcapture_proto::status::status(node::OWNER_UNREACHABLE.code, "n2", "wait");
        assert_eq!(Failure::from(own).next, "wait");
    }

    #[test]
    fn a_status_without_a_message_still_gets_a_text_and_a_next_step() {
        for code in 1..=16 {
            let failure = Failure::from(Status::new(Code::from(code), ""));
            assert!(
                !failure.text.is_empty() && !failure.next.is_empty(),
                "{failure:?}"
            );
        }
    }
}

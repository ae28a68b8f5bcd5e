//! The errors of a sink, and which of them are retried.

use std::time::Duration;

use crate::codes::{ErrorCode, sink};

/// Maximum length of an error message, which can quote a target's response.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// An error of a sink. The message never contains a secret or a row's values.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SinkError {
    pub code: &'static ErrorCode,
    pub message: String,
    /// The delay that the target has asked for. It is zero if the target has not asked.
    pub retry_after: Duration,
    /// How long a session waits before it reports this error.
    pub detection_time: Duration,
    /// Whether the failed attempt has delivered events that the next attempt with the same batch does not repeat.
    pub has_progressed: bool,
    /// The option whose value is invalid.
    option: Option<Box<str>>,
}

impl SinkError {
    /// Creates an error. A long message is truncated, and control characters become spaces.
    #[must_use]
    pub fn new(code: &'static ErrorCode, message: impl AsRef<str>) -> Self {
        let printable = |character: char| match character.is_control() {
            true => ' ',
            false => character,
        };
        let characters = message.as_ref().trim().chars();
        Self {
            code,
            message: characters.take(MESSAGE_CHARS_MAX).map(printable).collect(),
            retry_after: Duration::ZERO,
            detection_time: Duration::ZERO,
            has_progressed: false,
            option: None,
        }
    }

    /// Creates the error for an invalid option value.
    #[must_use]
    pub fn option(name: &str, reason: impl std::fmt::Display) -> Self {
        let message = format!("invalid sink option \"{name}\": {reason}");
        Self {
            option: Some(name.into()),
            ..Self::new(&sink::INVALID_OPTION, message)
        }
    }

    /// Turns an error about the content of one of the `secrets` options into a retryable one. The file or variable that an
    /// option refers to can be corrected while the sink runs.
    #[must_use]
    pub fn retrying_secrets<'a>(self, mut secrets: impl Iterator<Item = &'a str>) -> Self {
        match secrets.any(|name| self.option.as_deref() == Some(name)) {
            true => Self::new(&sink::DENIED, self.message),
            false => self,
        }
    }

    /// Returns whether another instance of the sink has written to the target.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.code.code == sink::FENCED.code
    }

    /// Returns whether the error can end without a change to the sink. Other errors halt the sink.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        [
            sink::UNAVAILABLE,
            sink::DENIED,
            sink::TARGET_MISSING,
            sink::TARGET_FULL,
            sink::FENCED,
            sink::NO_STREAM,
        ]
        .iter()
        .any(|code| code.code == self.code.code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_invalid_secret_is_retried() {
        for (name, is_retryable) in [("secret", true), ("secret_size", false), ("timeout", false)] {
            let error = SinkError::option(name, "invalid").retrying_secrets(["secret"].into_iter());
            assert_eq!(error.is_retryable(), is_retryable, "{name}");
        }
    }
}

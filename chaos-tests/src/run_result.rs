//! The result of a run: one line of JSON on stdout, and the exit code.
//!
//! The exit code is 0 for a pass, 1 for a failure and 2 for a harness error, which says nothing
//! about the product.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use serde::Serialize;

/// A scenario's counts and findings, which become its fields in the JSON output.
pub trait Tally: Default + Serialize {
    /// Whether a guarantee was violated.
    fn has_findings(&self) -> bool;

    /// Whether to omit the `error` field from the JSON output.
    fn omits_error(error: &Option<String>) -> bool {
        error.is_none()
    }
}

/// The JSON line that a run prints.
#[derive(Debug, Serialize)]
pub struct RunResult<T: Tally> {
    /// `pass`, `fail` or `error`.
    pub verdict: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    scenario: Option<String>,
    seed: u64,
    /// The scenario's counts and findings.
    #[serde(flatten)]
    pub tally: T,
    /// The harness error, if any.
    #[serde(skip_serializing_if = "T::omits_error")]
    error: Option<String>,
}

impl<T: Tally> RunResult<T> {
    /// Derives the result from a run's findings and its outcome. Findings take precedence over a
    /// later harness error.
    pub fn new(scenario: Option<String>, seed: u64, tally: T, ended: Result<()>) -> Self {
        let verdict = match (tally.has_findings(), &ended) {
            (true, _) => "fail",
            (false, Err(_)) => "error",
            (false, Ok(())) => "pass",
        };
        Self {
            verdict,
            scenario,
            seed,
            tally,
            error: ended.err().map(|error| format!("{error:#}")),
        }
    }

    /// Returns the exit code: 0 for a pass, 1 for a failure, 2 for a harness error.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self.verdict {
            "pass" => 0,
            "fail" => 1,
            _ => 2,
        })
    }

    /// Serializes the result without a trailing newline. This never fails for the report types in
    /// this crate.
    pub fn to_line(&self) -> Result<String> {
        serde_json::to_string(self).context("write the verdict")
    }
}

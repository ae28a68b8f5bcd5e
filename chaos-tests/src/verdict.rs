//! The verdict: one line of JSON on stdout, and the exit code.
//!
//! Three outcomes: pass (0), fail (1), and an error of the harness itself (2), which says nothing
//! about the product.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use serde::Serialize;

/// What an experiment has counted and found: its own fields of the line.
pub trait Tally: Default + Serialize {
    /// Tells whether a promise was broken.
    fn has_findings(&self) -> bool;

    /// Tells whether the line is without the field `error`.
    fn omits_error(error: &Option<String>) -> bool {
        error.is_none()
    }
}

/// The one line.
#[derive(Debug, Serialize)]
pub struct Verdict<T: Tally> {
    /// `pass`, `fail` or `error`.
    pub verdict: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    scenario: Option<String>,
    seed: u64,
    /// What was counted and found.
    #[serde(flatten)]
    pub tally: T,
    /// What went wrong in the harness.
    #[serde(skip_serializing_if = "T::omits_error")]
    error: Option<String>,
}

impl<T: Tally> Verdict<T> {
    /// Judges a run by what it found and how it ended. An error of the harness excuses nothing that was found before.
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

    /// Returns the process's exit code: 0 pass, 1 fail, 2 neither.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(match self.verdict {
            "pass" => 0,
            "fail" => 1,
            _ => 2,
        })
    }

    /// Returns the line, without an end of line.
    ///
    /// # Errors
    ///
    /// Never for a tally of ours; serialising has an error type all the same.
    pub fn to_line(&self) -> Result<String> {
        serde_json::to_string(self).context("write the verdict")
    }
}

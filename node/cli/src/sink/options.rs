//! Validates the name and collects the options of a sink, without quoting any value in an error.
//!
//! The node validates the options, so the CLI also works with options of a newer release. The checks
//! here keep a misplaced secret out of the request, and out of the node's error.

use std::collections::HashMap;

use clap::Args;
use pgcapture_engine::{
    cluster::check_name,
    codes::sink::INVALID_OPTION,
    sink::{allow::parse_destination, error::SinkError, settings::secret_ref},
};

use crate::Failure;

/// The name argument of a `sink` command.
#[derive(Args, Debug)]
pub struct SinkName {
    /// Name of the sink.
    name: String,
}

impl SinkName {
    pub(super) fn validate(self) -> Result<String, Failure> {
        valid_name("sink", self.name)
    }
}

/// Validates the name of a sink or source. An invalid name may be a misplaced URL or option.
pub(super) fn valid_name(what: &'static str, name: String) -> Result<String, Failure> {
    if check_name(what, &name).is_ok() {
        return Ok(name);
    }
    Err(Failure::usage(format!(
        "the {what} name is invalid or too long: use letters, digits, \"-\", \"_\" and \".\", beginning \
         with a letter or a digit"
    )))
}

/// The options of one command, by name.
#[derive(Clone, Debug, Default)]
pub struct SinkOptions(HashMap<String, String>);

/// Returns the failure for an invalid option. `reason` must not contain the value.
#[must_use]
pub fn invalid_option(name: &str, reason: impl Into<String>) -> Failure {
    let error = SinkError::option(name, reason.into());
    Failure::new(2, &INVALID_OPTION, error.message)
}

fn is_option_name(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'.');
    text.starts_with(|first: char| first.is_ascii_lowercase()) && text.bytes().all(is_allowed)
}

impl SinkOptions {
    /// Sets an option.
    ///
    /// # Errors
    ///
    /// Fails if the option is already set, or if its value may contain a secret.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), Failure> {
        let checked = match name {
            "to" | "dead_letter" => parse_destination(value).map(drop),
            "password" | "secret" | "mask_key" | "dead_letter_secret" => {
                secret_ref(value).map(drop)
            }
            _ => Ok(()),
        };
        checked.map_err(|reason| invalid_option(name, reason))?;
        match self.0.insert(name.to_owned(), value.to_owned()) {
            Some(_) => Err(invalid_option(name, "it is set twice")),
            None => Ok(()),
        }
    }

    /// Sets options that are written as `NAME=VALUE`.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::set`], and for any other form.
    pub fn assign(&mut self, assignments: &[String]) -> Result<(), Failure> {
        for (text, number) in assignments.iter().zip(1..) {
            let parts = text.split_once('=');
            let (name, value) = parts.filter(|it| is_option_name(it.0)).ok_or_else(|| {
                Failure::usage(format!(
                    "option number {number} is not written as NAME=VALUE with a lowercase name, such \
                     as retry_for=24h"
                ))
            })?;
            self.set(name, value)?;
        }
        Ok(())
    }

    pub(super) fn check_unset(&self, names: &[String]) -> Result<(), Failure> {
        if !names.iter().all(|name| is_option_name(name)) {
            return Err(Failure::usage("--unset takes only the name of an option"));
        }
        match names.iter().find(|name| self.0.contains_key(*name)) {
            Some(name) => Err(invalid_option(name, "it is both set and unset")),
            None => Ok(()),
        }
    }

    #[must_use]
    pub fn into_map(self) -> HashMap<String, String> {
        self.0
    }
}

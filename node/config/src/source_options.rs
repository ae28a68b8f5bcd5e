//! The table of options that can be set for one source.
//!
//! Validation, the API, the CLI, the configuration file and the reference all use this table. An
//! option overrides a setting of the source's agent, and a change restarts that agent.

use std::{fmt::Display, str::FromStr};

use pgcapture_actors::agent::AgentLimits;
use pgcapture_engine::cluster::{OPTION_VALUE_BYTES_MAX, Options, READER_OPTION};

/// An option of a source.
#[derive(Debug)]
pub struct SourceOption {
    pub name: &'static str,
    /// The option's description in the configuration reference, including the valid values and the default.
    pub help: &'static str,
    /// Parses a value into the agent's settings. The error says what to correct.
    apply: fn(&mut AgentLimits, &str) -> Result<(), String>,
}

/// All source options, ordered by name. An option must keep accepting the values that earlier releases stored.
pub const SOURCE_OPTIONS: &[SourceOption] = &[
    SourceOption {
        name: "poll_slot",
        help: "Whether the slot may be read with short COPY calls while the walsender cannot keep up: \
               `true` or `false`; default: `true`.",
        apply: |limits, text| parse(text).map(|is_on| limits.polls_slot = is_on),
    },
    SourceOption {
        name: "read_log_from_standby",
        help: "Whether the WAL reader streams from a standby of the source: `true` or `false`; \
               default: the value in `[agent]`.",
        apply: |limits, text| parse(text).map(|is_on| limits.reads_log_from_standby = is_on),
    },
    SourceOption {
        name: READER_OPTION,
        help: "Where changes are decoded: `auto`, `log` or `slot`; default: the value in `[agent]`. \
               The same setting as `--reader`.",
        apply: |limits, text| parse(text).map(|mode| limits.reader = mode),
    },
    SourceOption {
        name: "replace_slot",
        help: "Whether the WAL reader may replace the slot with a newer one of the same name, so that \
               the server does not read its WAL again: `true` or `false`; default: `true`.",
        apply: |limits, text| parse(text).map(|is_on| limits.replaces_slot = is_on),
    },
];

/// Maximum characters of an unknown name that an error repeats.
const QUOTED_CHARS_MAX: usize = 63;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    #[error("unknown source option {name:?}; known options: {known}")]
    Unknown { name: String, known: String },
    #[error("invalid value for source option \"{name}\": {reason}")]
    Invalid { name: &'static str, reason: String },
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

impl SourceOption {
    /// Looks up an option. The error lists the known options.
    pub fn find(name: &str) -> Result<&'static Self, OptionError> {
        let found = SOURCE_OPTIONS.iter().find(|option| option.name == name);
        found.ok_or_else(|| {
            let known: Vec<_> = SOURCE_OPTIONS.iter().map(|option| option.name).collect();
            OptionError::Unknown {
                name: name.chars().take(QUOTED_CHARS_MAX).collect(),
                known: known.join(", "),
            }
        })
    }

    fn set(&self, limits: &mut AgentLimits, value: &str) -> Result<(), OptionError> {
        let applied = match value.len() <= OPTION_VALUE_BYTES_MAX {
            true => (self.apply)(limits, value),
            false => Err(format!("it is longer than {OPTION_VALUE_BYTES_MAX} bytes")),
        };
        let name = self.name;
        applied.map_err(|reason| OptionError::Invalid { name, reason })
    }
}

/// Checks that an option exists and accepts `value`.
pub fn check_option(name: &str, value: &str) -> Result<(), OptionError> {
    SourceOption::find(name)?.set(&mut AgentLimits::default(), value)
}

/// Returns the node's agent settings with a source's options applied. An unknown option is an error.
pub fn apply_options(node: &AgentLimits, options: &Options) -> Result<AgentLimits, OptionError> {
    let mut limits = node.clone();
    for (name, value) in options {
        SourceOption::find(name)?.set(&mut limits, value)?;
    }
    Ok(limits)
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{cluster::check_name, slot::reader_choice::ReaderMode};

    use super::*;
    use crate::config::Config;

    fn apply(name: &str, value: &str) -> Result<AgentLimits, String> {
        let options = [(name.to_owned(), value.to_owned())].into();
        apply_options(&AgentLimits::default(), &options).map_err(|error| error.to_string())
    }

    #[test]
    fn the_names_are_ordered_unique_and_storable() {
        assert!(SOURCE_OPTIONS.is_sorted_by(|one, next| one.name < next.name));
        for option in SOURCE_OPTIONS {
            check_name("option", option.name).unwrap();
        }
    }

    #[test]
    fn an_option_is_applied_or_rejected_but_never_ignored() {
        assert_eq!(apply("reader", "slot").unwrap().reader, ReaderMode::Slot);
        let invalid = apply("reader", "wal").unwrap_err();
        assert!(invalid.ends_with("use auto, log or slot"), "{invalid}");
        let long = "x".repeat(100_000);
        let unknown = apply(&long, "1").unwrap_err();
        assert!(unknown.contains("reader") && !unknown.contains(&long));
        assert!(!apply("reader", &long).unwrap_err().contains(&long));
    }

    #[test]
    fn the_configuration_file_accepts_only_valid_options() {
        let load = |line: &str| {
            let text = format!("[source.shop]\nurl = \"postgres://h/d\"\noptions.{line}");
            Config::from_text("test.toml", &text)
        };
        let config = load("reader = \"log\"").unwrap();
        assert_eq!(config.source["shop"].options["reader"], "log");
        let twice = "reader = \"log\"\nreader = \"slot\"";
        for bad in ["reader = 1", "reader = []", "raeder = \"log\"", twice] {
            assert_eq!(load(bad).unwrap_err().problems.len(), 1, "{bad}");
        }
    }
}

//! Node configuration, loaded from files, environment variables and flags.
//!
//! Precedence, highest first: flags, `PGCAPTURE__SECTION__KEY` variables, files (a later file
//! wins), defaults. Problems in all layers are reported together, each with its location. Loading
//! has no side effects and does not resolve secrets.

mod check;
mod document;
mod guard;
mod keys;
mod printed;
mod pulsar;
mod reader;
mod report;
mod secret;

use std::path::{Path, PathBuf};

use schemars::{
    Schema,
    transform::{RecursiveTransform, Transform as _},
};

pub use self::{
    check::parse_kind,
    guard::{WalGuardSection, nearest_policy},
    keys::{
        Agent, Auth, Config, Console, DEFAULT_METRICS_PORT, DEFAULT_PORT, Limits, Log, Node, Raft,
        ReplicaSection, Retention, Sinks, SourceSection, Tls, default_publication, default_slot,
    },
    pulsar::{PulsarAccess, PulsarAccessError},
    report::{ConfigError, Origin, Problem, SourceText},
    secret::{SecretError, read_secret},
};
use self::{document::Document, reader::Reader};

/// A flag that sets a key: the flag as typed, the key's dotted path, and the value.
pub type FlagSetting = (String, String, String);

impl Config {
    /// Loads the configuration from files, the process environment and flags.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] that lists every problem found.
    pub fn load(files: &[PathBuf], flags: &[FlagSetting]) -> Result<Self, ConfigError> {
        Self::load_from(files, std::env::vars(), flags)
    }

    /// Like [`Self::load`], with `defaults` as the layer of lowest precedence.
    pub fn load_over(
        defaults: &[FlagSetting],
        files: &[PathBuf],
        flags: &[FlagSetting],
    ) -> Result<Self, ConfigError> {
        let mut document = Document::default();
        document.add_flags(defaults);
        Self::load_onto(document, files, std::env::vars(), flags)
    }

    /// Like [`Self::load`], with explicit environment variables.
    pub fn load_from(
        files: &[PathBuf],
        variables: impl Iterator<Item = (String, String)>,
        flags: &[FlagSetting],
    ) -> Result<Self, ConfigError> {
        Self::load_onto(Document::default(), files, variables, flags)
    }

    fn load_onto(
        mut document: Document,
        files: &[PathBuf],
        variables: impl Iterator<Item = (String, String)>,
        flags: &[FlagSetting],
    ) -> Result<Self, ConfigError> {
        let mut problems = Vec::new();
        for file in files {
            problems.extend(
                document
                    .add_file(Path::new(file))
                    .err()
                    .map(|problem| *problem),
            );
        }
        if !problems.is_empty() {
            let files = document.files;
            return Err(ConfigError { problems, files });
        }
        document.add_env(variables);
        document.add_flags(flags);
        Self::read(Reader::new(document))
    }

    /// Parses `text` as the contents of a configuration file called `name`.
    pub fn from_text(name: &str, text: &str) -> Result<Self, ConfigError> {
        let mut document = Document::default();
        if let Err(problem) = document.add_text(name.to_owned(), text.to_owned()) {
            let (problems, files) = (vec![*problem], document.files);
            return Err(ConfigError { problems, files });
        }
        Self::read(Reader::new(document))
    }

    /// Returns the JSON Schema of the configuration file, for editors. Every key is optional and
    /// unknown keys are rejected.
    #[must_use]
    pub fn schema() -> Schema {
        let mut schema = schemars::schema_for!(Self);
        // The derived schema describes the loaded configuration, in which every key is set. A file may omit any key.
        let as_written = |schema: &mut Schema| {
            schema.remove("required");
            if schema.get("properties").is_some() {
                schema.insert("additionalProperties".to_owned(), false.into());
            }
        };
        RecursiveTransform(as_written).transform(&mut schema);
        schema
    }

    fn read(mut reader: Reader) -> Result<Self, ConfigError> {
        let config = Self::take(&mut reader);
        check::relations(&config, &mut reader);
        reader.report_unknown();
        if reader.problems.is_empty() {
            Ok(config)
        } else {
            Err(ConfigError {
                problems: reader.problems,
                files: reader.document.files,
            })
        }
    }
}

#[cfg(test)]
mod tests;

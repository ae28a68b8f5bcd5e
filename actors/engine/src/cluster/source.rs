//! The definition of a source in the cluster state.
//!
//! It holds a reference to the password, never the password itself, and the URL contains none.

use std::{borrow::Cow, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{checkpoint::Epoch, lsn::PgTime};

/// Maximum length of a source or stream name. These names are used as file names and label values.
const NAME_BYTES_MAX: usize = 63;

/// A captured PostgreSQL database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub name: String,
    /// The stream that this source feeds. Consumers see only this name.
    pub stream: String,
    /// The PostgreSQL URL, without a password. Empty if an external process writes the change log.
    pub url: String,
    /// `None` if no password is needed.
    pub password: Option<SecretRef>,
    pub slot: String,
    pub publication: String,
    /// Patterns of captured tables, such as `public.*`.
    pub tables: Vec<String>,
    /// Patterns of excluded tables.
    pub exclude: Vec<String>,
    /// While paused, the agent does not run and the slot retains WAL.
    pub paused: bool,
    /// The current epoch. 0 before the first agent starts.
    pub epoch: Epoch,
    pub created_at: PgTime,
    pub on_gap: OnGap,
    pub origin: Origin,
    /// Whether pgcapture created the publication, and therefore drops it when the source is
    /// removed.
    pub owns_publication: bool,
}

impl Source {
    /// Returns whether there is a database to capture. If not, an external process writes the
    /// change log.
    #[must_use]
    pub const fn has_database(&self) -> bool {
        !self.url.is_empty()
    }

    /// Returns whether both capture the same tables of the same database through the same slot.
    #[must_use]
    pub fn is_same_capture(&self, other: &Self) -> bool {
        self.name == other.name
            && self.stream == other.stream
            && self.url == other.url
            && self.slot == other.slot
            && self.publication == other.publication
            && self.tables == other.tables
            && self.exclude == other.exclude
    }
}

/// The policy for lost changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnGap {
    /// Declare the gap and stop until an operator intervenes.
    #[default]
    Halt,
    /// Declare the gap and continue after it.
    Continue,
}

impl OnGap {
    /// Returns the policy's stable lower-case name.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Halt => "halt",
            Self::Continue => "continue",
        }
    }
}

/// The text is not the name of a gap policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not a gap policy; use halt or continue")]
pub struct UnknownOnGap {
    pub text: String,
}

impl FromStr for OnGap {
    type Err = UnknownOnGap;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Halt, Self::Continue].into_iter();
        let found = all.find(|on_gap| on_gap.as_str() == text);
        found.ok_or_else(|| UnknownOnGap {
            text: text.to_owned(),
        })
    }
}

/// How a source was defined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// Through the administration API.
    #[default]
    Command,
    /// In the configuration file.
    Config,
}

/// A reference to a secret. The secret is read at the time of use and is never stored with the
/// reference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretRef {
    /// The name of an environment variable.
    Env(String),
    /// The path of a file. A trailing newline is not part of the secret.
    File(String),
}

impl fmt::Display for SecretRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Env(name) => write!(f, "env:{name}"),
            Self::File(path) => write!(f, "file:{path}"),
        }
    }
}

/// The text is not a secret reference. The error omits the text, because it may be the secret
/// itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a secret must be given as a reference: env:NAME or file:/path")]
pub struct InvalidSecretRef;

impl FromStr for SecretRef {
    type Err = InvalidSecretRef;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let unbraced = text
            .strip_prefix("${")
            .and_then(|rest| rest.strip_suffix('}'));
        match (text.split_once(':'), unbraced) {
            (Some(("env", name)), _) if !name.is_empty() => Ok(Self::Env(name.to_owned())),
            (Some(("file", path)), _) if !path.is_empty() => Ok(Self::File(path.to_owned())),
            (_, Some(name)) if !name.is_empty() => Ok(Self::Env(name.to_owned())),
            _ => Err(InvalidSecretRef),
        }
    }
}

/// A name violates the naming rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "\"{name}\" is not a valid {what} name: use 1 to {NAME_BYTES_MAX} characters from a-z, A-Z, 0-9, \"-\", \
     \"_\" and \".\", beginning with a letter or a digit"
)]
pub struct InvalidName {
    /// The kind of object, such as `source` or `stream`.
    pub what: Cow<'static, str>,
    pub name: String,
}

/// Validates the name of a source or stream. The error states the naming rules.
pub fn check_name(what: &'static str, name: &str) -> Result<(), InvalidName> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    let is_valid = name.len() <= NAME_BYTES_MAX
        && name.bytes().all(is_plain)
        && name
            .bytes()
            .next()
            .is_some_and(|first| first.is_ascii_alphanumeric());
    is_valid.then_some(()).ok_or_else(|| InvalidName {
        what: what.into(),
        name: name.to_owned(),
    })
}

//! Reads typed values from a document and tracks which keys were read.
//!
//! A key that is set but never read is unknown, so there is no separate key list to keep in sync.
//! Problems are collected so that one run reports all of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
};

use pgcapture_engine::{
    cluster::{OnGap, SecretRef},
    codes,
    log::backend::LogBackend,
    slot::reader_choice::ReaderMode,
};

use super::{
    document::{Document, Leaf, Value},
    report::{Origin, Problem},
};
use crate::units::{Rate, Size, Span};

/// Minimum similarity for suggesting a key in place of an unknown one.
const SIMILARITY_MIN: f64 = 0.6;

#[derive(Debug)]
pub(super) struct Reader {
    pub(super) document: Document,
    pub(super) problems: Vec<Problem>,
    known_keys: BTreeSet<String>,
}

/// A type that a configuration key can have.
pub(super) trait FromValue: Sized {
    /// Describes the expected syntax, for error messages.
    const EXPECTED: &'static str;
    /// Whether an error message may include an invalid value.
    const IS_PUBLIC: bool = true;
    /// Returns `None` for an invalid value. The error message is built from `EXPECTED`.
    fn from_value(value: &Value) -> Option<Self>;
    /// Returns a hint for correcting an invalid value.
    fn suggest(_: &Value) -> Option<String> {
        None
    }
}

impl Reader {
    pub(super) fn new(document: Document) -> Self {
        Self {
            document,
            problems: Vec::new(),
            known_keys: BTreeSet::new(),
        }
    }

    /// Returns the value at `path`, or the default.
    pub(super) fn get<T: FromValue>(&mut self, path: &str, default: T) -> T {
        self.find(path).unwrap_or(default)
    }

    /// Returns the value at `path` if it is set and valid. Records a problem if it is invalid.
    pub(super) fn find<T: FromValue>(&mut self, path: &str) -> Option<T> {
        self.known_keys.insert(path.to_owned());
        let Leaf { value, origin } = self.document.leaves.get(path)?;
        let converted = T::from_value(value);
        if converted.is_none() {
            let displayed = if T::IS_PUBLIC {
                value.show()
            } else {
                "this".to_owned()
            };
            let problem = Problem::new(
                &codes::config::BAD_VALUE,
                format!("invalid value for {path}"),
            )
            .label(format!("{displayed} is not {}", T::EXPECTED))
            .at(origin.clone());
            self.problems.push(match T::suggest(value) {
                Some(help) => problem.help(help),
                None => problem,
            });
        }
        converted
    }

    pub(super) fn origin(&self, path: &str) -> Origin {
        let leaf = self.document.leaves.get(path);
        leaf.map_or(Origin::Default, |leaf| leaf.origin.clone())
    }

    /// Returns the names of the sections under `prefix`: `shop` for `source.shop.url`.
    pub(super) fn sections(&self, prefix: &str) -> Vec<String> {
        let under = |path: &String| {
            let rest = path.strip_prefix(prefix)?.strip_prefix('.')?;
            Some(rest.split_once('.')?.0.to_owned())
        };
        let names: BTreeSet<_> = self.document.leaves.keys().filter_map(under).collect();
        names.into_iter().collect()
    }

    /// Returns every key under `prefix` with its value. The keys may be arbitrary text.
    pub(super) fn texts(&mut self, prefix: &str) -> BTreeMap<String, String> {
        self.entries(prefix).collect()
    }

    /// Like [`Self::texts`], but also accepts numbers and booleans.
    pub(super) fn scalars(&mut self, prefix: &str) -> BTreeMap<String, String> {
        let entries = self.entries(prefix);
        entries.map(|(name, Scalar(text))| (name, text)).collect()
    }

    fn entries<T: FromValue>(&mut self, prefix: &str) -> impl Iterator<Item = (String, T)> {
        let under = |path: &String| Some(path.strip_prefix(prefix)?.strip_prefix('.')?.to_owned());
        let names: Vec<_> = self.document.leaves.keys().filter_map(under).collect();
        names.into_iter().filter_map(move |name| {
            let value = self.find(&format!("{prefix}.{name}"))?;
            Some((name, value))
        })
    }

    /// Reports every key that is set but was never read.
    pub(super) fn report_unknown(&mut self) {
        for (path, leaf) in &self.document.leaves {
            if self.known_keys.contains(path) {
                continue;
            }
            let mut problem = Problem::new(
                &codes::config::UNKNOWN_KEY,
                format!("unknown key \"{path}\""),
            )
            .label("this key is not recognized")
            .at_key(leaf.origin.clone());
            if let Some(near) = nearest(path, &self.known_keys) {
                problem = problem.help(format!("did you mean \"{near}\"?"));
            }
            self.problems.push(problem);
        }
    }

    /// Returns every key that was read.
    #[cfg(test)]
    pub(super) fn known_keys(&self) -> &BTreeSet<String> {
        &self.known_keys
    }
}

/// Finds the known key most similar to `path`, preferring keys in the same section.
fn nearest<'a>(path: &str, known_keys: &'a BTreeSet<String>) -> Option<&'a str> {
    let likeness = |known: &str| {
        let section = |path: &str| path.rsplit_once('.').map(|(head, _)| head.to_owned());
        let last = |path: &str| path.rsplit('.').next().unwrap_or_default().to_owned();
        let whole = strsim::normalized_damerau_levenshtein(path, known);
        if section(path) == section(known) {
            whole.max(strsim::jaro_winkler(&last(path), &last(known)))
        } else {
            whole
        }
    };
    let scored = known_keys
        .iter()
        .map(|known| (likeness(known), known.as_str()));
    scored
        .filter(|(score, _)| *score >= SIMILARITY_MIN)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, known)| known)
}

impl Value {
    fn show(&self) -> String {
        match self {
            Self::Text(text) => format!("\"{text}\""),
            Self::Integer(number) => number.to_string(),
            Self::Bool(flag) => flag.to_string(),
            Self::List(_) => "a list".to_owned(),
            Self::Other(text) => text.clone(),
        }
    }

    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Integer(_) | Self::Bool(_) | Self::List(_) | Self::Other(_) => None,
        }
    }
}

impl FromValue for String {
    const EXPECTED: &'static str = "a quoted string";
    fn from_value(value: &Value) -> Option<Self> {
        value.text().map(str::to_owned)
    }
}

/// A string, a whole number or a boolean, as text.
struct Scalar(String);

impl FromValue for Scalar {
    const EXPECTED: &'static str = "a quoted string, a whole number, true or false";
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) => Some(Self(text.clone())),
            Value::Integer(_) | Value::Bool(_) => Some(Self(value.show())),
            Value::List(_) | Value::Other(_) => None,
        }
    }
}

impl FromValue for PathBuf {
    const EXPECTED: &'static str = "a quoted path";
    fn from_value(value: &Value) -> Option<Self> {
        let text = value.text().filter(|text| !text.is_empty())?;
        Some(text.strip_prefix("file:").unwrap_or(text).into())
    }
}

impl FromValue for SocketAddr {
    const EXPECTED: &'static str = "an address such as \"127.0.0.1:7700\"";
    fn from_value(value: &Value) -> Option<Self> {
        let text = value.text()?;
        let port = text.strip_prefix("localhost:");
        match port {
            Some(port) => Some(([127, 0, 0, 1], port.parse().ok()?).into()),
            None => text.parse().ok(),
        }
    }
}

impl FromValue for Size {
    const EXPECTED: &'static str = "a size such as \"64MiB\"";
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
}

impl FromValue for Rate {
    const EXPECTED: &'static str = "a rate in bytes per second such as \"50MiB/s\"";
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
}

impl FromValue for LogBackend {
    const EXPECTED: &'static str =
        "a change log location: \"embedded\" or \"pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC\"";
    // The URL may contain a password.
    const IS_PUBLIC: bool = false;
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
    fn suggest(value: &Value) -> Option<String> {
        let error = value.text()?.parse::<Self>().err()?;
        Some(error.reason.to_owned())
    }
}

impl FromValue for OnGap {
    const EXPECTED: &'static str = "one of \"halt\", \"continue\"";
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
}

impl FromValue for ReaderMode {
    const EXPECTED: &'static str = "one of \"auto\", \"log\", \"slot\"";
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
}

impl FromValue for Span {
    const EXPECTED: &'static str = "a duration such as \"30s\"";
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
}

impl FromValue for u32 {
    const EXPECTED: &'static str = "a whole number from 0 to 4294967295";
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Integer(number) => Self::try_from(*number).ok(),
            Value::Text(text) => text.replace('_', "").parse().ok(),
            Value::Bool(_) | Value::List(_) | Value::Other(_) => None,
        }
    }
}

impl FromValue for bool {
    const EXPECTED: &'static str = "true or false";
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Bool(flag) => Some(*flag),
            Value::Text(text) => text.parse().ok(),
            Value::Integer(_) | Value::List(_) | Value::Other(_) => None,
        }
    }
}

impl FromValue for Vec<String> {
    const EXPECTED: &'static str = "a list of strings";
    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::List(items) => items
                .iter()
                .map(|item| item.text().map(str::to_owned))
                .collect(),
            Value::Text(text) => Some(
                text.split(',')
                    .map(|part| part.trim().to_owned())
                    .filter(|part| !part.is_empty())
                    .collect(),
            ),
            Value::Integer(_) | Value::Bool(_) | Value::Other(_) => None,
        }
    }
}

impl FromValue for SecretRef {
    const EXPECTED: &'static str = "a reference: env:NAME or file:/path";
    const IS_PUBLIC: bool = false;
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
}

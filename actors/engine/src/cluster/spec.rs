//! The options of sources, logical replicas and later kinds of job, stored as text.
//!
//! Kinds and option names are strings, so a new one needs no new store format or protocol version.
//!
//! # Invariants
//!
//! - The outcome of a command never depends on which kinds or options this binary knows. Nodes of
//!   different releases therefore build the same state. For the same reason, the limits can
//!   change only with a new protocol version.
//! - A spec has at least one option, and is removed together with its source.

mod apply;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The kind of a source's spec. The spec is named after the source.
pub const SOURCE_KIND: &str = "source";
/// The kind of a logical replica's spec.
const REPLICA_KIND: &str = "replica";

/// The option for a source's reader mode. It has its own row in the store, because it predates the specs.
pub const READER_OPTION: &str = "reader";

/// Maximum length of an option's value.
pub const OPTION_VALUE_BYTES_MAX: usize = 4 << 10;

/// Option values by option name.
pub type Options = BTreeMap<String, String>;

/// New option values by option name. `None` unsets the option.
pub type OptionChanges = BTreeMap<String, Option<String>>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SpecId {
    pub kind: String,
    pub name: String,
}

impl SpecId {
    #[must_use]
    pub fn new(kind: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(super) fn of_replica(name: &str) -> Self {
        Self::new(REPLICA_KIND, name)
    }
}

/// The options of one job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The source that the job belongs to.
    pub source: String,
    pub options: Options,
}

/// A change to one spec. Options that it does not name keep their values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecChange {
    pub id: SpecId,
    /// The source that the job belongs to.
    pub source: String,
    pub options: OptionChanges,
}

/// A text that is split over the options `NAME-0`, `NAME-1` and so on, because it may be too long for one.
#[derive(Clone, Copy, Debug)]
pub(super) struct LongOption {
    pub(super) name: &'static str,
    pub(super) parts_max: usize,
}

impl LongOption {
    /// Returns the changes that store `text`. They unset all parts if the text is empty or too long.
    pub(super) fn set(self, mut text: &str) -> OptionChanges {
        let mut options = OptionChanges::new();
        for name in self.part_names() {
            let part;
            (part, text) = text.split_at(text.floor_char_boundary(OPTION_VALUE_BYTES_MAX));
            options.insert(name, (!part.is_empty()).then(|| part.to_owned()));
        }
        if !text.is_empty() {
            options.values_mut().for_each(|part| *part = None);
        }
        options
    }

    pub(super) fn get(self, options: &Options) -> String {
        let parts = self.part_names().filter_map(|name| options.get(&name));
        parts.map(String::as_str).collect()
    }

    fn part_names(self) -> impl Iterator<Item = String> {
        (0..self.parts_max).map(move |index| format!("{}-{index}", self.name))
    }
}

//! Sources, replicas, sinks and consumers as named settings.
//!
//! Values are canonical and have their defaults filled in, so equal settings compare equal. An empty
//! list, a false flag and an unset limit are left out.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;

/// The names of the settings. Every other setting of a sink is one of its options.
pub mod key {
    pub const DDL: &str = "ddl";
    pub const DUMP: &str = "dump";
    pub const EXCLUDE: &str = "exclude";
    pub const FOLLOW: &str = "follow";
    pub const KIND: &str = "kind";
    pub const LOG: &str = "log";
    pub const MAX_LAG: &str = "max_lag";
    pub const MAX_RANGES: &str = "max_ranges";
    pub const ON_CONFLICT: &str = "on_conflict";
    pub const ON_GAP: &str = "on_gap";
    /// Followed by the name of a source option.
    pub const OPTION_PREFIX: &str = "options.";
    pub const PASSWORD: &str = "password";
    pub const PLUGIN: &str = "plugin";
    pub const PUBLICATION: &str = "publication";
    pub const RATE: &str = "rate";
    pub const READER: &str = "reader";
    pub const ROW_CHECK: &str = "row_check";
    pub const SCHEMA_CHECK: &str = "schema_check";
    pub const SLOT: &str = "slot";
    pub const SOURCE: &str = "source";
    pub const START: &str = "start";
    pub const STREAM: &str = "stream";
    pub const TABLES: &str = "tables";
    pub const TO: &str = "to";
    pub const URL: &str = "url";
    pub const WAL_ALERT: &str = "wal_guard.alert";
    pub const WAL_LIMIT: &str = "wal_guard.limit";
    pub const WAL_POLICY: &str = "wal_guard.policy";
    pub const WHOLE_SCHEMA: &str = "whole_schema";
}

/// Ordered so that an object depends only on earlier kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Source,
    /// A logical replica or a dump source.
    Replica,
    Sink,
    Consumer,
}

impl Kind {
    pub const ALL: [Self; 4] = [Self::Source, Self::Replica, Self::Sink, Self::Consumer];

    /// Returns the name of the kind's tables in a manifest, which is also its CLI command.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Replica => "replica",
            Self::Sink => "sink",
            Self::Consumer => "consumer",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectId {
    pub kind: Kind,
    /// For a consumer, `STREAM` or `STREAM/NAME`.
    pub name: String,
}

impl ObjectId {
    #[must_use]
    pub fn new(kind: Kind, name: impl Into<String>) -> Self {
        let name = name.into();
        Self { kind, name }
    }

    /// Returns the stream of a consumer.
    #[must_use]
    pub fn stream(&self) -> &str {
        self.name
            .split_once('/')
            .map_or(self.name.as_str(), |it| it.0)
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.as_str(), self.name)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Value {
    Text(String),
    List(Vec<String>),
    Flag(bool),
    Number(u32),
}

/// The settings of one object, by key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Settings(pub BTreeMap<String, Value>);

impl Settings {
    pub fn set(&mut self, key: &str, value: Value) {
        self.0.insert(key.to_owned(), value);
    }

    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key)
    }

    /// Returns an empty string if the key is not set.
    #[must_use]
    pub fn text(&self, key: &str) -> &str {
        match self.get(key) {
            Some(Value::Text(text)) => text,
            _ => "",
        }
    }

    #[must_use]
    pub fn list(&self, key: &str) -> &[String] {
        match self.get(key) {
            Some(Value::List(items)) => items,
            _ => &[],
        }
    }

    #[must_use]
    pub fn is_on(&self, key: &str) -> bool {
        self.get(key) == Some(&Value::Flag(true))
    }
}

/// The objects that a file declares.
pub type Manifest = BTreeMap<ObjectId, Settings>;

/// The part of pgcapture that manages an object. A manifest must not declare an object that has an owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A section of the node's configuration file.
    NodeConfig,
    /// The upgrade of the named source.
    Upgrade(String),
    /// The named sink. The object is the consumer through which that sink reads.
    Sink(String),
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeConfig => f.write_str("the node's configuration file"),
            Self::Upgrade(source) => write!(f, "the upgrade of source {source}"),
            Self::Sink(sink) => write!(f, "sink {sink}"),
        }
    }
}

/// An object of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Existing {
    /// A source lacks `ddl` and `plugin` if its database could not be read.
    pub settings: Settings,
    /// A command that adds or removes this sink was interrupted.
    pub is_incomplete: bool,
    /// A node added this source, from a configuration file or a resolver.
    pub is_automatic: bool,
    /// The connected sessions of a consumer.
    pub sessions: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    pub objects: BTreeMap<ObjectId, Existing>,
    /// The owner of each managed object. Includes objects of the configuration file that the node could not add.
    pub owners: BTreeMap<ObjectId, Owner>,
}

impl Cluster {
    /// Returns the objects that a manifest may declare.
    pub fn declarable(&self) -> impl Iterator<Item = (&ObjectId, &Existing)> {
        let objects = self.objects.iter();
        objects.filter(|(id, _)| !self.owners.contains_key(*id))
    }

    #[must_use]
    pub fn is_upgrading(&self, source: &str) -> bool {
        let mut owners = self.owners.values();
        owners.any(|owner| matches!(owner, Owner::Upgrade(it) if it == source))
    }
}

/// Returns the word that `text` is probably a misspelling of.
pub fn nearest<'a>(text: &str, words: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    const SIMILARITY_MIN: f64 = 0.8;
    /// No key or name is longer, and the comparison takes quadratic time.
    const TEXT_BYTES_MAX: usize = 128;
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    let text = text.to_lowercase();
    let scored = words.into_iter();
    scored
        .map(|word| (strsim::jaro_winkler(&text, word), word))
        .filter(|(score, _)| *score >= SIMILARITY_MIN)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, word)| word)
}

//! The interface between the runner and a kind of target.

use std::{collections::BTreeMap, fmt, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    cluster::Options,
    dump::TableName,
    lsn::Lsn,
    sink::{
        error::SinkError,
        event::{Batch, Batching},
        settings::Format,
        stamp::Writer,
        table::Table,
    },
};
use url::Url;

use crate::verify::Inspector;

/// A kind of target.
#[derive(Debug)]
pub struct Kind {
    pub name: &'static str,
    /// The URL schemes of its destinations.
    pub schemes: &'static [&'static str],
    /// The first is the default. Empty if the option `format` does not apply.
    pub formats: &'static [Format],
    /// The default of the option `debezium_schema`.
    pub has_debezium_schema: bool,
    /// Its options besides the shared ones.
    pub options: &'static [(&'static str, OptionKind)],
    pub batching: Batching,
    /// Whether the sink gets schema events. It must then handle renamed and replaced tables.
    pub follows_schemas: bool,
    /// Whether the sink takes unchanged values from the target, and requests a resync if it has none.
    pub fills_unchanged: bool,
    /// Validates the URL and the options, without any I/O.
    pub configure: fn(Target) -> Result<Box<dyn Connector>, SinkError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionKind {
    Plain,
    /// A reference such as `file:/path`, whose content is in [`Target::secrets`].
    Secret,
    /// Comma-separated URLs of further servers, which `[sinks] allow` must allow.
    Servers,
}

/// The names that events and topics carry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    pub sink: String,
    pub source: String,
    /// The source's database.
    pub database: String,
}

/// Everything that configures one target.
#[derive(Clone, Debug)]
pub struct Target {
    pub url: Url,
    pub format: Format,
    pub has_debezium_schema: bool,
    /// The options of this kind that are set.
    pub options: Options,
    pub secrets: Secrets,
    pub names: Names,
    pub writer: Writer,
}

/// The contents of secret options, by option name. `Debug` shows only the names.
#[derive(Clone, Default)]
pub struct Secrets(pub BTreeMap<String, String>);

impl Secrets {
    #[must_use]
    pub fn get(&self, option: &str) -> Option<&str> {
        self.0.get(option).map(String::as_str)
    }
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// A configured target. Each call must return within a bounded time.
#[async_trait]
pub trait Connector: Send + Sync {
    /// Checks that the sink could write these tables, without disturbing another writer or leaving
    /// anything in the target. Returns warnings.
    async fn check(&self, tables: &[Arc<Table>]) -> Result<Vec<String>, SinkError>;

    /// Fences earlier instances of the sink, and then reads the target's position.
    async fn open(&self, repairs: Arc<dyn Repairs>) -> Result<Opened, SinkError>;

    /// Returns `None` if this kind of target cannot be compared with the source.
    fn inspector(&self) -> Option<Box<dyn Inspector>> {
        None
    }
}

pub struct Opened {
    pub sink: Box<dyn Sink>,
    /// The last [`Batch::position`] that the target stored. `None` if it has none or stores none.
    pub position: Option<Checkpoint>,
    /// False for a target that stores no position, and therefore gets repeats after a crash.
    pub stores_position: bool,
}

/// An open target.
#[async_trait]
pub trait Sink: Send {
    /// Writes a batch that is not empty, and returns once it is durable. Must return within a
    /// bounded time.
    ///
    /// The position may be stored only when all events are durable. After [`WriteError::Failed`] the
    /// runner opens the target again, and repeats the same batch unless the position shows that it
    /// was written. The future can also be dropped at any time, together with the sink.
    async fn write(&mut self, batch: &Arc<Batch>) -> Result<(), WriteError>;

    /// Limits the encoded rows that later writes keep in memory. A sink that always sends its rows in
    /// requests of a limited size need not implement this.
    fn limit_output(&mut self, _bytes_max: usize) {}

    /// Returns whether the sink must create or update a table whose dump has ended without a row. It then gets a `Body::Schema`
    /// from the source's catalog.
    async fn needs_schema(&mut self, _table: &TableName) -> Result<bool, SinkError> {
        Ok(false)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum WriteError {
    Failed(SinkError),
    /// The target can never take some events. The sink stays usable, and has not stored the
    /// position. The runner halts, or writes these events as dead letters and the rest as a new batch.
    Rejected {
        /// How many leading events are durable, apart from rejected ones, and need no repeat.
        written: usize,
        /// Each event's index, and a reason that names the column or limit but no value.
        events: Vec<(usize, String)>,
    },
}

impl From<SinkError> for WriteError {
    fn from(error: SinkError) -> Self {
        Self::Failed(error)
    }
}

/// Lets a sink ask for a resync.
#[async_trait]
pub trait Repairs: Send + Sync {
    /// Durably records that a table must be dumped at `after` or later. Call it before the write
    /// that makes the table stale, so that a crash cannot lose the request.
    async fn request(&self, table: &TableName, reason: &str, after: Lsn) -> Result<(), SinkError>;

    /// Like [`Self::request`], for all tables.
    async fn request_all(&self, reason: &str, after: Lsn) -> Result<(), SinkError>;

    /// Returns whether a request with this reason is needless, because a resync is approved or the
    /// same request already waits for approval. The sink then gets a `Body::DumpEnd` for the table,
    /// unless a user dismisses the request.
    fn is_pending(&self, table: &TableName, reason: &str) -> bool;
}

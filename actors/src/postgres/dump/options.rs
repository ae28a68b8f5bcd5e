//! What to read, from where, and within which limits.

use std::time::Duration;

pub use pgcapture_engine::cluster::ReplicaKind;
use pgcapture_engine::{
    dump::{DumpId, Extent, Heap, KeyRange},
    history::Server,
    lsn::Lsn,
};

use super::applied::{Applied, Published};
use crate::postgres::Config;

/// Time that a range waits for a replica to reach the position it needs. A standby that streams is
/// milliseconds behind; one that is further is better used for something else meanwhile.
pub const BEHIND_MAX: Duration = Duration::from_secs(10);
/// Time that a snapshot on the source waits for transactions that are writing. Less than
/// [`pgcapture_engine::splice::HOLD_MAX`], so that the range ends with the name of the one that is open.
pub const SNAPSHOT_MAX: Duration = Duration::from_secs(4);
/// Time that a range waits for the lock on its table: an ALTER TABLE or VACUUM FULL is at work.
pub const LOCK_MAX: Duration = Duration::from_secs(30);
/// Time after which the server ends a transaction in which we ask nothing: between two questions about
/// a snapshot there is less than a millisecond unless we hang. While rows are read their consumer may
/// take any time.
pub const IDLE_TRANSACTION_MAX: Duration = Duration::from_secs(60);
/// Silence after which a replica that is being read is taken for dead. A sweep over a large table
/// that finds nothing is silent; TCP keepalive notices a vanished host much sooner.
pub const SILENCE_MAX: Duration = Duration::from_secs(3_600);
/// The same for a range of pages, which is read in seconds. The changes of its consumer wait meanwhile.
pub(super) const PAGES_SILENCE_MAX: Duration = Duration::from_secs(300);

/// Where rows are read from.
#[derive(Clone, Debug)]
pub struct ReplicaOptions {
    /// How to connect, password included; the database is that of the source.
    pub config: Config,
    /// What it is.
    pub kind: ReplicaKind,
    /// Identity of the source's cluster ([`crate::postgres::catalog::ServerInfo`]).
    pub system_identifier: u64,
    /// The history of the source's server; `None` when it is not known.
    pub server: Option<Server>,
    /// Publication of the source: it decides tables, columns and rows.
    pub publication: String,
    /// Whether the source is captured in binary form; rows come in the same form.
    pub binary: bool,
    /// Connections at once, at most; a range is one. Another range waits for one to be free.
    pub connections_max: u32,
    /// Limits.
    pub limits: ReadLimits,
    /// Of a logical replica. Its positions are those of the log, not of a server.
    pub applied: Option<Applied>,
}

impl ReplicaOptions {
    /// Returns the relation that lists what is published.
    pub(super) fn published_sql(&self) -> String {
        match &self.applied {
            Some(applied) => applied.published.sql(&self.publication),
            None => "pg_catalog.pg_publication_tables".to_owned(),
        }
    }

    /// Tells whether the replica has notes of its source's catalog.
    pub(super) fn has_notes(&self) -> bool {
        self.applied
            .as_ref()
            .is_some_and(|it| it.published == Published::Noted)
    }

    /// Returns the expression whose value changes when the pages of a file mean other rows.
    pub(super) fn layout_sql(&self, filenode: &str) -> String {
        match self.applied {
            Some(_) => super::applied::layout_sql(filenode),
            None => filenode.to_owned(),
        }
    }
}

/// Limits of reading; the defaults are the constants of this module.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// See [`BEHIND_MAX`].
    pub behind_max: Duration,
    /// See [`SNAPSHOT_MAX`].
    pub snapshot_max: Duration,
    /// See [`LOCK_MAX`].
    pub lock_max: Duration,
    /// See [`IDLE_TRANSACTION_MAX`].
    pub idle_transaction_max: Duration,
    /// See [`SILENCE_MAX`].
    pub silence_max: Duration,
    /// A larger row (bytes, encoded) is an error, as it is for the decoder of the source.
    pub row_bytes_max: usize,
}

impl Default for ReadLimits {
    fn default() -> Self {
        Self {
            behind_max: BEHIND_MAX,
            snapshot_max: SNAPSHOT_MAX,
            lock_max: LOCK_MAX,
            idle_transaction_max: IDLE_TRANSACTION_MAX,
            silence_max: SILENCE_MAX,
            row_bytes_max: 64 << 20,
        }
    }
}

/// One range to read.
#[derive(Clone, Debug)]
pub struct RangeRequest {
    /// For `application_name`: `pgcapture/dump/d-41`.
    pub dump: DumpId,
    /// Which heap.
    pub heap: Heap,
    /// Which of its rows.
    pub extent: Extent,
    /// Only the rows with these keys; a sweep takes all.
    pub keys: Option<KeyRange>,
    /// Every transaction that commits before this position must be in.
    pub at_least: Lsn,
    /// The rate (bytes/s of encoded rows) at which it is read, if there is one: the server is then
    /// asked for a step of rows at a time, so that it does not run ahead of the reader.
    pub bytes_per_second: Option<u64>,
}

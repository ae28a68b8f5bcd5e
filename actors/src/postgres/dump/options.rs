//! Dump source options, read limits and range requests.

use std::time::Duration;

pub use pgcapture_engine::cluster::ReplicaKind;
use pgcapture_engine::{
    dump::{DumpId, Extent, Heap, KeyRange},
    lsn::Lsn,
    slot::history::Server,
};

use super::applied::{AppliedLog, PublishedTables};
use crate::postgres::{Config, catalog::publication_tables, quote_literal};

/// How long a range waits for a dump source to reach the required position. A streaming standby
/// lags by milliseconds. One that lags more is better used for other work meanwhile.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a snapshot on the source waits for open write transactions. It is shorter than
/// [`pgcapture_engine::delivery::splice::HOLD_MAX`], so that the range fails with an error that names the
/// open transaction.
pub const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a range waits for its table lock, for example during ALTER TABLE or VACUUM FULL.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long our transaction may be idle before the server ends it. The queries that set up a
/// snapshot are less than a millisecond apart, unless we hang. The limit does not apply while rows
/// are read, because the consumer may take any amount of time.
pub const IDLE_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a read may receive no data before the dump source is considered dead. A sweep that
/// finds nothing in a large table sends no data for a long time. TCP keepalive detects a dead host
/// much sooner.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The idle timeout for a page range. It is shorter, because the read takes only seconds and holds back the
/// consumer's changes.
pub(super) const PAGES_IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// The configuration of a dump source.
#[derive(Clone, Debug)]
pub struct ReplicaOptions {
    /// Connection settings, including the password. The database is the source's.
    pub config: Config,
    pub kind: ReplicaKind,
    /// The system identifier of the source's cluster ([`crate::postgres::catalog::ServerInfo`]).
    pub system_identifier: u64,
    /// The timeline history of the source's server; `None` if unknown.
    pub server: Option<Server>,
    /// The source's publication, which selects the tables, columns and rows.
    pub publication: String,
    /// Whether the source is captured in binary format. Dump rows use the same format.
    pub binary: bool,
    /// Maximum number of connections. Each range uses one, and further ranges wait for a free one.
    pub connections_max: u32,
    pub limits: ReadLimits,
    /// Set for a logical replica, whose positions are change log positions rather than server LSNs.
    pub applied: Option<AppliedLog>,
}

impl ReplicaOptions {
    /// Returns the SQL relation that lists the published tables.
    pub(super) fn published_sql(&self, version: u32) -> String {
        match &self.applied {
            Some(applied) => applied.published.sql(),
            None => publication_tables(version, &quote_literal(&self.publication)),
        }
    }

    /// Returns whether the replica has a copy of its source's catalog.
    pub(super) fn has_source_catalog(&self) -> bool {
        self.applied
            .as_ref()
            .is_some_and(|it| it.published == PublishedTables::Recorded)
    }

    /// Returns an expression whose value changes whenever a file's pages may hold different rows.
    pub(super) fn layout_sql(&self, filenode: &str) -> String {
        match self.applied {
            Some(_) => super::applied::layout_sql(filenode),
            None => filenode.to_owned(),
        }
    }
}

/// Read limits. The defaults are this module's constants.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits {
    /// See [`CATCH_UP_TIMEOUT`].
    pub catch_up_timeout: Duration,
    /// See [`SNAPSHOT_TIMEOUT`].
    pub snapshot_timeout: Duration,
    /// See [`LOCK_TIMEOUT`].
    pub lock_timeout: Duration,
    /// See [`IDLE_TRANSACTION_TIMEOUT`].
    pub idle_transaction_timeout: Duration,
    /// See [`IDLE_TIMEOUT`].
    pub idle_timeout: Duration,
    /// Maximum encoded row size in bytes. A larger row is an error, as it is in the source's
    /// decoder.
    pub row_bytes_max: usize,
}

impl Default for ReadLimits {
    fn default() -> Self {
        Self {
            catch_up_timeout: CATCH_UP_TIMEOUT,
            snapshot_timeout: SNAPSHOT_TIMEOUT,
            lock_timeout: LOCK_TIMEOUT,
            idle_transaction_timeout: IDLE_TRANSACTION_TIMEOUT,
            idle_timeout: IDLE_TIMEOUT,
            row_bytes_max: 64 << 20,
        }
    }
}

/// One range to read.
#[derive(Clone, Debug)]
pub struct RangeRequest {
    /// Used in `application_name`, as in `pgcapture/dump/d-41`.
    pub dump: DumpId,
    pub heap: Heap,
    /// The rows of the heap to read.
    pub extent: Extent,
    /// Restricts the range to rows with these keys. A sweep ignores it.
    pub keys: Option<KeyRange>,
    /// The snapshot must contain every transaction committed before this position.
    pub at_least: Lsn,
    /// Optional rate limit in encoded bytes per second. Rows are then fetched in steps, so that the
    /// server does not run ahead of the reader.
    pub bytes_per_second: Option<u64>,
}

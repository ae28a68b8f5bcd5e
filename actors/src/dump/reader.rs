//! The `RowReader` trait, implemented by PostgreSQL in production and by a script in tests.
//!
//! A reader offers three operations on a dump source: looking up table layouts, reading the rows of
//! a range, and probing health. It knows nothing about dumps, schedules or sessions, and keeps only
//! connections between calls.

use std::fmt::Debug;

use async_trait::async_trait;
use pgcapture_engine::{
    cluster::{Replica, Source, TableLayout},
    dump::{
        DumpId, Extent, Heap, KeyRange, ReplicaFacts,
        matching::{FoundHeap, Lookup},
    },
    lsn::Lsn,
};

use super::{DumpError, RowBatch};
use crate::{memory::RangeQuota, postgres::dump::Sharing};

/// Reads rows and catalogs from dump sources.
#[async_trait]
pub trait RowReader: Debug + Send + Sync {
    /// Resolves names (`public.orders`) and patterns (`public.*`) to tables. A partitioned table
    /// resolves to its leaf partitions.
    ///
    /// # Errors
    ///
    /// [`DumpError`] if the dump source cannot be queried or is not a replica of this source.
    /// Problems with individual tables are listed in the result instead.
    async fn resolve_tables(
        &self,
        target: &ReadTarget,
        tables: &[String],
    ) -> Result<ResolvedTables, DumpError>;

    /// Like [`Self::resolve_tables`], but waits if the dump source still lacks a table or a partition that the source has.
    /// Also waits for the open transactions whose rows the stream may omit.
    ///
    /// # Errors
    ///
    /// Also [`DumpError`] if the dump source does not catch up, or such a transaction does not end, within the reader's limits.
    async fn resolve_current_tables(
        &self,
        target: &ReadTarget,
        tables: &[String],
    ) -> Result<ResolvedTables, DumpError> {
        self.resolve_tables(target, tables).await
    }

    /// Takes a snapshot and opens a range in it. Waits for a lagging dump source, up to the
    /// reader's limits. Cancellation-safe: dropping the future or the result cancels the query on
    /// the server.
    ///
    /// # Errors
    ///
    /// [`DumpError`], whose `retry_policy` applies to the range.
    async fn open(&self, target: &ReadTarget, order: &RangeSpec) -> Result<OpenedRows, DumpError>;

    /// Probes the health of a dump source.
    ///
    /// # Errors
    ///
    /// [`DumpError`] if the dump source cannot be queried or is not a replica of this source.
    async fn health(&self, target: &ReadTarget) -> Result<ReplicaFacts, DumpError>;

    /// Closes the connections to a dump source that was removed.
    fn release(&self, _replica: &str) {}
}

/// A dump source and the source that it replicates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadTarget {
    pub replica: Replica,
    /// The source's publication determines the table labels and columns. Its server identity is
    /// compared with the dump source's.
    pub source: Source,
    /// Whether [`RowReader::resolve_current_tables`] fails if the source is unreachable.
    pub needs_source: bool,
}

/// The result of resolving table names and patterns.
#[derive(Debug, Default)]
pub struct ResolvedTables {
    /// Readable heaps, ordered by label and name.
    pub tables: Vec<ResolvedTable>,
    /// Requested or matched relations that cannot be dumped: missing, a view, not published, or
    /// lacking privileges.
    pub problems: Vec<DumpError>,
}

impl ResolvedTables {
    /// Returns the tables as a `Lookup`. `replica` names the logical replica on which they were found, if any.
    pub(super) fn lookup<'a>(&'a self, replica: Option<&'a str>) -> Lookup<'a> {
        let heaps = self.tables.iter().map(|it| FoundHeap {
            heap: &it.heap,
            is_empty: it.layout.pages_end == 0,
        });
        Lookup {
            heaps: heaps.collect(),
            replica,
        }
    }
}

/// A physical table that can be read, such as one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedTable {
    pub heap: Heap,
    pub layout: TableLayout,
    /// Whether a final sweep must look for rows that moved during the dump, because the stream may lack their values.
    pub needs_sweep: bool,
    /// Determines whether, and by which key, logical replicas can split the read of this heap.
    pub sharing: Sharing,
}

/// The parameters for reading one range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeSpec {
    pub dump: DumpId,
    pub heap: Heap,
    /// The part of the heap to read.
    pub extent: Extent,
    /// Restricts the read to rows with these keys. A sweep reads all keys.
    pub keys: Option<KeyRange>,
    /// The snapshot must contain every transaction that commits before this position.
    pub at_least: Lsn,
    /// Rate limit in bytes of encoded rows per second. `None` means unlimited.
    pub bytes_per_second: Option<u64>,
}

/// A range that is being read.
#[derive(Debug)]
pub struct OpenedRows {
    /// The snapshot's position. The rows reflect every transaction that commits before it, and none
    /// that commits at or after it.
    pub at: Lsn,
    pub rows: Box<dyn RowSource>,
}

/// A stream of row batches.
#[async_trait]
pub trait RowSource: Debug + Send {
    /// Makes the source fail before it receives a row that `quota` does not admit.
    fn limit_rows(&mut self, _quota: RangeQuota) {}

    /// Returns the next batch. Returns `None` once the server has returned the last row and
    /// confirmed that the table was not rewritten.
    ///
    /// After an error, the preceding rows are valid but incomplete.
    async fn next(&mut self) -> Result<Option<RowBatch>, DumpError>;
}

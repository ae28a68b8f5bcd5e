//! Result types for dump source health checks and dump planning.

use std::time::Duration;

use pgcapture_engine::{
    dump::{Heap, TableName},
    lsn::Lsn,
};

use super::ReadError;

/// A dump source's health, used to decide whether to pause a dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaHealth {
    /// The replay LSN; on the source, the flush LSN.
    pub replayed: Lsn,
    /// The receive LSN; `None` if the server is not streaming or is the source.
    pub received: Option<Lsn>,
    /// The age of the last replayed transaction while more WAL awaits replay. Zero if all received
    /// WAL has been replayed, and `None` before the first transaction.
    pub replay_delay: Option<Duration>,
    pub is_replay_paused: bool,
    /// Other clients' sessions that are running a statement.
    pub active_count: u32,
    /// Other clients' sessions that are waiting for a lock.
    pub waiting_count: u32,
    /// The duration of other clients' longest-running statement. `None` if there is none, or if the
    /// role lacks `pg_monitor`.
    pub longest_statement: Option<Duration>,
    /// How long replay waits for a conflicting statement. `None` means indefinitely.
    pub conflict_wait: Option<Duration>,
}

/// The tables of a dump.
#[derive(Debug)]
pub struct TablePlan {
    /// The readable heaps, ordered by label and name.
    pub tables: Vec<DumpTable>,
    /// Requested tables that cannot be read.
    pub problems: Vec<TableProblem>,
    /// The position at which the plan was made.
    pub position: PlanPosition,
    /// The page size in bytes: 8,192 unless PostgreSQL was built with another size.
    pub page_bytes: u32,
}

/// The position at which a dump was planned.
///
/// Every range of the dump must be opened with `at_least >= at`. Each range's snapshot then
/// contains every transaction older than `since_xid`, so the rows that those transactions moved
/// cannot be missed and need no sweep. This also applies on the same dump source: a restarted
/// standby has been observed to serve queries from an earlier position than it had reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanPosition {
    /// Every transaction that the plan saw committed before this position.
    pub at: Lsn,
    /// The oldest transaction that was still running, for
    /// [`pgcapture_engine::dump::Extent::Sweep`].
    pub since_xid: u32,
}

/// A heap that can be dumped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpTable {
    pub heap: Heap,
    pub page_count: u32,
    /// Size of the heap and its TOAST table.
    pub byte_count: u64,
    /// The estimate from the last ANALYZE or VACUUM; `None` if neither has run.
    pub row_estimate: Option<u64>,
    /// Whether changes may omit TOASTed values, or the publication omits updates. A row that moves
    /// from an unread page to an already read page is then completed only by the final sweep.
    pub needs_sweep: bool,
    /// Set only for a logical replica.
    pub sharing: Sharing,
}

/// Logical replicas can split the read of a heap among them if this value is equal on all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sharing {
    /// The hashable columns of the heap's key.
    pub key: Vec<String>,
    /// The other properties that determine which rows fall in a key range: key types, encoding,
    /// byte order and partition bounds.
    pub signature: String,
}

/// A requested table that cannot be dumped.
#[derive(Debug)]
pub struct TableProblem {
    /// The requested name or pattern, or the table that it matched.
    pub name: TableName,
    pub error: ReadError,
}

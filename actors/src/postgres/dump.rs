//! Reads a dump (also called a backfill or snapshot) from a dump source, in ranges of heap pages.
//! Contains all SQL for dumps.
//!
//! `options` defines what to read and from where. `replica` checks the dump source's health. `plan`
//! lists the tables, after `older_writers` has waited for rows that the stream omits. `range` reads one range in a snapshot with a known position. That snapshot
//! comes from `position` on a standby, `slot_snapshot` on the source, and `logical_snapshot` with
//! `applied` on a logical replica. `facts` makes the columns match those of the change stream.
//!
//! # Entry points
//!
//! ```text
//! Replica::new(ReplicaOptions) -> Replica                     cheap to clone; connects when needed
//! Replica::health(&self) -> Result<ReplicaHealth, ReadError>  once a second or so
//! Replica::plan(&self, names: &[String]) -> Result<TablePlan, ReadError>
//! Replica::open(&self, RangeRequest) -> Result<RangeReader, ReadError>   waits, within its limits
//! RangeReader::at(&self) -> Lsn                               position of the snapshot, exclusive
//! RangeReader::accuracy(&self) -> PositionAccuracy            may it hold later commits?
//! RangeReader::next(&mut self) -> Result<Option<RowBatch>, ReadError>   None: all rows were read
//! ```
//!
//! Dropping a reader before its end cancels the read. Connections are pooled.
//! [`ReadError::is_about_replica`] reports whether another dump source may succeed.

mod applied;
mod candidates;
mod error;
mod facts;
mod logical_snapshot;
mod older_writers;
mod options;
mod plan;
mod position;
mod range;
mod replica;
mod session;
mod slot_snapshot;
mod source_catalog;
mod status;
mod steps;

pub use self::{
    applied::{AppliedLog, PublishedTables, applied_position},
    candidates::SourceHeaps,
    error::ReadError,
    older_writers::OlderWriters,
    options::{
        CATCH_UP_TIMEOUT, IDLE_TIMEOUT, IDLE_TRANSACTION_TIMEOUT, LOCK_TIMEOUT, RangeRequest,
        ReadLimits, ReplicaKind, ReplicaOptions, SNAPSHOT_TIMEOUT,
    },
    position::PositionAccuracy,
    range::RangeReader,
    replica::Replica,
    source_catalog::SourceCatalog,
    status::{DumpTable, PlanPosition, ReplicaHealth, Sharing, TablePlan, TableProblem},
};

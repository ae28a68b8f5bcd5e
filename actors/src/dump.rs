//! Dumps (backfills): reads the existing rows of tables from dump sources and delivers them to
//! sessions.
//!
//! [`RangeSource`] is the interface to the gateway. A subscription with a session pulls a range,
//! opens it at a position that the subscription has not passed yet, and reports how the range
//! ended. A range that is given up is assigned again. A range is finished once its last row has
//! been acknowledged.
//!
//! [`RangeReader`] is the interface between nodes. The leader's controller chooses the node that
//! reads a range, and that node reads it for the holder of the ticket.

mod former;
mod handle;

mod plan;

mod targets;

mod spread;

mod hub;

mod controller;

mod worker;

mod dumper;

mod read_ahead;

mod reader;

mod postgres_reader;

mod applied_database;

pub mod scripted;

use std::{
    fmt::{self, Debug},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    codes::ErrorCode,
    dump::{DumpId, Extent, Heap, KeyRange},
    lsn::Lsn,
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

pub use self::{
    applied_database::AppliedDatabase,
    former::current_dump_sources,
    handle::DumpControllerHandle,
    hub::{OtherNodes, ReaderNode},
    plan::{DumpRequest, ScheduledRange, TableRequest},
    postgres_reader::{PostgresReader, ReplicaConfigs},
    read_ahead::{RangeMemory, send_rows},
    reader::{
        OpenedRows, RangeSpec, ReadTarget, ResolvedTable, ResolvedTables, RowReader, RowSource,
    },
};
use crate::cursors::SubscriptionId;

/// Maximum number of row batches queued between a dumper and a session. One batch is delivered
/// while the next is read, so a longer queue would only use memory.
pub const ROW_BATCHES_WAITING_MAX: usize = 4;

/// Supplies dump ranges to a gateway.
#[async_trait]
pub trait RangeSource: Debug + Send + Sync {
    /// Watches a counter that changes whenever a range may be available to pull. The channel is
    /// closed if no range will ever be available.
    fn changes(&self) -> watch::Receiver<u64>;

    /// Returns a source dedicated to one subscription, to be used instead of this one. The gateway
    /// drops it after the subscription's last session has left and all ranges have been returned.
    fn for_subscription(&self, _id: &SubscriptionId) -> Option<Arc<dyn RangeSource>> {
        None
    }

    /// Takes the next range that is due for a subscription. If this returns `None`, wait for
    /// [`Self::changes`].
    ///
    /// The caller must return every range through [`Self::finish`] or [`Self::give_up`].
    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError>;

    /// Like `pull`, for a session on the named node. That node reads the range itself if it can. A
    /// name that matches no node expresses no preference.
    async fn pull_for(
        &self,
        id: &SubscriptionId,
        _node: &str,
    ) -> Result<Option<RangeTicket>, DumpError> {
        self.pull(id).await
    }

    /// Reports that the server has returned the last row of a range. The rows may still be in
    /// transit. A caller that opened the range with [`Self::open`] need not call this.
    async fn mark_read(&self, _ticket: &RangeTicket) {}

    /// Opens a range in a snapshot that contains every transaction that commits before `at_least`.
    /// Waits a limited time for a lagging dump source. Dropping the result cancels the read.
    ///
    /// After an error, the caller must give up the range.
    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError>;

    /// Durably records that every row of the range was acknowledged. Idempotent.
    ///
    /// # Errors
    ///
    /// Fails if the result could not be recorded. The range may then be assigned again.
    async fn finish(&self, ticket: RangeTicket, delivered: Delivered) -> Result<(), DumpError>;

    /// Returns a range that was not fully acknowledged. It is assigned again after a back-off.
    async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason);
}

/// Reads ranges on this node, regardless of which node assigned them.
#[async_trait]
pub trait RangeReader: Debug + Send + Sync {
    /// Opens a range in a snapshot that contains every transaction that commits before the
    /// `at_least` of both the request and its ticket. Waits a limited time for a lagging dump
    /// source. Dropping the result cancels the read.
    ///
    /// # Errors
    ///
    /// The error has [`RangeRetryPolicy::OtherNode`] if this node is the cause.
    async fn read(&self, order: ReadRequest) -> Result<OpenedRange, DumpError>;
}

/// A request to read a range.
pub struct ReadRequest {
    pub ticket: RangeTicket,
    /// The snapshot must contain every transaction that commits before this position.
    pub at_least: Lsn,
    /// Cancels the read when the rows may no longer be delivered.
    pub stop: CancellationToken,
    /// Runs once the server has returned the last row. The rows may still be in transit.
    pub on_read: BoxFuture<'static, ()>,
}

impl fmt::Debug for ReadRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("ReadOrder");
        let debug = debug.field("ticket", &self.ticket);
        debug
            .field("at_least", &self.at_least)
            .finish_non_exhaustive()
    }
}

/// A range source that never has a range, for a gateway without dumps.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoRanges;

#[async_trait]
impl RangeSource for NoRanges {
    fn changes(&self) -> watch::Receiver<u64> {
        // The channel is already closed, so callers do not wait.
        watch::channel(0).1
    }

    async fn pull(&self, _: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        Ok(None)
    }

    async fn open(&self, _: &RangeTicket, _: Lsn) -> Result<OpenedRange, DumpError> {
        let (_, rows) = mpsc::channel(1);
        Ok(OpenedRange {
            at: Lsn::ZERO,
            rows,
        })
    }

    async fn finish(&self, _: RangeTicket, _: Delivered) -> Result<(), DumpError> {
        Ok(())
    }

    async fn give_up(&self, _: RangeTicket, _: GiveUpReason) {}
}

/// Permission to run one range once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeTicket {
    /// Unique for the lifetime of the controller. A report with an outdated number is ignored.
    pub number: u64,
    pub dump: DumpId,
    /// The source into whose change stream the rows are merged.
    pub source: String,
    pub heap: Heap,
    /// The part of the physical table to read.
    pub extent: Extent,
    /// Restricts the read to rows with these keys. A sweep reads all keys.
    pub keys: Option<KeyRange>,
    /// Name of the dump source to read from.
    pub replica: String,
    /// The node that reads the range. Empty on a single node, which reads the range itself.
    pub node: String,
    /// The address of the node that reads the range. Empty if the cluster state has none.
    pub address: String,
    /// The snapshot must contain every transaction that commits before this position, regardless of
    /// how far the session has delivered.
    pub at_least: Lsn,
    /// Read rate limit. `None` means unlimited.
    pub rate_bytes_per_second: Option<u64>,
    /// Maximum number of the dump's ranges that are read concurrently.
    pub parallel: u32,
    /// Rows that move while the table is read are delivered only as updates. A consumer that
    /// filters out updates would miss them.
    pub needs_updates: bool,
}

/// A range that is being read.
#[derive(Debug)]
pub struct OpenedRange {
    /// The snapshot's position. The rows reflect every transaction that commits before it, and none
    /// that commits at or after it.
    pub at: Lsn,
    /// The rows, followed by [`RowEvent::End`]. If the channel closes without that event, the
    /// reader has crashed.
    pub rows: mpsc::Receiver<RowEvent>,
}

/// An event from the reader of a range.
#[derive(Debug)]
pub enum RowEvent {
    Rows(RowBatch),
    /// The server has returned the last row.
    End,
    /// The read failed. The preceding rows are valid but incomplete.
    Failed(DumpError),
}

/// Rows of one table in a single buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowBatch {
    /// Concatenated encoded `pgcapture.Message`s.
    pub bytes: Bytes,
    /// Offset and length of each message in `bytes`.
    pub rows: Vec<(u32, u32)>,
}

/// Delivery totals of a finished range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivered {
    pub row_count: u64,
    /// Encoded size of the rows.
    pub bytes: u64,
}

/// The reason why a range was returned unfinished.
#[derive(Debug)]
pub enum GiveUpReason {
    /// The consumer disconnected. The range is assigned again immediately.
    Disconnected,
    /// The consumer requeued a row. Holds the consumer's reason.
    Requeued(String),
    /// The consumer did not receive or acknowledge anything for too long.
    Stalled,
    /// The snapshot was older than the position that the session had already delivered.
    TooOld,
    /// The range could not be read.
    Failed(DumpError),
}

/// An error from a dump operation.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct DumpError {
    pub error_code: &'static ErrorCode,
    /// The error message with its chain of causes. Never contains a secret or row data.
    pub message: String,
    pub retry_policy: RangeRetryPolicy,
}

/// Retry policy for a range that could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RangeRetryPolicy {
    /// Retry after a back-off. The dump source was unreachable, cancelled the query, or lagged.
    Retry,
    /// Retry immediately on another node. The reading node is unreachable or at capacity.
    OtherNode,
    /// The table was rewritten and must be planned again.
    Replan,
    /// The error is permanent. The table fails with this error.
    Fail,
}

#[cfg(test)]
mod tests;

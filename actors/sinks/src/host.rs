//! What the runner needs from the node.

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    cluster::{Dump, OptionChanges, SecretRef},
    delivery::ledger::{Ack, Capacity},
    dump::{DumpId, TableName},
    sink::{allow::Destination, error::SinkError, progress::Progress, request::PublishedName},
};
use pgcapture_proto::{admin::v1::TypeLayout, pgcapture::TableSchema};

/// The node's allowlists. Also used to check a sink before it exists.
#[async_trait]
pub trait Access: Send + Sync {
    /// Checks a destination against `[sinks] allow`.
    async fn allow(&self, destination: &Destination) -> Result<(), SinkError>;

    /// Reads a secret that `[node] secrets` allows.
    async fn secret(&self, reference: &SecretRef) -> Result<String, SinkError>;
}

/// The node's services for one running sink. After a call has changed the cluster state,
/// [`Self::progress`] and [`Self::dump`] show the change.
#[async_trait]
pub trait Host: Access {
    /// Opens a session of the sink's subscription that may leave `window` unacknowledged.
    async fn subscribe(
        &self,
        parameters: prost_types::Struct,
        window: Capacity,
    ) -> Result<Box<dyn Subscription>, SinkError>;

    /// Returns the most bytes that the node's memory limit allows in one batch. It falls when the
    /// node starts further sinks.
    fn batch_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Returns the most bytes of a batch that may be in memory in the target's format.
    fn output_bytes_max(&self) -> usize {
        self.batch_bytes_max().saturating_mul(4)
    }

    /// Returns the user-defined types of the database that the source had in an incarnation.
    async fn types(&self, incarnation: u16) -> Result<Vec<TypeLayout>, SinkError>;

    /// Returns the current schemas of those `tables` that are still captured.
    async fn schemas(&self, tables: &BTreeSet<TableName>) -> Result<Vec<TableSchema>, SinkError>;

    /// Returns the name that a table's rows have in the stream.
    async fn published_name(&self, table: &TableName) -> Result<PublishedName, SinkError>;

    fn progress(&self) -> Progress;

    /// Commits changes to the sink's progress spec.
    async fn save(&self, changes: OptionChanges) -> Result<(), SinkError>;

    /// Cancels the subscription's unfinished dumps, and starts one of `tables`, or of all the sink's
    /// tables. Skips tables that are not captured or selected, and returns `None` if none is left.
    async fn start_dump(&self, tables: Option<&[TableName]>) -> Result<Option<DumpId>, SinkError>;

    fn dump(&self, id: DumpId) -> Option<Arc<Dump>>;
}

/// A session of the sink's subscription.
#[async_trait]
pub trait Subscription: Send {
    /// Waits for the next gRPC frames of `CaptureMessage`. Cancellation-safe.
    async fn next(&mut self) -> Result<Bytes, SinkError>;

    /// Declares that the sink needs twice the usual memory to convert a large row.
    fn mark_heavy(&self) {}

    /// Returns the memory permit for the frames that [`Self::next`] has just returned, if they needed
    /// one. Drop it once their rows are written. It completes if the node needs the memory earlier.
    fn take_permit(&mut self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    async fn ack(&mut self, ack: Ack) -> Result<(), SinkError>;

    /// Has a dump range read again.
    async fn requeue(&mut self, range: u32, reason: &str) -> Result<(), SinkError>;
}

//! The information that the options `Schemas` and `DumpMarks` need from outside the gateway.

use std::{fmt::Debug, sync::Arc};

use async_trait::async_trait;
use pgcapture_engine::{cluster::State, dump::TableName};
use pgcapture_proto::pgcapture::TableSchema;
use tokio::sync::watch;

/// Describes the tables and the dumps of streams.
#[async_trait]
pub trait StreamMetadata: Debug + Send + Sync {
    /// Watches the cluster state, which records the progress of dumps.
    fn state(&self) -> watch::Receiver<Arc<State>>;

    /// Reads the current schemas of those of `tables` that exist, in the database that the stream's source had in `incarnation`.
    /// Returns within a bounded time.
    ///
    /// # Errors
    ///
    /// Returns the reason why the stream's database cannot be read. It contains no secret.
    async fn schemas(
        &self,
        stream: &str,
        incarnation: u16,
        tables: &[TableName],
    ) -> Result<Vec<TableSchema>, String>;
}

//! The operations that a directory and an S3 bucket have in common.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use pgcapture_engine::sink::error::SinkError;
use tokio::sync::mpsc;

/// The time limit of one file operation or HTTP request. It allows 64 MiB at 2 Mbit/s.
pub(super) const OPERATION_TIMEOUT: Duration = Duration::from_mins(5);

/// Maximum number of concurrent operations of one sink.
pub(super) const CONCURRENCY: usize = 8;

/// Files under a root. Paths are relative, and come from the module `layout`. A file is durable
/// when the call that writes it returns.
#[async_trait]
pub(super) trait Store: Send + Sync {
    /// Checks that files can be written, and removes its test file.
    async fn check_writable(&self) -> Result<(), SinkError>;

    /// Creates the root if necessary. No other call does, so that a removed root is noticed.
    async fn prepare(&self) -> Result<(), SinkError>;

    /// Returns the names of the files in a directory, which need not exist, in any order.
    async fn list(&self, directory: &str) -> Result<Vec<String>, SinkError>;

    /// Returns the content of a file, which is then known to be durable.
    async fn read(&self, path: &str) -> Result<Option<Bytes>, SinkError>;

    /// Writes a file with a unique name. A failure can leave a part of the file.
    async fn write(&self, path: &str, content: Bytes) -> Result<(), SinkError>;

    /// Like [`Self::write`], for content that arrives in pieces until the channel is closed.
    async fn write_pieces(
        &self,
        path: &str,
        pieces: mpsc::Receiver<Bytes>,
    ) -> Result<(), SinkError>;

    /// Creates a file atomically. Returns false if it exists. `scratch` is an unused path.
    async fn create(&self, path: &str, scratch: &str, content: Bytes) -> Result<bool, SinkError>;

    /// Copies a file atomically. If `to` exists, it must be an earlier copy of the same file.
    async fn copy(&self, from: &str, to: &str) -> Result<(), SinkError>;

    /// Removes a file if it exists.
    async fn remove(&self, path: &str) -> Result<(), SinkError>;
}

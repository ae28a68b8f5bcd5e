//! Durable subscription cursors (committed positions): the interface between the gateway and their
//! storage.
//!
//! Cursors are committed through Raft, so that a session can resume on any node. An acknowledgement
//! is durable once [`CursorStore::save`] has returned. In a cluster, the minimum of the cursors is
//! the low watermark up to which the agent may then advance the slot.

use std::{fmt::Debug, time::Duration};

use async_trait::async_trait;
pub use pgcapture_engine::cluster::{ACKED_RUNS_MAX, Cursor, SubscriptionId};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::{self, ErrorCode},
};

/// Interval at which changed cursors are saved together. It costs ten small writes per second, and
/// a crash redelivers at most this interval's worth of messages.
pub const CURSOR_SAVE_INTERVAL: Duration = Duration::from_millis(100);

/// Durable storage for cursors.
#[async_trait]
pub trait CursorStore: Debug + Send + Sync {
    /// Returns a subscription's cursor, or `None` if it has none.
    async fn load(&self, id: &SubscriptionId) -> Result<Option<Cursor>, CursorError>;

    /// Saves cursors durably and returns the subscriptions whose cursor was rejected.
    ///
    /// A cursor is rejected if another node owns the subscription or has advanced it further, or if
    /// its stream no longer exists. The acknowledgements of those subscriptions are not committed.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be written. The caller must then treat every cursor as unsaved,
    /// although some may be durable.
    async fn save(
        &self,
        cursors: Vec<(SubscriptionId, Cursor)>,
    ) -> Result<Vec<SubscriptionId>, CursorError>;

    /// Durably moves a cursor forwards or backwards. Returns `false` if the move was rejected.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be written. The cursor may still have moved.
    async fn seek(&self, id: &SubscriptionId, cursor: Cursor) -> Result<bool, CursorError> {
        let rejected = self.save(vec![(id.clone(), cursor)]).await?;
        Ok(rejected.is_empty())
    }

    /// Removes a subscription. Idempotent.
    async fn remove(&self, id: &SubscriptionId) -> Result<(), CursorError>;

    /// Returns the interval between background saves, which no caller waits for. Each save costs a
    /// write on every node.
    fn save_interval(&self) -> Duration {
        CURSOR_SAVE_INTERVAL
    }

    /// Returns all subscriptions with their cursors.
    async fn list(&self) -> Result<Vec<(SubscriptionId, Cursor)>, CursorError>;

    /// Returns the committed position of every subscription from this node's local view, without
    /// contacting other nodes.
    fn local_positions(&self) -> Vec<(SubscriptionId, Checkpoint)> {
        Vec::new()
    }
}

/// A cursor store that saves nothing. For tests and gateway-only benchmarks, whose consumers never
/// reconnect.
#[derive(Debug)]
pub struct NoCursors;

#[async_trait]
impl CursorStore for NoCursors {
    async fn load(&self, _: &SubscriptionId) -> Result<Option<Cursor>, CursorError> {
        Ok(None)
    }

    async fn save(
        &self,
        _: Vec<(SubscriptionId, Cursor)>,
    ) -> Result<Vec<SubscriptionId>, CursorError> {
        Ok(Vec::new())
    }

    async fn remove(&self, _: &SubscriptionId) -> Result<(), CursorError> {
        Ok(())
    }

    async fn list(&self) -> Result<Vec<(SubscriptionId, Cursor)>, CursorError> {
        Ok(Vec::new())
    }
}

/// The store failed, or no quorum was reached.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot load or save committed positions: {reason}")]
pub struct CursorError {
    pub error_code: &'static ErrorCode,
    /// The underlying error message.
    pub reason: String,
}

impl CursorError {
    /// Creates the error for a failed disk write.
    #[must_use]
    pub const fn of_store(reason: String) -> Self {
        Self {
            error_code: &codes::gateway::CURSOR_NOT_SAVED,
            reason,
        }
    }
}

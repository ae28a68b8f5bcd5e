//! Keeps a node as small as what it uses.

use std::time::Duration;

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use tokio_util::sync::CancellationToken;

/// How often freed memory is given back. Seldom, since a busy node takes it again page by page.
const TRIM_EVERY: Duration = Duration::from_secs(10);

/// Gives freed memory back to the system from time to time, until `stop`.
pub(super) fn keep_small(stop: CancellationToken) -> Task<()> {
    spawn(TaskKind::Heap, "trim", async move {
        while tokio::time::timeout(TRIM_EVERY, stop.cancelled())
            .await
            .is_err()
        {
            if let Err(error) = tokio::task::spawn_blocking(pgcapture_heap::trim).await {
                tracing::warn!(%error, "freed memory was not given back to the system");
            }
        }
    })
}

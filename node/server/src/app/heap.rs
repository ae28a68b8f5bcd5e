//! Periodically returns freed heap memory to the operating system.

use std::time::Duration;

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use tokio_util::sync::CancellationToken;

/// Trim infrequently, because a busy node has to fault the memory back in page by page.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

/// Trims the heap periodically until `stop`.
pub(super) fn spawn_trimmer(stop: CancellationToken) -> Task<()> {
    spawn(TaskKind::Heap, "trim", async move {
        while tokio::time::timeout(TRIM_INTERVAL, stop.cancelled())
            .await
            .is_err()
        {
            if let Err(error) = tokio::task::spawn_blocking(pgcapture_heap::trim).await {
                tracing::warn!(%error, "cannot return freed memory to the operating system");
            }
        }
    })
}

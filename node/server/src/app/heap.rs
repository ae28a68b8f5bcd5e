//! Keeps the process within its memory limit, and returns freed memory to the operating system.

use std::time::Duration;

use pgcapture_actors::{
    memory::MemoryBudget,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_config::{process::resident_bytes, units::human_bytes};
use tokio_util::sync::CancellationToken;

/// Trim infrequently, because a busy node has to fault the memory back in page by page.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

/// How often the resident size is measured.
const MEASURE_INTERVAL: Duration = Duration::from_millis(200);

/// Trims the heap periodically until `stop`.
pub(super) fn spawn_trimmer(stop: CancellationToken) -> Task<()> {
    spawn(TaskKind::Heap, "trim", async move {
        while tokio::time::timeout(TRIM_INTERVAL, stop.cancelled())
            .await
            .is_err()
        {
            trim().await;
        }
    })
}

/// Enforces the memory limit and reports its metrics until the task is dropped.
#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
pub(super) fn spawn_limiter(memory: MemoryBudget) -> Task<()> {
    let limit = memory.limit();
    tracing::info!(limit = human_bytes(limit.0 as u64), "limiting memory");
    pgcapture_heap::limit_retained_blocks(limit.0 / 256);
    metrics::gauge!("pgcapture_memory_limit_bytes").set(limit.0 as f64);
    metrics::counter!("pgcapture_memory_waits_total").increment(0);
    metrics::counter!("pgcapture_memory_evictions_total").increment(0);
    let reserved = metrics::gauge!("pgcapture_memory_reserved_bytes");
    spawn(TaskKind::Heap, "limit", async move {
        loop {
            let mut resident = resident_bytes().unwrap_or(0);
            // Trim near the limit, because freed heap memory counts as resident and leaves less for consumers.
            if resident > limit.0 / 4 * 3 {
                trim().await;
                resident = resident_bytes().unwrap_or(0);
            }
            memory.enforce(resident);
            reserved.set(memory.reserved() as f64);
            tokio::time::sleep(MEASURE_INTERVAL).await;
        }
    })
}

async fn trim() {
    if let Err(error) = tokio::task::spawn_blocking(pgcapture_heap::trim).await {
        tracing::warn!(%error, "cannot return freed memory to the operating system");
    }
}

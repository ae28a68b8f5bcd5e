//! Bounds the rows of a dump range that wait for their session.

use tokio::sync::mpsc;

use super::{RowBatch, RowEvent};
use crate::memory::MemoryBudget;

/// Counts `batch` against `memory` and queues it for the session. Returns when the next batch may be
/// read, or with `false` if the session no longer receives rows.
///
/// If the batch is large or memory is short, that is only once the session has taken it. A range
/// never waits for the budget itself: its session holds back the last row until the next arrives.
pub async fn send_rows(
    session: &mpsc::Sender<RowEvent>,
    mut batch: RowBatch,
    memory: &MemoryBudget,
) -> bool {
    let is_large = batch.bytes.len() > memory.limit().large_batch();
    batch.bytes = memory.track(batch.bytes);
    if session.send(RowEvent::Rows(batch)).await.is_err() {
        return false;
    }
    if is_large || memory.is_exhausted() {
        return session.reserve_many(session.max_capacity()).await.is_ok();
    }
    true
}

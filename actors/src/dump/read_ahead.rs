//! Bounds the rows of a dump range that wait for their session.

use pgcapture_engine::codes;
use tokio::sync::mpsc;

use super::{DumpError, RangeRetryPolicy, RowBatch, RowEvent};
use crate::memory::{MemoryBudget, RangeQuota, attach};

/// The memory accounting of one dump range: the node's budget, and the range's quota for large rows.
#[derive(Clone, Debug)]
pub struct RangeMemory {
    budget: MemoryBudget,
    pub(super) quota: RangeQuota,
}

impl RangeMemory {
    #[must_use]
    pub fn new(budget: MemoryBudget) -> Self {
        let quota = budget.large_rows().range_quota();
        Self { budget, quota }
    }
}

/// Counts `batch` against `memory` and queues it for the session. Returns when the next batch may be
/// read, or with `false` if the session no longer receives rows or the range has failed.
///
/// If the batch is large or memory is short, this returns only once the session has taken the batch. It never waits for
/// the budget, which could deadlock: the session holds the newest row until the next one arrives.
pub async fn send_rows(
    session: &mpsc::Sender<RowEvent>,
    mut batch: RowBatch,
    memory: &RangeMemory,
) -> bool {
    let (RangeMemory { budget, quota }, bytes) = (memory, batch.bytes.len());
    if !quota.admit(bytes) {
        drop(batch);
        let error = DumpError {
            error_code: &codes::dump::NO_MEMORY,
            message: format!("no memory is free for a row of {bytes} bytes"),
            retry_policy: RangeRetryPolicy::OtherNode,
        };
        // A session that has left does not need the error.
        drop(session.send(RowEvent::Failed(error)).await);
        return false;
    }
    batch.bytes = attach(batch.bytes, (budget.charge(bytes), quota.clone()));
    if session.send(RowEvent::Rows(batch)).await.is_err() {
        return false;
    }
    if bytes > budget.limit().large_batch() || budget.is_exhausted() {
        return session.reserve_many(session.max_capacity()).await.is_ok();
    }
    true
}

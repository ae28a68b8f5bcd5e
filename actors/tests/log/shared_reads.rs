//! Tests of `SharedReads`, which lets several readers share one read of a change log.

use std::time::Duration;

use pgcapture_actors::{
    log::shared_reads::SharedReads,
    memory::{MemoryBudget, MemoryLimit},
};
use tokio::time::timeout;

#[tokio::test(start_paused = true)]
async fn a_read_that_no_reader_polls_releases_its_memory() {
    let wait = Duration::from_mins(1);
    // The budget allows only one reservation of 800 bytes at a time.
    let budget = MemoryBudget::new(MemoryLimit(1_600));
    let reads = SharedReads::new(|_| true);
    let read = || {
        let budget = budget.clone();
        async move { Ok(budget.reserve(800).await) }
    };
    let first = budget.reserve(800).await;
    let unpolled = reads.join(1, read);
    assert!(timeout(wait, unpolled.finish()).await.is_err());
    drop(first);
    drop(timeout(wait, budget.reserve(800)).await.unwrap());

    assert!(unpolled.finish().await.unwrap().is_none());
    assert!(reads.join(1, read).finish().await.unwrap().is_some());
}

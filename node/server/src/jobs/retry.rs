//! Retries the work of a running job with back-off.

use pgcapture_engine::backoff::Backoff;
use tokio::time::sleep;

/// Repeats `attempt` until it succeeds, and passes each error to `report`. The retries end when the
/// runner stops the job, which drops this future.
pub(crate) async fn retry<T, E, F: Future<Output = Result<T, E>>>(
    mut backoff: Backoff,
    mut attempt: impl FnMut() -> F,
    mut report: impl FnMut(E),
) -> T {
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => report(error),
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

//! Helpers that wait for a condition. Their timeout serves only to end a hung test.

use std::fmt::Debug;

use pgcapture_harness::TIMEOUT;
use tokio::{sync::watch, time::timeout};

/// Awaits a future and panics on timeout.
pub(crate) async fn with_timeout<T>(what: &str, wait: impl Future<Output = T>) -> T {
    let waited = timeout(TIMEOUT, wait).await;
    waited.unwrap_or_else(|_| panic!("{what}: not within {TIMEOUT:?}"))
}

/// Waits until the watched value satisfies `is_wanted` and returns it.
pub(crate) async fn watch_for<T: Clone + Debug>(
    mut watched: watch::Receiver<T>,
    is_wanted: impl FnMut(&T) -> bool,
) -> T {
    if let Ok(Ok(found)) = timeout(TIMEOUT, watched.wait_for(is_wanted)).await {
        return found.clone();
    }
    panic!("it stays at {:?}", *watched.borrow())
}

//! Polling helpers. Every wait in the harness is for a condition, has a timeout, and reports the
//! last observed state on failure.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::Instant;

/// The default timeout. It is much longer than any operation takes, and only ends a hung test.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The interval for polling a condition. Short compared with anything that tests wait for.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls `probe` until it returns `Ok`.
///
/// # Errors
///
/// Fails after [`TIMEOUT`], with the description `what` and the last state that `probe` reported.
pub async fn until<T>(what: &str, probe: impl AsyncFnMut() -> Result<T, String>) -> Result<T> {
    until_within(what, TIMEOUT, probe).await
}

/// Like `until`, with the timeout `limit`.
pub async fn until_within<T>(
    what: &str,
    limit: Duration,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match probe().await {
            Ok(found) => return Ok(found),
            Err(seen) if Instant::now() >= deadline => {
                bail!("timed out after {limit:?} waiting for {what}; last seen: {seen}")
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

//! Polling helpers. Every wait in the harness is for a condition, has a timeout, and reports the
//! last observed state on failure.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

/// The default timeout. It is much longer than any operation takes, and only ends a hung test.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of a step whose duration grows with a target's data, such as its crash recovery after
/// a long chaos run.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_mins(5);

/// The first interval for polling a condition. Short compared with anything that tests wait for.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Many probes start a process or a database session, so the interval grows with the time already
/// waited and with the duration of a probe, up to this limit. Otherwise the probes would take the CPU
/// from the work that they wait for.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);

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
    let started = Instant::now();
    loop {
        let probed = Instant::now();
        match probe().await {
            Ok(found) => return Ok(found),
            Err(seen) if started.elapsed() >= limit => {
                bail!("timed out after {limit:?} waiting for {what}; last seen: {seen}")
            }
            Err(_) => {
                let interval = (started.elapsed() / 5).max(probed.elapsed() * 4);
                sleep(interval.clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)).await;
            }
        }
    }
}

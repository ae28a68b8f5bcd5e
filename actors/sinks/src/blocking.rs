//! Runs blocking or CPU-bound work outside the async threads.

use pgcapture_engine::{codes::sink, sink::error::SinkError};

/// Runs `work` on a blocking thread. A panic continues in the caller, so that a bug halts the sink
/// instead of being retried.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, SinkError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(_) => SinkError::new(&sink::UNAVAILABLE, "the node is stopping"),
        })
}

//! Timeouts for calls to other nodes.

use std::{future::Future, time::Duration};

use tonic::{Response, Status};

/// Awaits a gRPC call, and fails with `DEADLINE_EXCEEDED` after `limit`.
pub(super) async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let response = tokio::time::timeout(limit, call).await;
    response
        .unwrap_or_else(|_| Err(timed_out()))
        .map(Response::into_inner)
}

pub(super) fn timed_out() -> Status {
    Status::deadline_exceeded("request timed out")
}

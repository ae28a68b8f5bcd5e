//! Timeouts for calls to other nodes.

use std::{future::Future, time::Duration};

use tonic::{Response, Status};

/// Awaits a gRPC call, and fails with `DEADLINE_EXCEEDED` after `limit`.
pub(super) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let answer = tokio::time::timeout(limit, call).await;
    answer
        .unwrap_or_else(|_| Err(late()))
        .map(Response::into_inner)
}

pub(super) fn late() -> Status {
    Status::deadline_exceeded("request timed out")
}

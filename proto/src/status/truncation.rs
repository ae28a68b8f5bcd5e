//! Recovers the status of a stream that ended in the middle of a message.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use tonic::{Code, Status, Streaming};

/// Returns the reason why `stream` has failed with `error`. Does not wait.
///
/// A node may end a stream in the middle of a large message, for example to free memory. tonic then
/// reports the truncation as INTERNAL, although the trailers have the node's own status.
#[must_use]
pub fn reason_for_failure<T>(stream: &mut Streaming<T>, error: Status) -> Status {
    if error.code() != Code::Internal {
        return error;
    }
    let polled = pin!(stream.trailers()).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(Ok(Some(trailers))) = polled else {
        return error;
    };
    let sent = Status::from_header_map(&trailers.into_headers());
    sent.filter(|sent| sent.code() != Code::Ok).unwrap_or(error)
}

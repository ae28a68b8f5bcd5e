//! The interface between a session and its transport: requests come in, and chunks go out.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use async_trait::async_trait;
use futures_util::Stream;
use pgcapture_engine::delivery::ledger::{Ack, Capacity};
use pgcapture_proto::pgcapture::CaptureInit;
use tokio::sync::{mpsc, oneshot};

use super::{
    error::{CaptureError, RequestError},
    writer::Chunk,
};

/// Maximum number of chunks queued between a session and its transport. One is sent while the next
/// is built. A consumer that does not read has at most this many queued.
const CHUNKS_WAITING_MAX: usize = 2;

/// Requests of one consumer, in order.
#[async_trait]
pub trait RequestSource: Send {
    /// Waits for requests. Received acknowledgements are appended to `acks` and precede the
    /// returned request. An error ends the session. Cancellation-safe.
    async fn next(&mut self, acks: &mut Vec<Ack>) -> Result<SessionRequest, RequestError>;

    /// Returns a limit on unacknowledged messages that replaces the node's limits and its
    /// acknowledgement timeout. Only consumers inside the node have one.
    fn window(&self) -> Option<Capacity> {
        None
    }
}

/// A request from a consumer.
#[derive(Clone, Debug, PartialEq)]
pub enum SessionRequest {
    /// Open the stream.
    Init(CaptureInit),
    /// Only acknowledgements were received.
    Acks,
    /// Redeliver the rows of this dump range later.
    RequeueRow {
        /// The range number, which is the row's `seq`.
        range: u32,
        reason: String,
    },
    /// Allow this many more messages to be delivered.
    Credit(u32),
    /// The consumer will send no more requests.
    End,
}

/// The stream of a session's deliveries. It ends with `None` if the consumer ended the session, and
/// with an error otherwise. Dropping it ends the session.
#[derive(Debug)]
pub struct Deliveries {
    outbound: mpsc::Receiver<Chunk>,
    /// The session's result. It bypasses the queue, so that a consumer that does not read cannot
    /// block it.
    end: oneshot::Receiver<Result<(), CaptureError>>,
    is_ended: bool,
}

impl Stream for Deliveries {
    type Item = Result<Chunk, CaptureError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_ended {
            return Poll::Ready(None);
        }
        if let Some(chunk) = std::task::ready!(self.outbound.poll_recv(cx)) {
            return Poll::Ready(Some(Ok(chunk)));
        }
        let item = match self.end.try_recv() {
            Ok(end) => end.err().map(Err),
            // The task ended without a result, so it panicked.
            Err(_) => Some(Err(CaptureError::Failed)),
        };
        self.is_ended = true;
        Poll::Ready(item)
    }
}

/// A session that has not been started yet.
pub(super) struct Session {
    pub(super) requests: Box<dyn RequestSource>,
    pub(super) outbound: mpsc::Sender<Chunk>,
    pub(super) end: oneshot::Sender<Result<(), CaptureError>>,
}

/// Creates a session and the `Deliveries` for its transport.
pub(super) fn pair(requests: Box<dyn RequestSource>) -> (Session, Deliveries) {
    let (outbound_tx, outbound) = mpsc::channel(CHUNKS_WAITING_MAX);
    let (end_tx, end) = oneshot::channel();
    let session = Session {
        requests,
        outbound: outbound_tx,
        end: end_tx,
    };
    let deliveries = Deliveries {
        outbound,
        end,
        is_ended: false,
    };
    (session, deliveries)
}

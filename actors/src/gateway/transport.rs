//! The interface between a session and its transport: requests come in, and chunks go out.

mod outbox;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use async_trait::async_trait;
use futures_util::Stream;
use pgcapture_engine::delivery::ledger::{Ack, Capacity};
use pgcapture_proto::pgcapture::CaptureInit;
use tokio::sync::{mpsc, oneshot};

pub(super) use self::outbox::Outbox;
use super::{
    error::{CaptureError, RequestError},
    writer::{Chunk, Frames},
};
use crate::memory::ConversionPermit;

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
    outbox: Arc<Outbox>,
    /// The session's result. It bypasses the queue, so that a consumer that does not read cannot
    /// block it.
    end: oneshot::Receiver<Result<(), CaptureError>>,
    is_ended: bool,
}

impl Deliveries {
    pub(super) fn mark_heavy(&self) {
        self.outbox.mark_heavy();
    }

    pub(super) fn take_permit(&self) -> Option<ConversionPermit> {
        self.outbox.take_permit()
    }
}

impl Stream for Deliveries {
    type Item = Result<Chunk, CaptureError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_ended {
            return Poll::Ready(None);
        }
        if let Some(next) = std::task::ready!(self.outbox.poll_next(cx)) {
            self.is_ended = next.is_err();
            return Poll::Ready(Some(next));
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

impl Drop for Deliveries {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

/// A session that has not been started yet.
pub(super) struct Session {
    pub(super) requests: Box<dyn RequestSource>,
    pub(super) outbound: mpsc::Sender<Frames>,
    pub(super) outbox: Arc<Outbox>,
    pub(super) end: oneshot::Sender<Result<(), CaptureError>>,
}

/// Creates a session and the `Deliveries` for its transport.
pub(super) fn pair(requests: Box<dyn RequestSource>) -> (Session, Deliveries) {
    connect(requests, false)
}

/// Like [`pair`], for a consumer in this process. Every chunk consists of complete frames.
pub(super) fn local_pair(requests: Box<dyn RequestSource>) -> (Session, Deliveries) {
    connect(requests, true)
}

fn connect(requests: Box<dyn RequestSource>, is_local: bool) -> (Session, Deliveries) {
    let (outbound, queue) = mpsc::channel(CHUNKS_WAITING_MAX);
    let outbox = Arc::new(Outbox::new(queue, is_local));
    let (end_tx, end) = oneshot::channel();
    let session = Session {
        requests,
        outbound,
        outbox: Arc::clone(&outbox),
        end: end_tx,
    };
    let deliveries = Deliveries {
        outbox,
        end,
        is_ended: false,
    };
    (session, deliveries)
}

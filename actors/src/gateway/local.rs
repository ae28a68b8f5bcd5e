//! A session for a consumer in the same process.
//!
//! It is an ordinary session of its subscription, with the same parameters, limits and delivery
//! guarantees as a Capture stream. Only the transport differs: channels replace gRPC.

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{
        capture_frame::FRAME_HEADER_BYTES,
        capture_options::CaptureOptions,
        ledger::{Ack, AckKind, Capacity},
    },
    lsn::Lsn,
};
use pgcapture_proto::pgcapture::{CaptureInit, CaptureMessage};
use prost::Message as _;
use tokio::sync::mpsc;

use super::{
    error::{CaptureError, RequestError},
    transport::{self, Deliveries, RequestSource, Session, SessionRequest},
    writer::Chunk,
};
use crate::memory::ConversionPermit;

/// Maximum number of queued requests. Each carries the acknowledgements of a whole batch.
const REQUESTS_WAITING_MAX: usize = 4;

/// A session that code in this process reads in batches and acknowledges.
///
/// Dropping it ends the session. Unacknowledged messages are then delivered again.
#[derive(Debug)]
pub struct LocalSession {
    requests: mpsc::Sender<Request>,
    deliveries: Deliveries,
    is_peek: bool,
}

/// The session has ended. [`LocalSession::next_batch`] returns the reason, after the batches that
/// were already queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the session has ended")]
pub struct SessionEnded;

impl LocalSession {
    /// Creates a session and its consumer's end.
    pub(super) fn pair(
        init: CaptureInit,
        window: Option<Capacity>,
    ) -> Result<(Session, Self), CaptureError> {
        let (options, _) = CaptureOptions::parse(&init.parameters.clone().unwrap_or_default())?;
        let (requests, queue) = mpsc::channel(REQUESTS_WAITING_MAX);
        let init = Some(init);
        let (session, deliveries) = transport::local_pair(Box::new(LocalRequests {
            init,
            queue,
            window,
        }));
        let local = Self {
            requests,
            deliveries,
            is_peek: options.peek,
        };
        Ok((session, local))
    }

    /// Waits for the next messages. None of them is itself a batch, regardless of the `BatchSize`
    /// parameter. Returns `None` after the end of a peek, or after an error. Cancellation-safe.
    ///
    /// # Errors
    ///
    /// [`CaptureError`] with the reason why the session could not be opened or has ended.
    pub async fn next_batch(&mut self) -> Result<Option<Vec<CaptureMessage>>, CaptureError> {
        let chunk = self.deliveries.next().await.transpose()?;
        chunk.as_ref().map(decode).transpose()
    }

    /// Like [`Self::next_batch`], but returns the messages as encoded gRPC frames.
    ///
    /// # Errors
    ///
    /// See [`Self::next_batch`].
    pub async fn next_frames(&mut self) -> Result<Option<Bytes>, CaptureError> {
        let chunk = self.deliveries.next().await.transpose()?;
        Ok(chunk.map(|chunk| chunk.bytes))
    }

    /// Declares that the consumer needs twice the usual memory to convert a large row.
    pub fn mark_heavy(&self) {
        self.deliveries.mark_heavy();
    }

    /// Returns the permit for the last messages, if they are large. Keep it until they are written.
    pub fn take_permit(&mut self) -> Option<ConversionPermit> {
        self.deliveries.take_permit()
    }

    /// Sends one acknowledgement of any kind.
    ///
    /// # Errors
    ///
    /// [`SessionEnded`].
    pub async fn send_ack(&self, ack: Ack) -> Result<(), SessionEnded> {
        let request = Request::Acks(vec![ack]);
        self.requests.send(request).await.map_err(|_| SessionEnded)
    }

    /// Requeues a dump range, so that it is read and delivered again.
    ///
    /// # Errors
    ///
    /// [`SessionEnded`].
    pub async fn requeue_range(&self, range: u32, reason: &str) -> Result<(), SessionEnded> {
        let request = Request::RequeueRange(range, reason.to_owned());
        self.requests.send(request).await.map_err(|_| SessionEnded)
    }

    /// Acknowledges these messages. The position is committed with the next save of cursors, or by
    /// [`Self::close`].
    ///
    /// # Errors
    ///
    /// [`SessionEnded`], in which case the messages are delivered again.
    pub async fn ack(&self, messages: &[CaptureMessage]) -> Result<(), SessionEnded> {
        let checkpoints = messages.iter().filter_map(|it| it.checkpoint.as_ref());
        let acks = checkpoints.map(|checkpoint| Ack {
            checkpoint: Checkpoint::new(Lsn(checkpoint.lsn), checkpoint.seq),
            kind: AckKind::Done,
        });
        let request = Request::Acks(acks.collect());
        self.requests.send(request).await.map_err(|_| SessionEnded)
    }

    /// Allows this many more messages, if the session was opened with the `Credits` parameter.
    ///
    /// # Errors
    ///
    /// [`SessionEnded`].
    pub async fn grant(&self, messages: u32) -> Result<(), SessionEnded> {
        let request = Request::Credit(messages);
        self.requests.send(request).await.map_err(|_| SessionEnded)
    }

    /// Ends the session and waits until its acknowledgements are committed.
    ///
    /// # Errors
    ///
    /// [`CaptureError`] if the session had failed or the position cannot be saved. Acknowledged
    /// messages may then be delivered again. An error that [`Self::next_batch`] has returned is not
    /// repeated.
    pub async fn close(mut self) -> Result<(), CaptureError> {
        // A peek has nothing to commit, and would continue without its request stream.
        if self.is_peek {
            return Ok(());
        }
        drop(self.requests);
        while self.deliveries.next().await.transpose()?.is_some() {}
        Ok(())
    }
}

enum Request {
    Acks(Vec<Ack>),
    Credit(u32),
    RequeueRange(u32, String),
}

struct LocalRequests {
    init: Option<CaptureInit>,
    queue: mpsc::Receiver<Request>,
    window: Option<Capacity>,
}

#[async_trait]
impl RequestSource for LocalRequests {
    async fn next(&mut self, acks: &mut Vec<Ack>) -> Result<SessionRequest, RequestError> {
        if let Some(init) = self.init.take() {
            return Ok(SessionRequest::Init(init));
        }
        Ok(match self.queue.recv().await {
            Some(Request::Acks(batch)) => {
                acks.extend(batch);
                SessionRequest::Acks
            }
            Some(Request::Credit(messages)) => SessionRequest::Credit(messages),
            Some(Request::RequeueRange(range, reason)) => {
                SessionRequest::RequeueRow { range, reason }
            }
            None => SessionRequest::End,
        })
    }

    fn window(&self) -> Option<Capacity> {
        self.window
    }
}

/// Decodes the frames of a chunk and unpacks batches.
fn decode(chunk: &Chunk) -> Result<Vec<CaptureMessage>, CaptureError> {
    let mut messages = Vec::with_capacity(chunk.message_count);
    let mut rest = chunk.bytes.as_ref();
    while let Some(([_, length @ ..], after)) = rest.split_first_chunk::<FRAME_HEADER_BYTES>() {
        let length = u32::from_be_bytes(*length) as usize;
        let (frame, after) = after.split_at_checked(length).ok_or(CaptureError::Failed)?;
        let mut message = CaptureMessage::decode(frame).map_err(|error| {
            tracing::error!(%error, "cannot decode a message of an in-process session");
            CaptureError::Failed
        })?;
        match message.batch.take() {
            Some(batch) => messages.extend(batch.messages),
            None => messages.push(message),
        }
        rest = after;
    }
    Ok(messages)
}

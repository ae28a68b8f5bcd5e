//! The outgoing half of a `Capture` call: acknowledgements, credits and the half-close.
//!
//! The ticket of each delivered change holds its session and acknowledges through it. In an ordered
//! session with batches, in-order acknowledgements are combined into cumulative ones. If a ticket's
//! connection is gone, the change is acknowledged through its next delivery.
//!
//! All rows of a dump range have the same LSN and `seq`. If their checkpoints carry no data, they
//! are acknowledged individually. The gateway counts such acknowledgements, and a cumulative one
//! could not say how many rows it covers, so the gateway would treat rows in flight as done. In
//! batches, the checkpoint's data holds the row's index, and acknowledgements are combined across
//! rows and changes.
//!
//! # Invariants
//!
//! - A cumulative acknowledgement is sent for a change only if that change and all earlier
//!   deliveries were acknowledged.
//! - A session sends no more cumulative acknowledgements after a nack or a redelivery.

mod ack_combiner;

use std::{
    future::Future as _,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, ready},
};

use futures_util::Stream;
use pgcapture_proto::pgcapture::{
    CaptureAck, CaptureRequest, Credit, capture_request::Type as RequestType,
};
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::{
    checkpoint::Checkpoint,
    dedup::{Acknowledged, DEDUP_WINDOW},
    error::Error,
};
pub(crate) use ack_combiner::DeliveryPosition;
use ack_combiner::{ACK_QUEUE, AckCombiner, ack};

/// State that is shared across reconnects.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// Set if deduplication is enabled.
    pub(crate) acknowledged: OnceLock<Mutex<Acknowledged>>,
    pub(crate) closed: AtomicBool,
}

impl Shared {
    /// Hides redeliveries from now on.
    pub(crate) fn start_dedup(&self) {
        self.acknowledged
            .get_or_init(|| Mutex::new(Acknowledged::new(DEDUP_WINDOW)));
    }

    /// Clears the deduplication state after an operator moved the subscription, because the
    /// redeliveries are then intended.
    pub(crate) fn moved(&self) {
        if let Some(mut known) = self.acknowledged() {
            known.forget();
        }
    }

    fn acknowledged(&self) -> Option<MutexGuard<'_, Acknowledged>> {
        let known = self.acknowledged.get()?;
        Some(known.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The outgoing half of one connection.
#[derive(Debug)]
pub(crate) struct Session {
    requests: mpsc::Sender<CaptureRequest>,
    closing: CancellationToken,
    shared: Arc<Shared>,
    /// Set only for ordered sessions with batches. With a single active session, every earlier
    /// change was delivered to this session, so a cumulative acknowledgement is exact.
    combiner: Option<Mutex<AckCombiner>>,
}

/// The handle for acknowledging or requeuing one delivered change.
#[derive(Clone, Debug)]
pub(crate) struct Ticket {
    session: Arc<Session>,
    checkpoint: Checkpoint,
    position: DeliveryPosition,
    /// The deduplication round in which the change was delivered.
    round: u64,
    /// If set, the ticket sends nothing, and stores the reason of a negative acknowledgement here.
    deferred: Option<Arc<OnceLock<String>>>,
}

impl Session {
    pub(crate) fn new(shared: Arc<Shared>, joins_acks: bool) -> (Arc<Self>, Outgoing) {
        let (requests, queue) = mpsc::channel(ACK_QUEUE);
        let closing = CancellationToken::new();
        let outgoing = Outgoing {
            queue,
            closing: Some(Box::pin(closing.clone().cancelled_owned())),
        };
        let combiner = joins_acks.then(Mutex::default);
        (
            Arc::new(Self {
                requests,
                closing,
                shared,
                combiner,
            }),
            outgoing,
        )
    }

    /// The outgoing request queue, also used for the init message and for credits.
    pub(crate) fn requests(&self) -> &mpsc::Sender<CaptureRequest> {
        &self.requests
    }

    /// Registers a delivery. `last` is the session's previous change. Returns the ticket, and
    /// whether the message is a redelivery of an acknowledged change.
    pub(crate) fn deliver(
        self: &Arc<Self>,
        checkpoint: Checkpoint,
        last: Option<&Checkpoint>,
        ends_batch: bool,
    ) -> (Ticket, bool) {
        let known = self.shared.acknowledged();
        let (round, is_repeated) =
            known.map_or((0, false), |mut known| known.arrive(&checkpoint, last));
        let index = self
            .combiner()
            .map_or(0, |mut line| line.deliver(&checkpoint));
        let ticket = Ticket {
            session: Arc::clone(self),
            checkpoint,
            position: DeliveryPosition { index, ends_batch },
            round,
            deferred: None,
        };
        (ticket, is_repeated)
    }

    /// Stops accepting requests. Queued requests are still sent, and then the call half-closes.
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    fn combiner(&self) -> Option<MutexGuard<'_, AckCombiner>> {
        self.combiner
            .as_ref()
            .map(|line| line.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Stops combining acknowledgements and returns the pending cumulative one, if any.
    pub(crate) fn flush(&self) -> Option<CaptureRequest> {
        self.combiner().and_then(|mut line| line.disable())
    }

    pub(crate) async fn send(&self, request: CaptureRequest) -> Result<(), Error> {
        let Err(rejected) = self.requests.try_send(request) else {
            return Ok(());
        };
        let sent = match rejected {
            mpsc::error::TrySendError::Full(request) => self.requests.send(request).await.is_ok(),
            mpsc::error::TrySendError::Closed(_) => false,
        };
        // A lost connection is not an error, because the gateway redelivers unacknowledged changes.
        if sent || !self.shared.closed.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err(Error::Closed)
        }
    }
}

impl Ticket {
    pub(crate) fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns a ticket for the same change that sends nothing. A negative acknowledgement stores
    /// its reason in `requeue_reason`.
    pub(crate) fn deferred(&self, requeue_reason: &Arc<OnceLock<String>>) -> Self {
        Self {
            deferred: Some(Arc::clone(requeue_reason)),
            ..self.clone()
        }
    }

    pub(crate) fn is_of(&self, session: &Arc<Session>) -> bool {
        Arc::ptr_eq(&self.session, session)
    }

    pub(crate) async fn ack(self) -> Result<(), Error> {
        for request in self.requests().into_iter().flatten() {
            self.session.send(request).await?;
        }
        Ok(())
    }

    pub(crate) async fn nack(self, reason: &str) -> Result<(), Error> {
        if let Some(deferred) = &self.deferred {
            deferred.get_or_init(|| reason.to_owned());
            return Ok(());
        }
        if let Some(request) = self.session.flush() {
            self.session.send(request).await?;
        }
        // The gateway would treat an empty requeue reason as an acknowledgement.
        let reason = if reason.is_empty() {
            "requeued"
        } else {
            reason
        };
        let ack = CaptureAck {
            checkpoint: Some(self.checkpoint.to_proto()),
            requeue_reason: reason.to_owned(),
            cumulative: false,
        };
        self.session
            .send(CaptureRequest {
                r#type: Some(RequestType::Ack(ack)),
            })
            .await
    }

    /// Records an acknowledgement and returns the requests to send now, at most two. The caller
    /// must queue them.
    pub(crate) fn requests(&self) -> [Option<CaptureRequest>; 2] {
        if self.deferred.is_some() {
            return [None, None];
        }
        if let Some(mut known) = self.session.shared.acknowledged() {
            known.insert(&self.checkpoint, self.round);
        }
        match self.session.combiner() {
            None => [Some(ack(&self.checkpoint, false)), None],
            Some(mut line) => line.acknowledge(&self.checkpoint, self.position),
        }
    }
}

/// Builds a request that grants the gateway more credits.
pub(crate) fn credit(messages: u32) -> CaptureRequest {
    CaptureRequest {
        r#type: Some(RequestType::Credit(Credit { messages })),
    }
}

/// The request stream of a session's call.
pub(crate) struct Outgoing {
    queue: mpsc::Receiver<CaptureRequest>,
    closing: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl Stream for Outgoing {
    type Item = CaptureRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<CaptureRequest>> {
        if let Poll::Ready(next) = self.queue.poll_recv(cx) {
            return Poll::Ready(next);
        }
        // Check for closing only when the queue is empty, to keep it off the hot path.
        if let Some(closing) = &mut self.closing {
            ready!(closing.as_mut().poll(cx));
            self.closing = None;
            self.queue.close();
        }
        self.queue.poll_recv(cx)
    }
}

//! Serves one Capture stream: receives the consumer's requests and delivers messages, concurrently.
//!
//! The task owns both ends of the stream and the subscription membership. All three are released
//! however the task ends.
//!
//! Receiving never waits for delivery. A consumer that does not read can still acknowledge, and
//! reading does not slow down its acknowledgements.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use async_trait::async_trait;
use futures_util::{FutureExt as _, Stream};
use pgcapture_engine::delivery::{
    capture_options::{CaptureOptions, nearest},
    filter::Filter,
    ledger::{Ack, SessionLimits},
};
use pgcapture_proto::pgcapture::CaptureInit;
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    delivery::Delivery,
    error::{CaptureError, EndReason, RequestError},
    flow::Flow,
    hub::Hub,
    membership::{Membership, Puller},
    meters, peek,
    writer::{Chunk, FrameWriter},
};
use crate::log::{ChangeLog, LogError, LogHealth};

/// Maximum number of chunks queued between a session and its transport. One is sent while the next
/// is built. A consumer that does not read has at most this many queued.
const CHUNKS_WAITING_MAX: usize = 2;

/// Maximum number of acknowledgements applied per lock acquisition, so that a flood of them does
/// not delay deliveries.
const ACK_BATCH_MAX: usize = 4_096;

/// Capacity of the acknowledgement buffer that an idle session keeps.
const IDLE_ACKS: usize = 16;

/// Number of checks for overdue messages per acknowledgement timeout.
const EXPIRY_CHECKS: u32 = 4;

/// Requests of one consumer, in order.
#[async_trait]
pub trait RequestSource: Send {
    /// Waits for requests. Received acknowledgements are appended to `acks` and precede the
    /// returned request. An error ends the session. Cancellation-safe.
    async fn next(&mut self, acks: &mut Vec<Ack>) -> Result<SessionRequest, RequestError>;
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
    requests: Box<dyn RequestSource>,
    outbound: mpsc::Sender<Chunk>,
    end: oneshot::Sender<Result<(), CaptureError>>,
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

/// The body of the session's task: serves the consumer, then reports why the session ended.
pub(super) async fn serve(
    session: Session,
    key: u64,
    hub: Arc<Hub>,
    order: watch::Receiver<Option<EndReason>>,
) {
    let Session {
        mut requests,
        outbound,
        end: end_tx,
    } = session;
    let mut end = run(requests.as_mut(), &outbound, &hub, key, order).await;
    if outbound.is_closed() {
        return;
    }
    // Save the cursors first, so that a consumer that sees the end can rely on its earlier
    // acknowledgements.
    if let Some(subscription) = hub.session_subscription(key) {
        let saved = hub.save_cursors().await.map_err(CaptureError::from);
        end = end.and_then(|()| saved.and_then(|()| subscription.check_owned()));
    }
    if let Err(error) = &end
        && !error.is_disconnect()
    {
        let code = error.error_code().code;
        tracing::info!(code, %error, "ended a session");
    }
    if end_tx.send(end).is_err() {
        tracing::debug!("the consumer disconnected before it received the reason");
    }
}

async fn end_requested(order: &mut watch::Receiver<Option<EndReason>>) -> EndReason {
    match order.wait_for(Option::is_some).await.map(|reason| *reason) {
        Ok(Some(reason)) => reason,
        // The actor stopped without sending a command. This task is about to be dropped.
        Ok(None) | Err(_) => std::future::pending().await,
    }
}

/// Waits until the `Deliveries` are dropped.
async fn disconnected(outbound: &mpsc::Sender<Chunk>) -> CaptureError {
    outbound.closed().await;
    let reason = "it cancelled the stream".to_owned();
    RequestError::Disconnected { reason }.into()
}

async fn run(
    requests: &mut dyn RequestSource,
    outbound: &mpsc::Sender<Chunk>,
    hub: &Arc<Hub>,
    key: u64,
    mut order: watch::Receiver<Option<EndReason>>,
) -> Result<(), CaptureError> {
    // Nothing has been delivered yet, so an end command takes effect immediately, whatever the
    // session is waiting for.
    let opened = tokio::select! {
        opened = Box::pin(open(requests, key, hub)) => opened,
        reason = end_requested(&mut order) => Err(CaptureError::Ended(reason)),
        error = disconnected(outbound) => return Err(error),
    };
    meters::opened(
        opened
            .as_ref()
            .map_or_else(|error| error.error_code().code, |_| "ok"),
    );
    let (options, opened) = opened?;
    let flow = Flow::new(options.credits);
    match opened {
        Opened::Peek(log) => {
            let delivered = peek::deliver(&log, &options, &flow, outbound);
            let mut listener = Listener::new(requests, &flow, None);
            tokio::select! {
                end = Box::pin(delivered) => end,
                end = listener.listen() => end,
                reason = end_requested(&mut order) => Err(CaptureError::Ended(reason)),
                error = disconnected(outbound) => Err(error),
            }
        }
        Opened::Member(membership) => {
            let serving = Serving {
                membership: &membership,
                flow: &flow,
                options: &options,
            };
            serving.run(requests, outbound, order).await
        }
    }
}

enum Opened {
    Peek(Arc<dyn ChangeLog>),
    Member(Membership),
}

/// Reads the `init` message and joins the subscription.
async fn open(
    requests: &mut dyn RequestSource,
    key: u64,
    hub: &Arc<Hub>,
) -> Result<(CaptureOptions, Opened), CaptureError> {
    let deadline = hub.limits.init_deadline;
    let mut acks = Vec::with_capacity(1);
    let first = tokio::time::timeout(deadline, requests.next(&mut acks))
        .await
        .map_err(|_| CaptureError::InitTimeout(deadline))??;
    let SessionRequest::Init(init) = first else {
        return Err(CaptureError::NoInit);
    };
    if !acks.is_empty() {
        return Err(CaptureError::NoInit);
    }
    let (options, unknown) = CaptureOptions::parse(&init.parameters.unwrap_or_default())?;
    if !unknown.is_empty() {
        let nearest: Vec<_> = unknown.iter().map(|name| nearest(name)).collect();
        tracing::warn!(uri = %init.uri, parameters = ?unknown, ?nearest, "ignored unknown parameters");
    }
    let resolved = hub.resolver.resolve(&init.uri).await?;
    if options.peek {
        return Ok((options, Opened::Peek(resolved.log)));
    }
    let subscription = hub.subscription(resolved);
    hub.bind_session(key, &subscription);
    let limit = hub.limits.unacked_max;
    let terms = SessionLimits {
        unacked_max: options.max_unacked.unwrap_or(limit).min(limit) as usize,
        ack_timeout: options.ack_timeout.or(hub.limits.ack_timeout),
    };
    let membership = Membership::join(&subscription, hub, &options, terms).await?;
    Ok((options, Opened::Member(membership)))
}

struct Serving<'a> {
    membership: &'a Membership,
    flow: &'a Flow,
    options: &'a CaptureOptions,
}

impl Serving<'_> {
    async fn run(
        &self,
        requests: &mut dyn RequestSource,
        outbound: &mpsc::Sender<Chunk>,
        mut order: watch::Receiver<Option<EndReason>>,
    ) -> Result<(), CaptureError> {
        let mut listener = Listener::new(requests, self.flow, Some(self.membership));
        let log = self.membership.subscription.log();
        let reason = tokio::select! {
            end = self.deliver(outbound) => return end,
            end = listener.listen() => return end,
            () = self.expire() => return Err(CaptureError::Failed),
            error = log_failed(&log) => return Err(error.into()),
            reason = end_requested(&mut order) => reason,
            error = disconnected(outbound) => return listener.drain_requests().and(Err(error)),
        };
        if reason == EndReason::Draining {
            self.membership.withdraw_ranges();
            let grace = self.membership.hub.limits.drain_grace;
            // Wait for in-flight acknowledgements, which would otherwise be lost and cause
            // redeliveries.
            let finished = tokio::time::timeout(grace, listener.listen_until_acked()).await;
            if let Ok(end) = finished {
                end?;
            }
            self.membership.hub.save_cursors().await?;
        }
        Err(CaptureError::Ended(reason))
    }

    async fn deliver(&self, outbound: &mpsc::Sender<Chunk>) -> Result<(), CaptureError> {
        let mut puller = Puller {
            filter: Filter::new(self.options.clone()),
            delivery: None,
        };
        let mut writer = FrameWriter::new(self.options);
        let meters = &self.membership.subscription.meters;
        loop {
            // Reserve channel capacity before pulling, so that no rows are taken that cannot be
            // sent.
            let permit = tokio::select! {
                biased;
                permit = outbound.reserve() => permit,
                // Drop an ended range, so that its reader does not wait for a consumer that does
                // not read.
                () = ended(puller.delivery.as_ref()) => {
                    puller.delivery = None;
                    continue;
                }
            };
            let Ok(permit) = permit else {
                // The consumer has left. The `select!` in `run` handles that.
                return std::future::pending().await;
            };
            let mut pull = pin!(self.membership.pull(&mut puller, self.flow));
            let pulled = poll_fn(|cx| {
                let pulled = pull.as_mut().poll(cx);
                if pulled.is_pending() {
                    writer.release_buffer();
                }
                pulled
            });
            let pulled = pulled.await?;
            let chunk = writer.write(&pulled.rows);
            self.flow.spend(chunk.message_count);
            meters.delivered(chunk.message_count, chunk.bytes.len(), pulled.commit_time);
            permit.send(chunk);
        }
    }

    async fn expire(&self) {
        let limits = &self.membership.hub.limits;
        let Some(timeout) = self.options.ack_timeout.or(limits.ack_timeout) else {
            return std::future::pending().await;
        };
        let pause = (timeout / EXPIRY_CHECKS).max(Duration::from_millis(1));
        loop {
            tokio::time::sleep(pause).await;
            self.membership.expire(timeout);
            self.flow.wake.notify_one();
        }
    }
}

/// Waits until the range that is being delivered is ended from outside.
async fn ended(delivery: Option<&Delivery>) {
    match delivery {
        Some(delivery) => delivery.ended().await,
        None => std::future::pending().await,
    }
}

/// Waits until the change log has failed or closed. The consumer then reconnects and gets the
/// reopened change log.
async fn log_failed(log: &Arc<dyn ChangeLog>) -> LogError {
    let mut health = log.health();
    let failed = health.wait_for(|health| matches!(health, LogHealth::Failed { .. }));
    let reason = match failed.await.as_deref() {
        Ok(LogHealth::Failed { reason }) => reason.clone(),
        Ok(LogHealth::Writable | LogHealth::Blocked { .. }) | Err(_) => "it was closed".to_owned(),
    };
    LogError::Closed { reason }
}

struct Listener<'a> {
    requests: &'a mut dyn RequestSource,
    flow: &'a Flow,
    /// `None` for a peek, which has nothing to acknowledge.
    membership: Option<&'a Membership>,
    acks: Vec<Ack>,
}

impl<'a> Listener<'a> {
    fn new(
        requests: &'a mut dyn RequestSource,
        flow: &'a Flow,
        membership: Option<&'a Membership>,
    ) -> Self {
        Self {
            requests,
            flow,
            membership,
            acks: Vec::new(),
        }
    }

    /// Processes requests until the consumer ends the stream or sends an invalid request.
    async fn listen(&mut self) -> Result<(), CaptureError> {
        while self.step().await? {}
        Ok(())
    }

    /// Processes requests until no message is unacknowledged.
    async fn listen_until_acked(&mut self) -> Result<(), CaptureError> {
        let is_answered = |membership: Option<&Membership>| {
            membership.is_none_or(|membership| membership.unacked() == 0)
        };
        while !is_answered(self.membership) && self.step().await? {}
        Ok(())
    }

    /// Processes the requests that had already arrived when the consumer left. It may leave right
    /// after its last acknowledgements.
    fn drain_requests(&mut self) -> Result<(), CaptureError> {
        while let Some(true) = self.step().now_or_never().transpose()? {}
        Ok(())
    }

    /// Processes the next requests. Returns whether more may follow.
    async fn step(&mut self) -> Result<bool, CaptureError> {
        // Shrink the acknowledgement buffer of a session that has become idle.
        if self.acks.len() < IDLE_ACKS {
            self.acks.shrink_to(IDLE_ACKS);
        }
        self.acks.clear();
        // Apply the acknowledgements that arrived before an error, too.
        let requested = self.requests.next(&mut self.acks).await;
        if let Some(membership) = self.membership {
            for acks in self.acks.chunks(ACK_BATCH_MAX) {
                membership.apply(acks)?;
            }
        }
        match requested? {
            SessionRequest::Init(_) => return Err(CaptureError::SecondInit),
            SessionRequest::End if self.membership.is_some() => return Ok(false),
            // A peek continues after its consumer has closed the request stream.
            SessionRequest::End => std::future::pending::<()>().await,
            SessionRequest::Credit(messages) => self.flow.grant(messages),
            SessionRequest::Acks => self.flow.wake.notify_one(),
            SessionRequest::RequeueRow { range, reason } => {
                if let Some(membership) = self.membership {
                    membership.requeue_row(range, &reason)?;
                }
                self.flow.wake.notify_one();
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests;

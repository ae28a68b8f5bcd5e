//! The task of a session: opens the stream, then runs the feeders of the `GatewaySession` actor.
//!
//! One feeder waits for the consumer's requests, one for rows, and one for the acknowledgement
//! timeout. They run concurrently with each other and with the actor's mailbox.
//!
//! The task owns the actor, both ends of the stream and the subscription membership. All are
//! released however the task ends.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use pgcapture_engine::delivery::{
    capture_options::{CaptureOptions, nearest},
    filter::Filter,
    ledger::{Ack, SessionLimits},
};
use tokio::sync::mpsc;

use super::{
    annotate::Annotator,
    delivery::Delivery,
    error::{CaptureError, EndReason, RequestError},
    flow::Flow,
    hub::Hub,
    membership::{Membership, Puller},
    meters, peek,
    session::{
        GatewaySession, Idle, RequestBatch, RequeueOverdue, SendMarks, SendRows, StreamOpened,
    },
    transport::{Outbox, RequestSource, Session, SessionRequest},
    writer::Frames,
};
use crate::{
    log::{ChangeLog, LogError, LogHealth},
    task_actor::{Mailbox, TaskActor},
};

/// Capacity of the acknowledgement buffer that an idle session keeps.
const IDLE_ACKS: usize = 16;

/// Number of checks for overdue messages per acknowledgement timeout.
const EXPIRY_CHECKS: u32 = 4;

/// The body of the session's task: serves the consumer, then reports why the session ended.
pub(super) async fn serve(
    session: Session,
    key: u64,
    hub: Arc<Hub>,
    mailbox: Mailbox<GatewaySession>,
) {
    let Session {
        mut requests,
        outbound,
        outbox,
        end: end_tx,
    } = session;
    let mut end = run(requests.as_mut(), &outbound, outbox, &hub, key, mailbox).await;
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

/// Serves the mailbox until the session is asked to end.
async fn end_requested(
    session: &TaskActor<GatewaySession>,
    mailbox: Mailbox<GatewaySession>,
) -> EndReason {
    session.serve(mailbox).await;
    let reason = session.inspect(GatewaySession::end_reason);
    reason.expect("only the end command stops a session")
}

/// Waits until the `Deliveries` are dropped, or the session is evicted.
async fn disconnected(outbound: &mpsc::Sender<Frames>) -> CaptureError {
    outbound.closed().await;
    let reason = "it cancelled the stream".to_owned();
    RequestError::Disconnected { reason }.into()
}

async fn run(
    requests: &mut dyn RequestSource,
    outbound: &mpsc::Sender<Frames>,
    outbox: Arc<Outbox>,
    hub: &Arc<Hub>,
    key: u64,
    mailbox: Mailbox<GatewaySession>,
) -> Result<(), CaptureError> {
    let session = TaskActor::start(GatewaySession::new(Arc::clone(hub), outbox));
    let mut end_requested = pin!(end_requested(&session, mailbox));
    // Nothing has been delivered yet, so an end command takes effect immediately, whatever the
    // session is waiting for.
    let opened = tokio::select! {
        opened = Box::pin(open(requests, key, hub)) => opened,
        reason = &mut end_requested => Err(CaptureError::Ended(reason)),
        error = disconnected(outbound) => return Err(error),
    };
    meters::opened(
        opened
            .as_ref()
            .map_or_else(|error| error.error_code().code, |_| "ok"),
    );
    let (options, annotator, opened) = opened?;
    let flow = Arc::new(Flow::new(options.credits));
    session.deliver(StreamOpened {
        options: &options,
        flow: Arc::clone(&flow),
        membership: match &opened {
            Opened::Peek(_) => None,
            Opened::Member(membership) => Some(Arc::clone(membership)),
        },
    });
    let mut listener = Listener {
        session: &session,
        requests,
        acks: Vec::new(),
    };
    match opened {
        Opened::Peek(log) => {
            let peek = peek::Peek {
                session: &session,
                flow: &flow,
                outbound,
            };
            let delivered = peek::feed(peek, hub, &log, &options, annotator);
            tokio::select! {
                end = Box::pin(delivered) => end,
                // A peek continues after its consumer has closed the request stream.
                Err(error) = listener.listen() => Err(error),
                reason = end_requested => Err(CaptureError::Ended(reason)),
                error = disconnected(outbound) => Err(error),
            }
        }
        Opened::Member(membership) => {
            let feeders = MemberFeeders {
                session: &session,
                membership: &membership,
                flow: &flow,
                options: &options,
            };
            feeders
                .run(&mut listener, annotator, outbound, end_requested)
                .await
        }
    }
}

enum Opened {
    Peek(Arc<dyn ChangeLog>),
    Member(Arc<Membership>),
}

/// Reads the `init` message and joins the subscription.
async fn open(
    requests: &mut dyn RequestSource,
    key: u64,
    hub: &Arc<Hub>,
) -> Result<(CaptureOptions, Annotator, Opened), CaptureError> {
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
    let annotator = Annotator::new(&options, &resolved.subscription, hub)?;
    if options.peek {
        return Ok((options, annotator, Opened::Peek(resolved.log)));
    }
    let subscription = hub.subscription(resolved);
    hub.bind_session(key, &subscription);
    let limit = hub.limits.unacked_max;
    let window = requests.window();
    let ack_timeout = hub.limits.ack_timeout.filter(|_| window.is_none());
    let terms = SessionLimits {
        unacked_max: window.map_or(
            options.max_unacked.unwrap_or(limit).min(limit) as usize,
            |it| it.messages,
        ),
        ack_timeout: options.ack_timeout.or(ack_timeout),
        is_exclusive: window.is_some(),
    };
    let mut membership = Membership::join(&subscription, hub, &options, terms).await?;
    membership.window_bytes = window.map(|it| it.bytes);
    Ok((options, annotator, Opened::Member(Arc::new(membership))))
}

/// The feeders of a session that has joined a subscription.
struct MemberFeeders<'a> {
    session: &'a TaskActor<GatewaySession>,
    membership: &'a Membership,
    flow: &'a Flow,
    options: &'a CaptureOptions,
}

impl MemberFeeders<'_> {
    async fn run(
        &self,
        listener: &mut Listener<'_>,
        annotator: Annotator,
        outbound: &mpsc::Sender<Frames>,
        end_requested: impl Future<Output = EndReason>,
    ) -> Result<(), CaptureError> {
        let log = self.membership.subscription.log();
        let reason = tokio::select! {
            end = self.feed_rows(annotator, outbound) => return end,
            end = listener.listen() => return end,
            () = self.feed_timeouts() => return Err(CaptureError::Failed),
            error = log_failed(&log) => return Err(error.into()),
            reason = end_requested => reason,
            error = disconnected(outbound) => return listener.drain_requests().and(Err(error)),
        };
        if reason == EndReason::Draining {
            self.membership.withdraw_ranges();
            let grace = self.membership.hub.limits.drain_grace;
            // Wait for in-flight acknowledgements, which would otherwise be lost and cause
            // redeliveries.
            let acked = listener.listen_until_acked(self.membership);
            let finished = tokio::time::timeout(grace, acked).await;
            if let Ok(end) = finished {
                end?;
            }
            self.membership.hub.save_cursors().await?;
        }
        Err(CaptureError::Ended(reason))
    }

    async fn feed_rows(
        &self,
        mut annotator: Annotator,
        outbound: &mpsc::Sender<Frames>,
    ) -> Result<(), CaptureError> {
        let mut puller = Puller {
            filter: Filter::new(self.options.clone()),
            delivery: None,
        };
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
                    self.session.deliver(Idle);
                }
                pulled
            });
            let pulled = tokio::select! {
                biased;
                marks = annotator.end_marks() => {
                    self.session.deliver(SendMarks { marks, permit });
                    continue;
                }
                pulled = pulled => pulled?,
            };
            let annotations = annotator.annotate(&pulled.rows).await?;
            self.session.deliver(SendRows {
                pulled,
                annotations,
                permit,
            });
        }
    }

    async fn feed_timeouts(&self) {
        let limits = &self.membership.hub.limits;
        let Some(timeout) = self.options.ack_timeout.or(limits.ack_timeout) else {
            return std::future::pending().await;
        };
        let pause = (timeout / EXPIRY_CHECKS).max(Duration::from_millis(1));
        loop {
            tokio::time::sleep(pause).await;
            self.session.deliver(RequeueOverdue(timeout));
        }
    }
}

/// Waits until the dump range in `delivery` is cancelled. Never returns if `delivery` is `None`.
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

/// The feeder for the consumer's requests.
struct Listener<'a> {
    session: &'a TaskActor<GatewaySession>,
    requests: &'a mut dyn RequestSource,
    acks: Vec<Ack>,
}

impl Listener<'_> {
    /// Processes requests until the consumer ends the stream or sends an invalid request.
    async fn listen(&mut self) -> Result<(), CaptureError> {
        while self.step().await? {}
        Ok(())
    }

    /// Processes requests until no message is unacknowledged.
    async fn listen_until_acked(&mut self, membership: &Membership) -> Result<(), CaptureError> {
        while membership.unacked() > 0 && self.step().await? {}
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
        let last = self.requests.next(&mut self.acks).await;
        let acks = &self.acks;
        self.session.deliver(RequestBatch { acks, last })
    }
}

#[cfg(test)]
mod tests;

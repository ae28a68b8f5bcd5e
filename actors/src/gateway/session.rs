//! The `GatewaySession` actor: serves one consumer.
//!
//! It applies batches of acknowledgements, and encodes batches of rows for the transport. No
//! handler waits. A consumer that does not read can therefore still acknowledge, and an end command
//! takes effect immediately.
//!
//! The session's feeders wait for the consumer and the change log, and deliver the batches. Only
//! the command to end arrives through the mailbox.

use std::{sync::Arc, time::Duration};

use actix::{Actor, ActorContext as _, Handler, Message};
use pgcapture_engine::delivery::{capture_options::CaptureOptions, ledger::Ack};
use pgcapture_proto::pgcapture::DumpMark;
use tokio::sync::mpsc;

use super::{
    error::{CaptureError, EndReason, RequestError},
    flow::Flow,
    hub::{EndSession, Hub},
    membership::{Membership, Pulled},
    transport::{Outbox, SessionRequest},
    writer::{Annotations, FrameWriter, Frames},
};
use crate::task_actor::TaskContext;

/// Maximum number of acknowledgements applied per lock acquisition, so that a flood of them does
/// not delay deliveries.
const ACK_BATCH_MAX: usize = 4_096;

pub(super) struct GatewaySession {
    /// `None` until the stream is open, and for a peek, which has nothing to acknowledge.
    membership: Option<Arc<Membership>>,
    flow: Arc<Flow>,
    writer: FrameWriter,
    hub: Arc<Hub>,
    outbox: Arc<Outbox>,
    end_reason: Option<EndReason>,
}

impl GatewaySession {
    /// Returns a session whose stream is not open yet.
    pub(super) fn new(hub: Arc<Hub>, outbox: Arc<Outbox>) -> Self {
        Self {
            membership: None,
            flow: Arc::new(Flow::new(Some(0))),
            writer: FrameWriter::new(&CaptureOptions::default(), hub.limits.memory.clone()),
            hub,
            outbox,
            end_reason: None,
        }
    }

    /// Returns the reason of the end command, if the session has received one.
    pub(super) const fn end_reason(&self) -> Option<EndReason> {
        self.end_reason
    }
}

impl Actor for GatewaySession {
    type Context = TaskContext;
}

/// Event: the consumer has opened its stream.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct StreamOpened<'a> {
    pub(super) options: &'a CaptureOptions,
    pub(super) flow: Arc<Flow>,
    pub(super) membership: Option<Arc<Membership>>,
}

impl Handler<StreamOpened<'_>> for GatewaySession {
    type Result = ();

    fn handle(&mut self, opened: StreamOpened<'_>, _: &mut TaskContext) {
        let memory = &self.hub.limits.memory;
        self.writer = FrameWriter::new(opened.options, memory.clone());
        let flow = Arc::downgrade(&opened.flow);
        let membership = opened.membership.as_ref();
        let subscription = membership.map(|it| it.subscription.id.clone());
        let membership = membership.map(Arc::downgrade).unwrap_or_default();
        // A session holds rows if they are unacknowledged, or were read ahead and the consumer has no credit.
        let holds_rows = move || {
            flow.upgrade().is_some_and(|flow| flow.credit() == 0)
                || membership.upgrade().is_some_and(|it| it.unacked() > 0)
        };
        self.outbox
            .allow_eviction(memory, subscription, Box::new(holds_rows));
        self.flow = opened.flow;
        self.membership = opened.membership;
    }
}

/// Event: the consumer has sent a batch of acknowledgements, followed by `last`. Responds whether
/// more requests may follow.
#[derive(Message)]
#[rtype(result = "Result<bool, CaptureError>")]
pub(super) struct RequestBatch<'a> {
    pub(super) acks: &'a [Ack],
    pub(super) last: Result<SessionRequest, RequestError>,
}

impl Handler<RequestBatch<'_>> for GatewaySession {
    type Result = Result<bool, CaptureError>;

    fn handle(&mut self, batch: RequestBatch<'_>, _: &mut TaskContext) -> Self::Result {
        if !batch.acks.is_empty() {
            self.outbox.record_progress();
        }
        // Apply the acknowledgements that arrived before an error, too.
        if let Some(membership) = &self.membership {
            for acks in batch.acks.chunks(ACK_BATCH_MAX) {
                membership.apply(acks)?;
            }
        }
        match batch.last? {
            SessionRequest::Init(_) => return Err(CaptureError::SecondInit),
            SessionRequest::End => return Ok(false),
            SessionRequest::Credit(messages) => self.flow.grant(messages),
            SessionRequest::Acks => self.flow.wake.notify_one(),
            SessionRequest::RequeueRow { range, reason } => {
                if let Some(membership) = &self.membership {
                    membership.requeue_row(range, &reason)?;
                }
                self.flow.wake.notify_one();
            }
        }
        Ok(true)
    }
}

/// Command: send a batch of rows to the consumer. The permit proves that the transport has room.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct SendRows<'a> {
    pub(super) pulled: Pulled,
    pub(super) annotations: Annotations,
    pub(super) permit: mpsc::Permit<'a, Frames>,
}

impl Handler<SendRows<'_>> for GatewaySession {
    type Result = ();

    fn handle(&mut self, send: SendRows<'_>, _: &mut TaskContext) {
        let SendRows {
            pulled,
            annotations,
            permit,
        } = send;
        let copy_bytes = self.hub.limits.copied_at_once(self.hub.session_count());
        let frames = self.writer.write(&pulled.rows, annotations, copy_bytes);
        if frames.pieces.is_empty() {
            return;
        }
        self.outbox.record_progress();
        self.flow.spend(frames.message_count);
        if let Some(membership) = &self.membership {
            let meters = &membership.subscription.meters;
            meters.delivered(frames.message_count, frames.len(), pulled.commit_time);
        }
        permit.send(frames);
    }
}

/// Command: send the end marks of dumped tables to the consumer.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct SendMarks<'a> {
    pub(super) marks: Vec<DumpMark>,
    pub(super) permit: mpsc::Permit<'a, Frames>,
}

impl Handler<SendMarks<'_>> for GatewaySession {
    type Result = ();

    fn handle(&mut self, SendMarks { marks, permit }: SendMarks<'_>, _: &mut TaskContext) {
        permit.send(self.writer.write_marks(marks));
    }
}

/// Event: there are no rows to send at the moment.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Idle;

impl Handler<Idle> for GatewaySession {
    type Result = ();

    fn handle(&mut self, _: Idle, _: &mut TaskContext) {
        self.writer.release_buffer();
    }
}

/// Command: requeue the messages that have been unacknowledged for longer than this.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct RequeueOverdue(pub(super) Duration);

impl Handler<RequeueOverdue> for GatewaySession {
    type Result = ();

    fn handle(&mut self, RequeueOverdue(timeout): RequeueOverdue, _: &mut TaskContext) {
        if let Some(membership) = &self.membership {
            membership.expire(timeout);
        }
        self.flow.wake.notify_one();
    }
}

impl Handler<EndSession> for GatewaySession {
    type Result = ();

    fn handle(&mut self, EndSession(reason): EndSession, ctx: &mut TaskContext) {
        self.end_reason = Some(reason);
        ctx.stop();
    }
}

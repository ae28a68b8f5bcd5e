//! The `Gateway` and `GatewaySession` actors, which provide the mailboxes and control the lifetime
//! of sessions.
//!
//! `Gateway` handles the commands for the whole node. It is restarted after a panic, from the state
//! kept in the hub. A `GatewaySession` owns the task that serves one consumer, and each of the two
//! ends when the other does. A panic in one session does not affect other sessions.

use std::{sync::Arc, time::Duration};

use actix::{
    Actor, ActorContext, ActorFutureExt, Addr, AsyncContext, Context, Handler, MailboxError,
    Message, ResponseFuture, WrapFuture,
};
use tokio::sync::watch;

use super::{
    error::{CaptureError, EndReason},
    hub::{EndSession, Hub, SessionPermit},
    report,
    session::{self, Session},
};
use crate::{
    cursors::{CURSOR_SAVE_INTERVAL, SubscriptionId},
    supervise::{Alive, Task, TaskKind, spawn, supervise},
};

/// Mailbox capacity of the gateway. This many consumers may open streams at the same time.
const GATEWAY_MAILBOX: usize = 256;

/// Mailbox capacity of a session, whose only message is the command to end.
const SESSION_MAILBOX: usize = 2;

/// Delay before restarting a gateway that panicked.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Interval for updating gauges. Shorter than any scrape interval, and still cheap with 10,000
/// subscriptions.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn start(hub: &Arc<Hub>) -> ActorHandle {
    let shared = Arc::clone(hub);
    let build = move |alive| Gateway {
        saver: None,
        hub: Arc::clone(&shared),
        _alive: alive,
    };
    ActorHandle {
        addr: supervise("gateway", build, RESTART_DELAY, hub.stopped()),
    }
}

/// A handle to the gateway actor that stays valid across restarts.
#[derive(Clone, Debug)]
pub(super) struct ActorHandle {
    addr: watch::Receiver<Option<Addr<Gateway>>>,
}

impl ActorHandle {
    /// Sends a message. Waits if the gateway is restarting.
    pub(super) async fn send<M>(&self, order: M) -> Result<M::Result, CaptureError>
    where
        M: Message + Send + 'static,
        M::Result: Send,
        Gateway: Handler<M>,
    {
        let mut addr = self.addr.clone();
        let stopped = CaptureError::Ended(EndReason::Draining);
        let Ok(found) = addr
            .wait_for(Option::is_some)
            .await
            .map(|addr| addr.clone())
        else {
            return Err(stopped);
        };
        let Some(gateway) = found else {
            return Err(stopped);
        };
        gateway.send(order).await.map_err(|error| match error {
            MailboxError::Closed | MailboxError::Timeout => CaptureError::Failed,
        })
    }
}

/// Handles the gateway commands of a node.
pub(super) struct Gateway {
    hub: Arc<Hub>,
    saver: Option<Task<()>>,
    _alive: Alive,
}

impl Actor for Gateway {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(GATEWAY_MAILBOX);
        let saving = save_cursors_loop(Arc::clone(&self.hub));
        self.saver = Some(spawn(TaskKind::CursorSaver, "cursors", saving));
    }
}

/// Task that saves cursors and updates gauges until the gateway stops.
async fn save_cursors_loop(hub: Arc<Hub>) {
    let mut reported = Duration::ZERO;
    loop {
        if hub.now() >= reported + REPORT_INTERVAL {
            reported = hub.now();
            report::in_memory(&hub);
        }
        if !hub.save_is_due().await {
            return;
        }
        if let Err(error) = hub.save_cursors().await {
            tracing::error!(%error, "cannot save committed positions; acknowledgements are not durable until \
                 they are saved");
            metrics::counter!("pgcapture_cursor_save_errors_total").increment(1);
            // Back off before retrying a failing store.
            tokio::time::sleep(CURSOR_SAVE_INTERVAL).await;
        }
    }
}

/// Command: serve this consumer.
#[derive(Message)]
#[rtype(result = "Result<(), CaptureError>")]
pub(super) struct StartSession(pub(super) Session);

impl Handler<StartSession> for Gateway {
    type Result = Result<(), CaptureError>;

    fn handle(
        &mut self,
        StartSession(session): StartSession,
        _: &mut Self::Context,
    ) -> Self::Result {
        let key = self.hub.admit_session()?;
        let hub = Arc::clone(&self.hub);
        GatewaySession::create(|ctx| {
            let permit = hub.register_session(key, ctx.address().recipient());
            GatewaySession::new(session, permit, key, hub)
        });
        Ok(())
    }
}

/// Command: end the sessions of one subscription, or of all if `id` is `None`. Responds once all
/// sessions have been notified.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct EndSessions {
    pub(super) id: Option<SubscriptionId>,
    pub(super) reason: EndReason,
}

impl Handler<EndSessions> for Gateway {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, order: EndSessions, _: &mut Self::Context) -> Self::Result {
        let sessions = self.hub.session_addrs(order.id.as_ref());
        Box::pin(async move {
            for session in sessions {
                if session.send(EndSession(order.reason)).await.is_err() {
                    tracing::debug!("a session had already ended when it was asked to stop");
                }
            }
        })
    }
}

/// Serves one consumer.
pub(super) struct GatewaySession {
    /// Taken when the actor starts.
    setup: Option<(Session, SessionPermit)>,
    key: u64,
    hub: Arc<Hub>,
    end_reason: watch::Sender<Option<EndReason>>,
}

impl GatewaySession {
    fn new(session: Session, permit: SessionPermit, key: u64, hub: Arc<Hub>) -> Self {
        Self {
            setup: Some((session, permit)),
            key,
            hub,
            end_reason: watch::Sender::new(None),
        }
    }
}

impl Actor for GatewaySession {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(SESSION_MAILBOX);
        let Some((session, permit)) = self.setup.take() else {
            return ctx.stop();
        };
        let serving = session::serve(
            session,
            self.key,
            Arc::clone(&self.hub),
            self.end_reason.subscribe(),
        );
        let mut task = spawn(TaskKind::Session, "capture", serving);
        // The future owns the task and the permit, so both are released however the actor ends.
        let ended = async move {
            let _seat = permit;
            task.join().await
        };
        ctx.spawn(ended.into_actor(self).map(|end, _, ctx| {
            if let Err(error) = end {
                tracing::error!(%error, "a session failed; other sessions continue");
                metrics::counter!("pgcapture_actor_restarts_total", "actor" => "gateway_session")
                    .increment(1);
            }
            ctx.stop();
        }));
    }
}

impl Handler<EndSession> for GatewaySession {
    type Result = ();

    fn handle(&mut self, EndSession(reason): EndSession, _: &mut Self::Context) {
        self.end_reason.send_replace(Some(reason));
    }
}

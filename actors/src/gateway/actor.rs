//! The `Gateway` actor, which starts and ends the sessions of a node.
//!
//! It is restarted after a panic, from the state kept in the hub, and its sessions keep running
//! meanwhile. A panic in one session does not affect other sessions.

use std::{sync::Arc, time::Duration};

use actix::{Actor, Addr, Context, Handler, MailboxError, Message, ResponseFuture};
use futures_util::future::join_all;
use tokio::sync::watch;

use super::{
    error::{CaptureError, EndReason},
    feeders,
    hub::{EndSession, Hub},
    report,
    transport::Session,
};
use crate::{
    cursors::{CURSOR_SAVE_INTERVAL, SubscriptionId},
    supervise::{Alive, Task, TaskKind, spawn, supervise, supervise_once},
    task_actor::mailbox,
};

/// Mailbox capacity of the gateway. This many consumers may open streams at the same time.
const GATEWAY_MAILBOX: usize = 256;

/// Mailbox capacity of a session, which receives only the command to end.
const SESSION_MAILBOX: usize = 2;

/// This many sessions are admitted even if memory is full, because so few sessions cannot be the cause.
const SESSIONS_ALWAYS_ADMITTED: usize = 100;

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
        let (memory, count) = (&self.hub.limits.memory, self.hub.session_count());
        if memory.is_full() && count >= SESSIONS_ALWAYS_ADMITTED {
            let what = "sessions that fit in limits.memory";
            return Err(CaptureError::TooMany { what, count });
        }
        let (addr, mailbox) = mailbox(SESSION_MAILBOX);
        let permit = self.hub.register_session(key, addr.recipient());
        let serving = feeders::serve(session, key, Arc::clone(&self.hub), mailbox);
        let task = spawn(TaskKind::Session, "capture", serving);
        let failure = "a session failed; other sessions continue";
        supervise_once("gateway_session", failure, task, permit);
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
            // Sessions run on other threads, so do not wait for each response in turn.
            let ending = sessions
                .iter()
                .map(|session| session.send(EndSession(order.reason)));
            for ended in join_all(ending).await {
                if ended.is_err() {
                    tracing::debug!("a session had already ended when it was asked to stop");
                }
            }
        })
    }
}

//! The `DumpController` actor: owns this node's dump schedule and records finished ranges in the
//! cluster state.
//!
//! The controller is built only from the cluster state, including after a panic. It issues tickets
//! and takes them back. It records finished ranges in batches: while one proposal is in flight, the
//! next batch accumulates. It runs the schedule's effects (replanning or failing a table) in the
//! background. It never reads rows.

mod effects;
mod reporter;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use actix::{
    Actor, ActorContext, ActorFutureExt, Addr, AsyncContext, Context, Handler, MailboxError,
    Message, MessageResult, ResponseFuture, SpawnHandle, WrapFuture,
};
use metrics::gauge;
use pgcapture_engine::{
    cluster::{
        Command, CommandResponse, DumpCommand, DumpRejection, DumpState, FinishedRange, Replica,
        State,
    },
    codes,
    dump::{
        DumpId, DumpStatus, Extent, PageRange, ReplicaFacts, ReplicaHealth, ReplicaStatus,
        schedule::{Assignment, Effect, Schedule},
    },
};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use self::reporter::Reporter;
use super::{
    Delivered, DumpError, GiveUpReason, OtherNodes, RangeRetryPolicy, RangeTicket,
    hub::{Hub, unavailable},
};
use crate::{
    clock,
    consensus::ProposeError,
    cursors::SubscriptionId,
    supervise::{Alive, Task, TaskKind, spawn, supervise},
};

/// Mailbox capacity. Every session of a node may send a request at the same time. Further senders
/// wait.
const CONTROLLER_MAILBOX: usize = 256;

/// Delay before restarting a controller that panicked.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of finished ranges per proposal. The rest wait for the next proposal.
const RECORDS_MAX: usize = 1_000;

/// Interval for notifying watchers of progress and updating metrics. Short enough for a smooth
/// progress display.
const TICK: Duration = Duration::from_millis(250);

pub(super) fn start(hub: &Arc<Hub>) -> ControllerHandle {
    let shared = Arc::clone(hub);
    let build = move |alive| DumpController::new(Arc::clone(&shared), alive);
    let stopping = hub.stopping();
    ControllerHandle {
        addr: supervise("dump_controller", build, RESTART_DELAY, stopping),
    }
}

/// A handle to the controller that stays valid across restarts.
#[derive(Clone, Debug)]
pub(super) struct ControllerHandle {
    addr: watch::Receiver<Option<Addr<DumpController>>>,
}

impl ControllerHandle {
    /// Sends a message. Waits if the controller is restarting.
    pub(super) async fn send<M>(&self, order: M) -> Result<M::Result, DumpError>
    where
        M: Message + Send + 'static,
        M::Result: Send,
        DumpController: Handler<M>,
    {
        let mut addr = self.addr.clone();
        let found = addr.wait_for(Option::is_some).await;
        let found = found.map_err(|_| unavailable())?.clone();
        let controller = found.ok_or_else(unavailable)?;
        controller.send(order).await.map_err(|error| match error {
            MailboxError::Closed | MailboxError::Timeout => unavailable(),
        })
    }
}

/// Assigns ranges to nodes and dump sources.
pub(super) struct DumpController {
    hub: Arc<Hub>,
    state: watch::Receiver<Arc<State>>,
    others: watch::Receiver<OtherNodes>,
    schedule: Schedule,
    /// Finished ranges that have not been proposed yet. Bounded by the number of ranges that may
    /// run.
    pending_finishes: Vec<PendingFinish>,
    is_recording: bool,
    /// Callers waiting for the last finished range to be recorded. No tickets are issued while this
    /// is `Some`.
    draining: Option<Vec<oneshot::Sender<()>>>,
    /// The latest health probe result of each dump source.
    facts: BTreeMap<String, ReplicaFacts>,
    watchers: BTreeMap<DumpId, watch::Sender<Arc<DumpStatus>>>,
    timer: Option<(Duration, SpawnHandle)>,
    reporter: Reporter,
    state_watch: Option<Task<()>>,
    _alive: Alive,
}

/// A successfully finished range, and the caller waiting for it to be recorded.
struct PendingFinish {
    ticket: u64,
    range: FinishedRange,
    response: oneshot::Sender<Result<(), DumpError>>,
}

impl DumpController {
    fn new(hub: Arc<Hub>, alive: Alive) -> Self {
        let mut state = hub.consensus.state();
        state.mark_changed();
        let mut others = hub.node.others.clone();
        others.mark_changed();
        Self {
            schedule: Schedule::on(&hub.node.name, hub.node.permits, hub.last_ticket()),
            state,
            others,
            hub,
            pending_finishes: Vec::new(),
            is_recording: false,
            draining: None,
            facts: BTreeMap::new(),
            watchers: BTreeMap::new(),
            timer: None,
            reporter: Reporter::default(),
            state_watch: None,
            _alive: alive,
        }
    }

    /// Applies pending changes from the cluster state, other nodes and lost tickets. Call before
    /// making any decision.
    fn refresh(&mut self) {
        let now = self.hub.now();
        if self.state.has_changed().unwrap_or(false) {
            let state = Arc::clone(&self.state.borrow_and_update());
            self.schedule.sync(&state);
            self.reporter.state_changed(&state);
            let active = state.dumps.values();
            let active = active.filter(|dump| dump.state == DumpState::Active);
            let subscriptions = active.map(|dump| SubscriptionId {
                stream: dump.stream.clone(),
                consumer: dump.consumer.clone(),
            });
            self.hub.set_active_subscriptions(subscriptions.collect());
            self.facts
                .retain(|name, _| state.dump_source(name).is_some());
            self.hub.forget_replicas(&state);
        }
        let others = self.others.borrow_and_update();
        if others.has_changed() {
            self.schedule.set_others((**others).clone());
        }
        drop(others);
        for ticket in self.hub.take_lost() {
            let failure = GiveUpReason::Disconnected.into();
            self.schedule.give_up(ticket, failure, now);
        }
    }

    /// Reacts to a change: runs effects, sets the timer for the next deadline, and wakes all
    /// subscriptions that may pull.
    fn follow_up(&mut self, ctx: &mut Context<Self>) {
        self.run_effects(ctx);
        self.set_timer(ctx);
        self.hub.wake();
    }

    fn run_effects(&mut self, ctx: &mut Context<Self>) {
        let now = self.hub.now();
        while let Some(effect) = self.schedule.next_effect(now) {
            let first = self.preferred_replica(&effect);
            let doing = effects::run(Arc::clone(&self.hub), effect.clone(), first);
            ctx.spawn(doing.into_actor(self).map(move |outcome, controller, ctx| {
                controller.refresh();
                let now = controller.hub.now();
                if let Err(error) = &outcome {
                    let (dump, table, _) = effect.target();
                    tracing::warn!(
                        %dump,
                        table,
                        %error,
                        code = error.error_code.code,
                        "cannot replan a dump table or mark it as failed; retrying"
                    );
                }
                controller
                    .schedule
                    .effect_done(&effect, outcome.is_ok(), now);
                controller.follow_up(ctx);
            }));
        }
    }

    fn preferred_replica(&self, effect: &Effect) -> Option<String> {
        let state = self.state.borrow();
        let source = &state.dumps.get(&effect.target().0)?.source;
        self.schedule
            .replica_for_planning(source)
            .map(str::to_owned)
    }

    fn set_timer(&mut self, ctx: &mut Context<Self>) {
        let now = self.hub.now();
        let due = self.schedule.next_due(now);
        let current = self.timer.as_ref().map(|(due, _)| *due);
        // A timer that is about to fire must still wake the sessions. It then sets the next timer.
        if current == due || current.is_some_and(|it| it <= now) {
            return;
        }
        if let Some((_, alarm)) = self.timer.take() {
            ctx.cancel_future(alarm);
        }
        self.timer = due.map(|due| {
            // Round up, so that the deadline has passed when the timer fires.
            let wait = (due - now) + Duration::from_millis(1);
            let alarm = ctx.run_later(wait, |controller, ctx| {
                controller.timer = None;
                controller.refresh();
                controller.follow_up(ctx);
            });
            (due, alarm)
        });
    }

    /// Proposes the finished ranges, unless a proposal is already in flight.
    fn record(&mut self, ctx: &mut Context<Self>) {
        if self.is_recording || self.pending_finishes.is_empty() {
            return;
        }
        self.is_recording = true;
        let count = self.pending_finishes.len().min(RECORDS_MAX);
        let batch: Vec<_> = self.pending_finishes.drain(..count).collect();
        let ranges = batch.iter().map(|ended| ended.range).collect();
        let at = clock::now();
        let command = Command::Dump(DumpCommand::FinishRanges { ranges, at });
        let consensus = Arc::clone(&self.hub.consensus);
        let proposing = async move { consensus.propose(command).await };
        ctx.spawn(
            proposing
                .into_actor(self)
                .map(|outcome, controller, ctx| controller.recorded(batch, outcome, ctx)),
        );
    }

    fn recorded(
        &mut self,
        batch: Vec<PendingFinish>,
        outcome: Result<CommandResponse, ProposeError>,
        ctx: &mut Context<Self>,
    ) {
        self.is_recording = false;
        self.refresh();
        let now = self.hub.now();
        let failure = outcome.err().map(|error| error.to_string());
        if let Some(what) = &failure {
            tracing::warn!(
                error = %what,
                code = codes::dump::PROGRESS_NOT_SAVED.code,
                range_count = batch.len(),
                "cannot record finished dump ranges; they will be read again"
            );
        }
        for ended in batch {
            let response = match &failure {
                None => {
                    self.schedule.recorded(ended.ticket);
                    Ok(())
                }
                Some(what) => {
                    self.schedule.not_recorded(ended.ticket, what, now);
                    Err(DumpError {
                        error_code: &codes::dump::PROGRESS_NOT_SAVED,
                        message: what.clone(),
                        retry_policy: RangeRetryPolicy::Retry,
                    })
                }
            };
            if ended.response.send(response).is_err() {
                tracing::trace!(
                    ticket = ended.ticket,
                    "the caller that reported a finished range is no \
                     longer waiting"
                );
            }
        }
        self.record(ctx);
        self.follow_up(ctx);
        self.notify_if_drained();
    }

    fn notify_if_drained(&mut self) {
        if !self.is_recording
            && self.pending_finishes.is_empty()
            && let Some(waiting) = &mut self.draining
        {
            for waiter in waiting.drain(..) {
                if waiter.send(()).is_err() {
                    tracing::trace!("the caller that requested the drain is no longer waiting");
                }
            }
        }
    }

    fn ticket(&self, assignment: Assignment) -> RangeTicket {
        let state = self.state.borrow();
        let node = state.nodes.get(&assignment.node);
        let dump = state.dumps.get(&assignment.dump);
        let table = dump.and_then(|dump| dump.table(assignment.table));
        let is_whole = assignment.extent == Extent::Pages(PageRange::ALL);
        RangeTicket {
            number: assignment.ticket,
            dump: assignment.dump,
            source: assignment.source,
            heap: assignment.heap,
            extent: assignment.extent,
            replica: assignment.replica,
            address: node.map_or_else(String::new, |node| node.address.clone()),
            node: assignment.node,
            at_least: assignment.at_least,
            rate_bytes_per_second: assignment.rate_bytes_per_second,
            parallel: assignment.parallel,
            needs_updates: !is_whole && table.is_some_and(|table| !table.needs_sweep),
            keys: assignment.keys,
        }
    }

    fn status(&self, id: DumpId) -> Result<DumpStatus, DumpError> {
        let state = self.hub.state();
        let dump = state.dumps.get(&id);
        let unknown = DumpRejection::Unknown { id };
        let dump = dump.ok_or_else(|| ProposeError::Rejected(unknown.into()))?;
        Ok(self.schedule.status(dump, self.hub.now()))
    }

    /// Notifies watchers of changes and updates the gauges. The watchers of a dump that has ended
    /// get one final update.
    fn tick(&mut self) {
        self.refresh();
        let now = self.hub.now();
        let state = self.hub.state();
        self.watchers.retain(|id, watcher| {
            let Some(dump) = state.dumps.get(id) else {
                return false;
            };
            if watcher.is_closed() {
                return false;
            }
            let status = self.schedule.status(dump, now);
            watcher.send_if_modified(|known| {
                let is_new = **known != status;
                if is_new {
                    *known = Arc::new(status);
                }
                is_new
            });
            !dump.has_ended()
        });
        self.reporter.tick(&state, &self.schedule);
    }
}

impl Actor for DumpController {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(CONTROLLER_MAILBOX);
        self.refresh();
        self.follow_up(ctx);
        let (state, controller) = (self.hub.consensus.state(), ctx.address());
        let others = self.hub.node.others.clone();
        let watching = notify_changes(state, others, controller, self.hub.stopping());
        self.state_watch = Some(spawn(TaskKind::DumpController, "state", watching));
        ctx.run_interval(TICK, |controller, ctx| {
            if controller.hub.stopping().is_cancelled() {
                ctx.stop();
            } else {
                controller.tick();
            }
        });
    }
}

/// Notifies the controller when one of its inputs changes: the cluster state, or the dump sources
/// that other nodes can read.
async fn notify_changes(
    mut state: watch::Receiver<Arc<State>>,
    mut others: watch::Receiver<OtherNodes>,
    controller: Addr<DumpController>,
    stopping: CancellationToken,
) {
    let mut may_have_others = true;
    loop {
        tokio::select! {
            () = stopping.cancelled() => return,
            changed = state.changed() => if changed.is_err() {
                return;
            },
            changed = others.changed(), if may_have_others => may_have_others = changed.is_ok(),
        }
        if controller.send(Changed).await.is_err() {
            return;
        }
    }
}

/// Event: the cluster state or the dump sources that other nodes can read have changed.
#[derive(Message)]
#[rtype(result = "()")]
struct Changed;

impl Handler<Changed> for DumpController {
    type Result = ();

    fn handle(&mut self, _: Changed, ctx: &mut Self::Context) {
        self.refresh();
        self.follow_up(ctx);
    }
}

/// Command: assign the next range of a subscription.
#[derive(Message)]
#[rtype(result = "Option<Pulled>")]
pub(super) struct Pull {
    pub(super) id: SubscriptionId,
    /// The node that serves the session.
    pub(super) node: String,
}

/// A ticket in transit to its requester. If it is dropped before the requester takes it, it is
/// returned automatically.
pub(super) struct Pulled {
    ticket: Option<RangeTicket>,
    hub: Arc<Hub>,
}

impl Pulled {
    pub(super) fn take(mut self) -> Option<RangeTicket> {
        self.ticket.take()
    }
}

impl Drop for Pulled {
    fn drop(&mut self) {
        if let Some(ticket) = &self.ticket {
            self.hub.return_lost_ticket(ticket.number);
        }
    }
}

impl Handler<Pull> for DumpController {
    type Result = MessageResult<Pull>;

    fn handle(&mut self, Pull { id, node }: Pull, ctx: &mut Self::Context) -> Self::Result {
        self.refresh();
        if self.draining.is_some() {
            return MessageResult(None);
        }
        let now = self.hub.now();
        let assignment = self.schedule.pull(&id.stream, &id.consumer, &node, now);
        self.set_timer(ctx);
        MessageResult(assignment.map(|assignment| {
            self.hub.set_last_ticket(assignment.ticket);
            self.reporter.assigned(&assignment);
            Pulled {
                ticket: Some(self.ticket(assignment)),
                hub: Arc::clone(&self.hub),
            }
        }))
    }
}

/// Notifies the controller that the server has finished reading a range. The next range can then
/// start while the rows are still in transit.
pub(super) async fn mark_read(controller: &ControllerHandle, ticket: u64) {
    if let Err(error) = controller.send(Read(ticket)).await {
        tracing::debug!(ticket, %error, "a range was read, but the dump controller has stopped");
    }
}

/// Event: a range has been read completely, and its rows are in transit.
#[derive(Message)]
#[rtype(result = "()")]
struct Read(u64);

impl Handler<Read> for DumpController {
    type Result = ();

    fn handle(&mut self, Read(ticket): Read, ctx: &mut Self::Context) {
        self.refresh();
        if self.schedule.read(ticket) {
            self.follow_up(ctx);
        }
    }
}

/// Command: record a finished range. Once handled, it takes effect even if the sender no longer
/// waits for the response.
#[derive(Message)]
#[rtype(result = "Result<(), DumpError>")]
pub(super) struct Finish {
    pub(super) number: u64,
    pub(super) delivered: Delivered,
}

impl Handler<Finish> for DumpController {
    type Result = ResponseFuture<Result<(), DumpError>>;

    fn handle(&mut self, order: Finish, ctx: &mut Self::Context) -> Self::Result {
        self.refresh();
        let now = self.hub.now();
        let Delivered { row_count, bytes } = order.delivered;
        let age = self.schedule.age(order.number, now);
        let finished = self.schedule.finished(order.number, row_count, bytes, now);
        let Some(range) = finished else {
            return Box::pin(async { Err(stale()) });
        };
        self.reporter.finished(&range, age.unwrap_or_default());
        let (response, recorded) = oneshot::channel();
        self.pending_finishes.push(PendingFinish {
            ticket: order.number,
            range,
            response,
        });
        self.record(ctx);
        self.follow_up(ctx);
        Box::pin(async move { recorded.await.unwrap_or_else(|_| Err(unavailable())) })
    }
}

/// Returns the error for a ticket that is not running.
fn stale() -> DumpError {
    DumpError {
        message:
            "the range was assigned before the dump controller restarted; it will be read again"
                .to_owned(),
        ..unavailable()
    }
}

/// Command: take back an unfinished range.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct GiveUp {
    pub(super) ticket: RangeTicket,
    pub(super) reason: GiveUpReason,
}

impl Handler<GiveUp> for DumpController {
    type Result = ();

    fn handle(&mut self, order: GiveUp, ctx: &mut Self::Context) {
        self.refresh();
        self.reporter.given_up(&order.ticket, &order.reason);
        let now = self.hub.now();
        let failure = order.reason.into();
        if self.schedule.give_up(order.ticket.number, failure, now) {
            self.follow_up(ctx);
        }
    }
}

/// Command: stop assigning ranges. Responds once all finished ranges are recorded.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Drain;

impl Handler<Drain> for DumpController {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: Drain, _: &mut Self::Context) -> Self::Result {
        let (drained_tx, drained) = oneshot::channel();
        self.draining.get_or_insert_default().push(drained_tx);
        self.notify_if_drained();
        Box::pin(async move {
            // A controller that has crashed has nothing left to record.
            drop(drained.await);
        })
    }
}

/// Command: panic, for tests.
#[cfg(test)]
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct Panic;

#[cfg(test)]
impl Handler<Panic> for DumpController {
    type Result = ();

    fn handle(&mut self, _: Panic, _: &mut Self::Context) {
        panic!("on purpose");
    }
}

/// Event: a worker has probed a dump source.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct ReplicaProbed {
    /// The definition that was probed.
    pub(super) replica: Replica,
    pub(super) result: Result<ReplicaFacts, DumpError>,
}

impl Handler<ReplicaProbed> for DumpController {
    type Result = ();

    fn handle(&mut self, event: ReplicaProbed, ctx: &mut Self::Context) {
        self.refresh();
        let state = self.hub.state();
        let name = &event.replica.name;
        if state.dump_source(name).as_deref() != Some(&event.replica) {
            return;
        }
        let health = match event.result {
            Ok(facts) => {
                let before = self.facts.insert(name.clone(), facts);
                facts.health(event.replica.lag_max, before.as_ref())
            }
            Err(error) => {
                self.facts.remove(name);
                ReplicaHealth::Unusable {
                    code: error.error_code.code.to_owned(),
                    what: error.message,
                }
            }
        };
        // The lag of a logical replica that follows its source is reported by the node that writes
        // to it.
        if let Some(lag) = health.lag()
            && state.replicas.contains_key(name)
        {
            gauge!("pgcapture_replica_lag_seconds", "replica" => name.clone())
                .set(lag.as_secs_f64());
        }
        self.reporter.replica_probed(name, &health);
        let may_read = matches!(health, ReplicaHealth::Ready { .. });
        self.hub.set_readable(name, may_read);
        let has_changed = self.schedule.set_health(name, health);
        if self.schedule.move_stranded(self.hub.now()) || has_changed {
            self.follow_up(ctx);
        }
    }
}

/// Query: the status of one dump.
#[derive(Message)]
#[rtype(result = "Result<DumpStatus, DumpError>")]
pub(super) struct Status(pub(super) DumpId);

impl Handler<Status> for DumpController {
    type Result = Result<DumpStatus, DumpError>;

    fn handle(&mut self, Status(id): Status, _: &mut Self::Context) -> Self::Result {
        self.refresh();
        self.status(id)
    }
}

/// Query: the status of all dumps.
#[derive(Message)]
#[rtype(result = "Vec<DumpStatus>")]
pub(super) struct Statuses;

impl Handler<Statuses> for DumpController {
    type Result = MessageResult<Statuses>;

    fn handle(&mut self, _: Statuses, _: &mut Self::Context) -> Self::Result {
        self.refresh();
        let (state, now) = (self.hub.state(), self.hub.now());
        let statuses = state.dumps.values();
        MessageResult(
            statuses
                .map(|dump| self.schedule.status(dump, now))
                .collect(),
        )
    }
}

/// Query: the status of all dump sources.
#[derive(Message)]
#[rtype(result = "Vec<ReplicaStatus>")]
pub(super) struct ReplicaStatuses;

impl Handler<ReplicaStatuses> for DumpController {
    type Result = MessageResult<ReplicaStatuses>;

    fn handle(&mut self, _: ReplicaStatuses, _: &mut Self::Context) -> Self::Result {
        self.refresh();
        MessageResult(self.schedule.replica_statuses().collect())
    }
}

/// Query: subscribe to the status of one dump.
#[derive(Message)]
#[rtype(result = "Result<watch::Receiver<Arc<DumpStatus>>, DumpError>")]
pub(super) struct Watch(pub(super) DumpId);

impl Handler<Watch> for DumpController {
    type Result = Result<watch::Receiver<Arc<DumpStatus>>, DumpError>;

    fn handle(&mut self, Watch(id): Watch, _: &mut Self::Context) -> Self::Result {
        self.refresh();
        let status = Arc::new(self.status(id)?);
        let watcher = self.watchers.entry(id);
        let watcher = watcher.or_insert_with(|| watch::Sender::new(Arc::clone(&status)));
        watcher.send_replace(status);
        Ok(watcher.subscribe())
    }
}

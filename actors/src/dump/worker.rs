//! The `DumpWorker` actor: reads ranges on this node and monitors the dump sources.
//!
//! It starts a `Dumper` for each range. For each dump source it runs a task that probes health and
//! reports to the controller. The worker does not decide which range is read from which dump
//! source. It only enforces its own concurrency limit.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicU32},
    time::Duration,
};

use actix::{Actor, ActorContext, Addr, AsyncContext, Context, Handler, MailboxError, Message};
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    cluster::{DumpState, Replica, State},
    codes,
    dump::schedule::NODE_RANGES_MAX,
};
use tokio::{
    sync::{oneshot, watch},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    DumpError, OpenedRange, RangeRetryPolicy, RangeSpec, ReadTarget,
    controller::{self, ReplicaProbed},
    dumper::{Permit, ReadTask},
    hub::{Hub, unavailable},
};
use crate::supervise::{Alive, Task, TaskKind, spawn, supervise};

/// Mailbox capacity.
const WORKER_MAILBOX: usize = 256;

/// Delay before restarting a worker that panicked.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Interval between health probes of a dump source while dumps read from it.
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);

/// Number of `HEALTH_INTERVAL`s between probes while no dump reads from the dump source. Frequent
/// enough for status output.
const IDLE_PROBE_INTERVALS: u32 = 10;

/// A dump source that does not respond to a health probe within this time is not used for reads.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to check for added and removed dump sources.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn start(hub: &Arc<Hub>, controller: &controller::ControllerHandle) -> WorkerHandle {
    let (shared, controller) = (Arc::clone(hub), controller.clone());
    let dumper_count = Arc::new(AtomicU32::new(0));
    let build = move |alive| DumpWorker {
        hub: Arc::clone(&shared),
        controller: controller.clone(),
        dumper_count: Arc::clone(&dumper_count),
        watches: BTreeMap::new(),
        _alive: alive,
    };
    let stopping = hub.stopping();
    WorkerHandle {
        addr: supervise("dump_worker", build, RESTART_DELAY, stopping),
    }
}

/// A handle to the worker that stays valid across restarts.
#[derive(Clone, Debug)]
pub(super) struct WorkerHandle {
    addr: watch::Receiver<Option<Addr<DumpWorker>>>,
}

impl WorkerHandle {
    /// Starts reading a range and waits until it is open. Dropping the future or the result cancels
    /// the read.
    pub(super) async fn open(
        &self,
        target: ReadTarget,
        order: RangeSpec,
        stop: CancellationToken,
        on_read: BoxFuture<'static, ()>,
    ) -> Result<OpenedRange, DumpError> {
        let mut addr = self.addr.clone();
        let found = addr.wait_for(Option::is_some).await;
        let found = found.map_err(|_| unavailable())?.clone();
        let worker = found.ok_or_else(unavailable)?;
        let (response, opened) = oneshot::channel();
        let order = OpenRange {
            target,
            order,
            response,
            stop,
            on_read,
        };
        worker.send(order).await.map_err(|error| match error {
            MailboxError::Closed | MailboxError::Timeout => unavailable(),
        })??;
        opened.await.unwrap_or_else(|_| Err(died()))
    }
}

/// Returns the error for a reader that ended without a result.
pub(super) fn died() -> DumpError {
    DumpError {
        error_code: &codes::dump::READER_DIED,
        message: "the reader of the range ended without a result".to_owned(),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

pub(super) struct DumpWorker {
    hub: Arc<Hub>,
    controller: controller::ControllerHandle,
    /// Number of running dumpers. Shared across worker restarts.
    dumper_count: Arc<AtomicU32>,
    /// One probe task per dump source, with the definition that it was started for.
    watches: BTreeMap<String, (Replica, Task<()>)>,
    _alive: Alive,
}

impl Actor for DumpWorker {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        ctx.set_mailbox_capacity(WORKER_MAILBOX);
        self.watch_replicas();
        ctx.run_interval(SYNC_INTERVAL, |worker, ctx| {
            if worker.hub.stopping().is_cancelled() {
                ctx.stop();
            } else {
                worker.watch_replicas();
            }
        });
    }
}

/// Command: read a range. Responds once the request is accepted. The opened range is returned
/// through `response`.
#[derive(Message)]
#[rtype(result = "Result<(), DumpError>")]
struct OpenRange {
    target: ReadTarget,
    order: RangeSpec,
    response: oneshot::Sender<Result<OpenedRange, DumpError>>,
    stop: CancellationToken,
    on_read: BoxFuture<'static, ()>,
}

impl Handler<OpenRange> for DumpWorker {
    type Result = Result<(), DumpError>;

    fn handle(&mut self, order: OpenRange, _: &mut Self::Context) -> Self::Result {
        let permit = Permit::take(&self.dumper_count).ok_or_else(|| DumpError {
            error_code: &codes::dump::CONTROLLER_UNAVAILABLE,
            message: format!(
                "this node is already reading the maximum of {NODE_RANGES_MAX} ranges"
            ),
            retry_policy: RangeRetryPolicy::OtherNode,
        })?;
        let reading = ReadTask {
            reader: Arc::clone(&self.hub.reader),
            memory: self.hub.node.memory.clone(),
            target: order.target,
            order: order.order,
            response: order.response,
            on_read: order.on_read,
            stop: order.stop,
            stopping: self.hub.stopping(),
        };
        reading.start(permit);
        Ok(())
    }
}

impl DumpWorker {
    /// Starts and stops health probe tasks to match the dump sources in the cluster state.
    fn watch_replicas(&mut self) {
        let state = self.hub.state();
        self.watches.retain(|name, (definition, task)| {
            let is_same = state.dump_source(name).as_deref() == Some(&*definition);
            if !is_same {
                self.hub.reader.release(name);
                self.hub.set_readable(name, false);
            }
            is_same && !task.is_finished()
        });
        for replica in state.dump_sources() {
            let (name, replica) = (&replica.name, &*replica);
            if self.watches.contains_key(name) {
                continue;
            }
            let probing = probe_health(
                Arc::clone(&self.hub),
                self.controller.clone(),
                replica.clone(),
            );
            let task = spawn(TaskKind::ReplicaWatch, name, probing);
            self.watches.insert(name.clone(), (replica.clone(), task));
        }
    }
}

/// Probes the health of a dump source in a loop.
async fn probe_health(hub: Arc<Hub>, controller: controller::ControllerHandle, replica: Replica) {
    let stopping = hub.stopping();
    loop {
        let state = hub.state();
        let Some(source) = state.definition(&replica.source) else {
            return;
        };
        let target = ReadTarget {
            replica: replica.clone(),
            source: source.clone(),
            needs_source: false,
        };
        let response = timeout(HEALTH_TIMEOUT, hub.reader.health(&target)).await;
        let event = ReplicaProbed {
            replica: replica.clone(),
            result: response.unwrap_or_else(|_| Err(health_timeout_error())),
        };
        // A controller that is restarting gets the result of the next probe.
        drop(controller.send(event).await);
        for _ in 0..IDLE_PROBE_INTERVALS {
            tokio::select! {
                () = stopping.cancelled() => return,
                () = sleep(HEALTH_INTERVAL) => {}
            }
            if has_active_dump(&hub.state(), &replica.source) {
                break;
            }
        }
    }
}

fn has_active_dump(state: &State, source: &str) -> bool {
    let mut dumps = state.dumps.values();
    dumps.any(|dump| dump.source == source && dump.state == DumpState::Active)
}

fn health_timeout_error() -> DumpError {
    DumpError {
        error_code: &codes::dump_source::REPLICA_UNREACHABLE,
        message: format!(
            "the replica's health check timed out after {} s",
            HEALTH_TIMEOUT.as_secs()
        ),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

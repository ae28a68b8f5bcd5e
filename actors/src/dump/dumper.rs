//! The `Dumper` actor: passes the rows of one range to a session, at the range's rate limit.
//!
//! Its feeder opens the snapshot and sends each batch of rows as a message. The dumper responds
//! once the session's bounded channel has accepted the batch and the rate limit allows the next
//! one. A slow consumer therefore slows the read, and nothing accumulates.
//!
//! The read is cancelled if the receiver is dropped or the caller stops waiting for the range to
//! open.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use actix::{Actor, ActorContext as _, Addr, Handler, Message};
use futures_util::future::BoxFuture;
use metrics::{Counter, counter, gauge};
use pgcapture_engine::dump::{pace::RowPace, schedule::NODE_RANGES_MAX};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::{
    DumpError, OpenedRange, OpenedRows, ROW_BATCHES_WAITING_MAX, RangeSpec, ReadTarget, RowBatch,
    RowEvent, RowReader, RowSource,
    hub::unavailable,
    read_ahead::{RangeMemory, send_rows},
};
use crate::{
    memory::MemoryBudget,
    supervise::{TaskKind, spawn, supervise_once},
    task_actor::{AsyncResponse, TaskActor, TaskContext, mailbox},
};

/// The feeder awaits every response, so at most one message is queued.
const MAILBOX_CAPACITY: usize = 2;

/// Returns the opened range to the caller.
pub(super) type OpenResponder = oneshot::Sender<Result<OpenedRange, DumpError>>;

struct Dumper {
    session: mpsc::Sender<RowEvent>,
    memory: RangeMemory,
    pace: RowPace,
    started: Instant,
    rows_read: Counter,
    bytes_read: Counter,
}

impl Dumper {
    fn new(
        session: mpsc::Sender<RowEvent>,
        memory: RangeMemory,
        order: &RangeSpec,
        replica: &str,
    ) -> Self {
        let counter = |name: &'static str| counter!(name, "replica" => replica.to_owned());
        Self {
            session,
            memory,
            pace: RowPace::new(order.bytes_per_second),
            started: Instant::now(),
            rows_read: counter("pgcapture_dump_rows_read_total"),
            bytes_read: counter("pgcapture_dump_bytes_read_total"),
        }
    }
}

impl Actor for Dumper {
    type Context = TaskContext;
}

/// Event: the server has returned these rows. Responds when the next batch may be read, or with
/// `false` if the session no longer receives rows.
#[derive(Message)]
#[rtype(result = "bool")]
struct RowsRead(RowBatch);

impl Handler<RowsRead> for Dumper {
    type Result = AsyncResponse<bool>;

    fn handle(&mut self, RowsRead(batch): RowsRead, _: &mut TaskContext) -> Self::Result {
        let bytes = batch.bytes.len() as u64;
        self.rows_read.increment(batch.rows.len() as u64);
        self.bytes_read.increment(bytes);
        // A deadline, so that time spent waiting for the session counts towards the pause.
        let pause = self.pace.after(bytes, self.started.elapsed());
        let resume_at = pause.map(|pause| Instant::now() + pause);
        let (session, memory) = (self.session.clone(), self.memory.clone());
        AsyncResponse::new(async move {
            if !send_rows(&session, batch, &memory).await {
                return false;
            }
            if let Some(resume_at) = resume_at {
                sleep_until(resume_at).await;
            }
            true
        })
    }
}

/// Event: the server has returned the last row. Stops the dumper.
#[derive(Message)]
#[rtype(result = "()")]
struct RangeRead {
    on_read: BoxFuture<'static, ()>,
}

impl Handler<RangeRead> for Dumper {
    type Result = AsyncResponse<()>;

    fn handle(&mut self, RangeRead { on_read }: RangeRead, ctx: &mut TaskContext) -> Self::Result {
        ctx.stop();
        let session = self.session.clone();
        AsyncResponse::new(async move {
            // Run both concurrently: the consumer may be slow or disconnected, and the controller
            // may be unavailable.
            let (reported, ()) = tokio::join!(session.send(RowEvent::End), on_read);
            drop(reported);
        })
    }
}

/// Event: the read has failed. Stops the dumper.
#[derive(Message)]
#[rtype(result = "()")]
struct ReadFailed(DumpError);

impl Handler<ReadFailed> for Dumper {
    type Result = AsyncResponse<()>;

    fn handle(&mut self, ReadFailed(error): ReadFailed, ctx: &mut TaskContext) -> Self::Result {
        ctx.stop();
        let session = self.session.clone();
        // A session that has left does not need the error.
        AsyncResponse::new(async move { drop(session.send(RowEvent::Failed(error)).await) })
    }
}

/// The feeder: sends the range's batches to the dumper. Returns whether the server has returned the
/// last row.
async fn feed(mut source: Box<dyn RowSource>, dumper: &Addr<Dumper>) -> bool {
    loop {
        match source.next().await {
            Ok(Some(batch)) => {
                if dumper.send(RowsRead(batch)).await != Ok(true) {
                    return false;
                }
            }
            Ok(None) => return true,
            Err(error) => {
                drop(source);
                if dumper.send(ReadFailed(error)).await.is_err() {
                    tracing::debug!("the dumper had already stopped when its read failed");
                }
                return false;
            }
        }
    }
}

/// The inputs of a dumper's task.
pub(super) struct ReadTask {
    pub(super) reader: Arc<dyn RowReader>,
    pub(super) memory: MemoryBudget,
    pub(super) target: ReadTarget,
    pub(super) order: RangeSpec,
    pub(super) response: OpenResponder,
    /// Runs once the range has been read.
    pub(super) on_read: BoxFuture<'static, ()>,
    /// Cancelled when the rows may no longer be delivered.
    pub(super) stop: CancellationToken,
    /// Cancelled when the node shuts down.
    pub(super) stopping: CancellationToken,
}

impl ReadTask {
    /// Starts the task of a dumper and its feeder. `permit` is released however the task ends.
    pub(super) fn start(self, permit: Permit) {
        let name = format!("{} {}", self.order.heap.name, self.order.extent);
        let task = spawn(TaskKind::Dumper, &name, self.run());
        let failure = "the reader of a dump range failed; the range will be read again";
        supervise_once("dumper", failure, task, permit);
    }

    async fn run(self) {
        let Self {
            reader,
            memory,
            target,
            order,
            mut response,
            on_read,
            stop,
            stopping,
        } = self;
        let _counted = GaugeGuard::new(&target.replica.name);
        let opened = tokio::select! {
            biased;
            () = response.closed() => return,
            () = stopping.cancelled() => Err(unavailable()),
            () = stop.cancelled() => Err(unavailable()),
            opened = reader.open(&target, &order) => opened,
        };
        let (rows_tx, rows) = mpsc::channel(ROW_BATCHES_WAITING_MAX);
        let mut source = match opened {
            Ok(OpenedRows { at, rows: source }) => {
                if response.send(Ok(OpenedRange { at, rows })).is_err() {
                    return;
                }
                source
            }
            Err(error) => {
                // If the caller no longer waits, the error can be dropped.
                drop(response.send(Err(error)));
                return;
            }
        };
        let memory = RangeMemory::new(memory);
        source.limit_rows(memory.quota.clone());
        let (addr, mailbox) = mailbox(MAILBOX_CAPACITY);
        let dumper = Dumper::new(rows_tx.clone(), memory, &order, &target.replica.name);
        let dumper = TaskActor::start(dumper);
        let mut serving = pin!(dumper.serve(mailbox));
        // Cancellation bypasses the mailbox, which is blocked while the consumer does not read.
        let is_read = tokio::select! {
            biased;
            () = rows_tx.closed() => false,
            () = stopping.cancelled() => {
                // If this send fails, the session is shutting down too or sees the closed channel.
                drop(rows_tx.try_send(RowEvent::Failed(unavailable())));
                false
            }
            () = stop.cancelled() => false,
            is_read = feed(source, &addr) => is_read,
            () = &mut serving => false,
        };
        // A range that was read completely is no longer cancelled.
        if is_read
            && tokio::join!(addr.send(RangeRead { on_read }), serving)
                .0
                .is_err()
        {
            tracing::debug!("the dumper had already stopped when its range ended");
        }
    }
}

/// A permit for one running dumper. Released on drop.
#[derive(Debug)]
pub(super) struct Permit(Arc<AtomicU32>);

impl Permit {
    pub(super) fn take(count: &Arc<AtomicU32>) -> Option<Self> {
        let taken = count.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            (count < NODE_RANGES_MAX).then_some(count + 1)
        });
        taken.ok().map(|_| Self(Arc::clone(count)))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a range in this node's gauge of running reads until dropped.
struct GaugeGuard(metrics::Gauge);

impl GaugeGuard {
    fn new(replica: &str) -> Self {
        let reading = gauge!("pgcapture_dump_reading_ranges", "replica" => replica.to_owned());
        reading.increment(1.0);
        Self(reading)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

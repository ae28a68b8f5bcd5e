//! The `Dumper` actor: reads one range, from opening its snapshot to its last row.
//!
//! The actor owns the reading task and ends with it. Rows go into a bounded channel, so a slow
//! consumer slows the read and nothing accumulates. The read is cancelled if the receiver is
//! dropped or the caller stops waiting for the range to open.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use actix::{Actor, ActorContext, ActorFutureExt, AsyncContext, Context, WrapFuture};
use futures_util::future::BoxFuture;
use metrics::{counter, gauge};
use pgcapture_engine::dump::{pace::RowPace, schedule::NODE_RANGES_MAX};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    DumpError, OpenedRange, OpenedRows, ROW_BATCHES_WAITING_MAX, RangeSpec, ReadTarget, RowEvent,
    RowReader, RowSource, hub::unavailable,
};
use crate::supervise::{TaskKind, spawn};

/// Returns the opened range to the caller.
pub(super) type OpenResponder = oneshot::Sender<Result<OpenedRange, DumpError>>;

/// Reads one range.
pub(super) struct Dumper {
    /// Taken when the actor starts.
    setup: Option<(ReadTask, Permit)>,
}

/// A permit for one running dumper. Released on drop.
#[derive(Debug)]
pub(super) struct Permit(Arc<AtomicU32>);

impl Permit {
    pub(super) fn take(count: &Arc<AtomicU32>) -> Option<Self> {
        let taken = count.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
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

/// The inputs of the reading task.
pub(super) struct ReadTask {
    pub(super) reader: Arc<dyn RowReader>,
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

impl Dumper {
    pub(super) fn new(reading: ReadTask, permit: Permit) -> Self {
        Self {
            setup: Some((reading, permit)),
        }
    }
}

impl Actor for Dumper {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Self::Context) {
        let Some((reading, permit)) = self.setup.take() else {
            return ctx.stop();
        };
        let name = format!("{} {}", reading.order.heap.name, reading.order.extent);
        let mut task = spawn(TaskKind::Dumper, &name, reading.run());
        // The future owns the task and the permit, so both are released however the actor ends.
        let ended = async move {
            let _seat = permit;
            task.join().await
        };
        ctx.spawn(ended.into_actor(self).map(|end, _, ctx| {
            if let Err(error) = end {
                tracing::error!(%error, "the reader of a dump range failed; the range will be read again");
                metrics::counter!("pgcapture_actor_restarts_total", "actor" => "dumper").increment(1);
            }
            ctx.stop();
        }));
    }
}

impl ReadTask {
    async fn run(self) {
        let Self {
            reader,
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
        let pace = RowPace::new(order.bytes_per_second);
        let (rows_tx, rows) = mpsc::channel(ROW_BATCHES_WAITING_MAX);
        let source = match opened {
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
        let is_read = tokio::select! {
            biased;
            () = rows_tx.closed() => false,
            () = stopping.cancelled() => {
                // If this send fails, the session is shutting down too or sees the closed channel.
                drop(rows_tx.try_send(RowEvent::Failed(unavailable())));
                false
            }
            () = stop.cancelled() => false,
            is_read = forward_rows(source, pace, &rows_tx, &target.replica.name) => is_read,
        };
        if is_read {
            // Run both concurrently: the consumer may be slow or disconnected, and the controller
            // may be unavailable.
            let (reported, ()) = tokio::join!(rows_tx.send(RowEvent::End), on_read);
            drop(reported);
        }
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

/// Forwards rows to the channel. Returns whether the server has returned the last row.
async fn forward_rows(
    mut source: Box<dyn RowSource>,
    mut pace: RowPace,
    rows: &mpsc::Sender<RowEvent>,
    replica: &str,
) -> bool {
    let started = Instant::now();
    let counter = |name: &'static str| counter!(name, "replica" => replica.to_owned());
    let rows_read = counter("pgcapture_dump_rows_read_total");
    let bytes_read = counter("pgcapture_dump_bytes_read_total");
    loop {
        let batch = match source.next().await {
            Ok(Some(batch)) => batch,
            Ok(None) => return true,
            Err(error) => {
                drop(rows.send(RowEvent::Failed(error)).await);
                return false;
            }
        };
        let bytes = batch.bytes.len() as u64;
        rows_read.increment(batch.rows.len() as u64);
        bytes_read.increment(bytes);
        if rows.send(RowEvent::Rows(batch)).await.is_err() {
            return false;
        }
        if let Some(pause) = pace.after(bytes, started.elapsed()) {
            sleep(pause).await;
        }
    }
}

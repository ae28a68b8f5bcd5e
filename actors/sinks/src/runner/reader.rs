//! The half of the runner that reads the subscription and acknowledges written work.

use std::convert::Infallible;

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, OptionFuture},
};
use pgcapture_engine::{
    codes::sink,
    delivery::ledger::Ack,
    log::batch::MalformedBatch,
    lsn::Lsn,
    sink::{
        collector::{Collector, Work},
        error::SinkError,
        frames::{self, Delivery},
    },
};
use tokio::{
    sync::{mpsc, watch},
    task::yield_now,
    time::{Instant, sleep_until},
};

use super::status::Status;
use crate::host::{Host, Subscription};

const OUTDATED_RANGE: &str = "the sink's target already has newer changes";

const EVICTED: &str = "the sink was evicted, because it held a large row for too long while other sinks \
                       or replicas waited for that memory; if the target is not slow, give the node \
                       more CPU time or raise `limits.memory`";

/// The position before which the sink must wait, while its target is being verified.
pub type Gate = watch::Receiver<Option<Lsn>>;

/// What the reader sends to the writer.
pub(super) struct Order {
    pub(super) work: Work,
    /// Whether the sink holds large rows, which it must not keep while its target is down.
    pub(super) is_large: bool,
}

/// The reader's connection to the writer.
pub(super) struct WriterLink {
    pub(super) orders: mpsc::Sender<Order>,
    pub(super) acks: mpsc::Receiver<Option<Ack>>,
}

/// The error of a half whose other half has stopped.
pub(super) fn stopped() -> SinkError {
    SinkError::new(&sink::NO_STREAM, "the sink is stopping")
}

/// Sends work to the writer, one at a time. The writer responds with the work's acknowledgement.
pub(super) async fn read(
    mut subscription: Box<dyn Subscription>,
    mut collector: Collector,
    host: &dyn Host,
    mut gate: Gate,
    mut writer: WriterLink,
    status: &watch::Sender<Status>,
) -> Result<Infallible, SinkError> {
    let started = Instant::now();
    let mut is_writing = false;
    // The messages that have arrived, and wait for the gate.
    let mut held: Option<Delivery> = None;
    // The memory permit of large rows. Nothing more is read until they are written.
    let mut permit: Option<BoxFuture<'static, ()>> = None;
    loop {
        let can_read = collector.has_room() && held.is_none() && permit.is_none();
        // Messages that have already arrived join the batch, even if it is due.
        let mut arrived = can_read
            .then(|| subscription.next().now_or_never())
            .flatten();
        if arrived.is_none() {
            if !is_writing {
                // Flush early if a verification or the memory permit of large rows is waiting for this batch.
                if gate.borrow().is_some() || permit.is_some() {
                    collector.seal();
                }
                if let Some(work) = collector.take(started.elapsed())? {
                    let is_large = permit.is_some();
                    let sent = writer.orders.send(Order { work, is_large }).await;
                    sent.map_err(|_| stopped())?;
                    is_writing = true;
                } else {
                    permit = None;
                }
            }
            report_collected(&collector, status);
            let due = collector.due().filter(|_| !is_writing);
            let can_read = collector.has_room() && held.is_none() && permit.is_none();
            tokio::select! {
                bytes = subscription.next(), if can_read => arrived = Some(bytes),
                Some(()) = OptionFuture::from(permit.as_mut()) => {
                    return Err(SinkError::new(&sink::UNAVAILABLE, EVICTED));
                }
                ack = writer.acks.recv() => {
                    is_writing = false;
                    if let Some(ack) = ack.ok_or_else(stopped)? {
                        subscription.ack(ack).await?;
                    }
                }
                () = sleep_until(started + due.unwrap_or_default()), if due.is_some() => {}
                moved = gate.changed() => moved.map_err(|_| stopped())?,
            }
        }
        if let Some(bytes) = arrived.transpose()? {
            // The writer shares this task. In a backlog, the writer would otherwise wait until the next batch is full.
            if is_writing {
                yield_now().await;
            }
            permit = subscription.take_permit();
            let malformed =
                |error: MalformedBatch| SinkError::new(&sink::NO_STREAM, error.to_string());
            held = Some(frames::parse(&bytes).map_err(malformed)?);
        }
        let Some(mut delivery) = held.take() else {
            continue;
        };
        held = gate
            .borrow_and_update()
            .and_then(|limit| delivery.split_off(limit));
        collector.limit_batch_bytes(host.batch_bytes_max());
        collect(&mut collector, delivery, host, started).await?;
        // Report now, because a rejected row would end the loop before the next report.
        report_collected(&collector, status);
        for range in collector.take_rejected_ranges() {
            subscription.requeue(range, OUTDATED_RANGE).await?;
        }
    }
}

/// Adds messages to the collector, each with the types of the database that it comes from.
async fn collect(
    collector: &mut Collector,
    delivery: Delivery,
    host: &dyn Host,
    started: Instant,
) -> Result<(), SinkError> {
    let mut rest = Some(delivery);
    while let Some(mut delivery) = rest {
        rest = delivery.split_at_switchover();
        let incarnation = collector.follow_switchover(&delivery);
        if collector.lacks_types(&delivery) {
            collector.add_types(host.types(incarnation).await?);
        }
        collector.push(&delivery, started.elapsed());
    }
    Ok(())
}

fn report_collected(collector: &Collector, status: &watch::Sender<Status>) {
    let oldest = collector.oldest_commit_time();
    status.send_if_modified(|it| std::mem::replace(&mut it.oldest_collected, oldest) != oldest);
}

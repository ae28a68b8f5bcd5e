//! The half of the runner that reads the subscription and acknowledges written work.

use std::convert::Infallible;

use futures_util::FutureExt as _;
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
    time::{Instant, sleep_until},
};

use crate::host::{Host, Subscription};

const OUTDATED_RANGE: &str = "the sink's target already has newer changes";

/// The position before which the sink must wait, while its target is being verified.
pub type Gate = watch::Receiver<Option<Lsn>>;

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
    writer: mpsc::Sender<Work>,
    mut acks: mpsc::Receiver<Option<Ack>>,
) -> Result<Infallible, SinkError> {
    let started = Instant::now();
    let mut is_writing = false;
    // The messages that have arrived, and wait for the gate.
    let mut held: Option<Delivery> = None;
    // The memory permits of the large rows that are being collected, and being written.
    let (mut collected_permits, mut written_permits) = (Vec::new(), Vec::new());
    loop {
        let can_read = collector.has_room() && held.is_none();
        // Messages that have already arrived join the batch, even if it is due.
        let mut arrived = can_read
            .then(|| subscription.next().now_or_never())
            .flatten();
        if arrived.is_none() {
            // A verification waits for the batch, so the batch does not wait until it is due.
            if !is_writing && gate.borrow().is_some() {
                collector.seal();
            }
            if !is_writing && let Some(work) = collector.take(started.elapsed())? {
                writer.send(work).await.map_err(|_| stopped())?;
                is_writing = true;
                written_permits.append(&mut collected_permits);
            }
            let due = collector.due().filter(|_| !is_writing);
            tokio::select! {
                bytes = subscription.next(), if collector.has_room() && held.is_none() => {
                    arrived = Some(bytes);
                }
                ack = acks.recv() => {
                    is_writing = false;
                    written_permits.clear();
                    if let Some(ack) = ack.ok_or_else(stopped)? {
                        subscription.ack(ack).await?;
                    }
                }
                () = sleep_until(started + due.unwrap_or_default()), if due.is_some() => {}
                moved = gate.changed() => moved.map_err(|_| stopped())?,
            }
        }
        if let Some(bytes) = arrived.transpose()? {
            collected_permits.extend(subscription.take_permit());
            let malformed =
                |error: MalformedBatch| SinkError::new(&sink::NO_STREAM, error.to_string());
            let delivery = frames::parse(&bytes).map_err(malformed)?;
            if collector.lacks_types(&delivery) {
                collector.add_types(host.types().await?);
            }
            held = Some(delivery);
        }
        let Some(mut delivery) = held.take() else {
            continue;
        };
        held = gate
            .borrow_and_update()
            .and_then(|limit| delivery.split_off(limit));
        collector.limit_batch_bytes(host.batch_bytes_max());
        collector.push(&delivery, started.elapsed());
        for range in collector.take_rejected_ranges() {
            subscription.requeue(range, OUTDATED_RANGE).await?;
        }
    }
}

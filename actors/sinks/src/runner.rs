//! Runs one sink: reads its subscription, writes batches, retries, and drives its resyncs.
//!
//! The runner has two halves that exchange messages. The reader fills the next batch while the
//! writer writes the previous one, so batches grow with the target's latency.
//!
//! # Invariants
//!
//! - A message is acknowledged only after its requests, dead letters and events are durable.
//! - A failed write is repeated with the same batch. Large rows are dropped instead, and read again.
//! - At most one batch is being written, and the reader stops once the next one is full.
//! - While the gate is closed at a position, nothing at or after that position joins a batch.

mod dead_letters;
mod empty_tables;
mod reader;
mod resync;
mod retry;
mod status;
mod target;

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_engine::{
    delivery::ledger::Ack,
    sink::{
        collector::{Collector, window},
        error::SinkError,
    },
};
use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval},
};

pub use self::{
    reader::Gate,
    status::{State, Status},
};
use self::{reader::Order, resync::Resync, retry::Retry, target::TargetWriter};
use crate::{definition::Definition, host::Host};

/// How often the writer checks for resync requests and for the end of their dump.
const RESYNC_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs a sink until it halts. Dropping the future stops the sink and loses nothing.
pub async fn run(
    definition: Definition,
    host: Arc<dyn Host>,
    status: watch::Sender<Status>,
    gate: Gate,
) {
    let sink = definition.names().sink.clone();
    let mut retry = Retry::new(&definition, status.clone());
    let mut target = TargetWriter::new(definition.clone(), &host, status.clone());
    let error = loop {
        let Err(error) = Box::pin(run_session(
            &definition,
            &host,
            &status,
            gate.clone(),
            &mut target,
            &mut retry,
        ))
        .await;
        target.close();
        if let Err(error) = retry.wait(error).await {
            break error;
        }
    };
    tracing::error!(
        sink,
        code = error.code.code,
        next = error.code.next,
        "sink halted: {error}"
    );
    status.send_modify(|status| status.fail(State::Halted, error));
}

/// Opens the target and then a session, which continues from the target's position.
async fn run_session(
    definition: &Definition,
    host: &Arc<dyn Host>,
    status: &watch::Sender<Status>,
    gate: Gate,
    target: &mut TargetWriter,
    retry: &mut Retry,
) -> Result<Infallible, SinkError> {
    let mut collecting = definition.collecting(host.as_ref()).await?;
    collecting.batching.bytes = collecting.batching.bytes.min(host.batch_bytes_max());
    let position = target.open().await?;
    if let Some(key) = &collecting.mask_key {
        target.use_mask_key(key).await?;
    }
    let with_ids = definition.needs_transaction_ids();
    let parameters = definition.settings.session_parameters(with_ids);
    let subscription = host
        .subscribe(parameters, window(&collecting.batching))
        .await?;
    if definition.is_heavy() {
        subscription.mark_heavy();
    }
    let collector = Collector::new(collecting, position);
    let (work_tx, work) = mpsc::channel(1);
    let (acks_tx, acks) = mpsc::channel(1);
    let writer = reader::WriterLink {
        orders: work_tx,
        acks,
    };
    let resync = Resync::new(Arc::clone(host), status.clone());
    tokio::select! {
        end = reader::read(subscription, collector, host.as_ref(), gate, writer, status) => end,
        end = write(target, resync, retry, work, acks_tx) => end,
    }
}

async fn write(
    target: &mut TargetWriter,
    mut resync: Resync,
    retry: &mut Retry,
    mut queue: mpsc::Receiver<Order>,
    acks: mpsc::Sender<Option<Ack>>,
) -> Result<Infallible, SinkError> {
    let mut polls = interval(RESYNC_POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(Order { work, is_large }) = queue.recv() => {
                let ack = work.ack;
                retry.is_large_write_pending = is_large;
                target.write(work, retry).await?;
                retry.is_large_write_pending = false;
                acks.send(ack).await.map_err(|_| reader::stopped())?;
            }
            _ = polls.tick() => {
                resync.advance(target, retry).await?;
                target.save_position().await?;
                retry.idled();
            }
        }
    }
}

#[cfg(test)]
mod tests;

//! The one writer of a topic: queues batches, and a task that sends them.
//!
//! Batches that wait are joined into one entry of the topic, so that many small transactions cost no more than a
//! few large ones. Nothing is ever sent again: a writer whose connection or producer ends is dead, and what it had
//! sent may or may not stand in the topic; whoever opens the next one reads that.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_engine::{
    batch::Batch,
    checkpoint::{Checkpoint, Epoch},
    confirm::Origin,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::{
    producer::{Producer, producer_name},
    sender::{Done, Order, Sender, Work},
    shared::{End, Shared, read_end},
};
use crate::{
    failpoint,
    log::{LogError, LogHealth, LogWriter, Tail, check_order, check_origin},
    supervise::{Task, TaskKind, spawn},
};

/// Orders that wait for the task. Their bytes are bounded by the options.
const ORDERS_MAX: usize = 1_024;

/// What an order costs beside its bytes, so that empty ones are not free.
const ORDER_BYTES: usize = 256;

/// Producers that a writer makes before it gives up: the second finds the topic at rest unless somebody else takes it too.
const CLAIMS_MAX: usize = 3;

/// See the module.
pub(super) struct TopicWriter {
    shared: Arc<Shared>,
    epoch: Epoch,
    generation: u64,
    last_accepted: Option<Checkpoint>,
    orders: mpsc::Sender<Order>,
    /// Bytes that may still be accepted.
    room: Arc<Semaphore>,
    accepted: u64,
    done: watch::Receiver<Done>,
    _task: Task<()>,
}

impl TopicWriter {
    /// Fences every other writer, then reads where the topic ends.
    pub(super) async fn open(shared: Arc<Shared>, epoch: Epoch) -> Result<Self, LogError> {
        let (producer, end) = take_topic(&shared, epoch).await?;
        let tail = end.tail;
        let generation = {
            let mut state = shared.lock();
            state.epoch = epoch;
            state.generation += 1;
            state.generation
        };
        shared.take_end(end);
        shared.health.send_replace(LogHealth::Writable);
        let (orders, waiting) = mpsc::channel(ORDERS_MAX);
        let (done, watched) = watch::channel(Done::default());
        let sender = Sender::new(producer, Arc::clone(&shared), waiting, done, generation)?;
        let topic = shared.service.topic.full_name();
        Ok(Self {
            room: Arc::new(Semaphore::new(shared.options.queue_bytes_max)),
            _task: spawn(TaskKind::TopicWriter, &topic, sender.run()),
            shared,
            epoch,
            generation,
            last_accepted: tail.last,
            orders,
            accepted: 0,
            done: watched,
        })
    }

    fn check(&self) -> Result<(), LogError> {
        let state = self.shared.lock();
        if state.generation != self.generation {
            return Err(LogError::Fenced {
                asked: self.epoch,
                held: state.epoch,
            });
        }
        drop(state);
        match &self.done.borrow().ended {
            None => Ok(()),
            Some(reason) => Err(closed(reason)),
        }
    }

    async fn order(&mut self, work: Work, bytes: usize) -> Result<(), LogError> {
        let room = self.reserve(bytes).await?;
        let order = Order { work, _room: room };
        if self.orders.send(order).await.is_err() {
            self.check()?;
            return Err(closed("its task has ended"));
        }
        self.accepted += 1;
        Ok(())
    }

    /// Waits for room; one batch that is larger than all of it has all of it.
    async fn reserve(&mut self, bytes: usize) -> Result<OwnedSemaphorePermit, LogError> {
        let bytes = (bytes + ORDER_BYTES).min(self.shared.options.queue_bytes_max);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.room).acquire_many_owned(bytes);
        let room = tokio::select! {
            room = room => room.ok(),
            _ = self.done.wait_for(|done| done.ended.is_some()) => None,
        };
        self.check()?;
        room.ok_or_else(|| closed("its task has ended"))
    }
}

/// Returns the only producer of the topic, and the end behind which it writes.
async fn take_topic(shared: &Shared, epoch: Epoch) -> Result<(Producer, End), LogError> {
    let (service, owner) = (&shared.service, &shared.options.owner);
    // A writer whose right has ended must not throw out the one that has it.
    end_for(shared, epoch).await?;
    failpoint::reach("epoch-checked");
    for _ in 0..CLAIMS_MAX {
        let mut producer = Producer::open(service, owner, producer_name(owner, epoch)).await?;
        failpoint::reach("topic-fenced");
        let end = end_for(shared, epoch).await?;
        failpoint::reach("end-read");
        let is_end = producer.claim(&end).await? || end_for(shared, epoch).await?.tail == end.tail;
        // A broker removes a fenced producer once its last entry is stored, and forgets then that the topic has an
        // exclusive one: strangers could write beside it, and our next writer would not know it for ours.
        if is_end && !producer.has_fenced {
            return Ok((producer, end));
        }
        producer.close().await?;
    }
    Err(closed("other writers keep taking its topic"))
}

/// Reads the end of the topic for a writer of this epoch; refuses one that was replaced.
async fn end_for(shared: &Shared, epoch: Epoch) -> Result<End, LogError> {
    let mut end = read_end(&shared.service, &shared.options.owner).await?;
    let held = end.tail.epoch.max(shared.lock().epoch);
    if held > epoch {
        return Err(LogError::Fenced { asked: epoch, held });
    }
    end.tail.epoch = epoch;
    Ok(end)
}

fn closed(reason: &str) -> LogError {
    LogError::Closed {
        reason: reason.to_owned(),
    }
}

#[async_trait]
impl LogWriter for TopicWriter {
    async fn append(&mut self, batch: Batch) -> Result<(), LogError> {
        self.check()?;
        check_order(&batch, self.last_accepted)?;
        let last = batch.span.map(|(_, last)| last);
        let bytes = batch.entries.len();
        self.order(Work::Append(batch), bytes).await?;
        self.last_accepted = last.or(self.last_accepted);
        Ok(())
    }

    async fn flush(&mut self) -> Result<Tail, LogError> {
        self.check()?;
        let accepted = self.accepted;
        let is_over = |done: &Done| done.count >= accepted || done.ended.is_some();
        let waited = self.done.wait_for(is_over).await;
        waited.map_err(|_| closed("its task has ended"))?;
        self.check()?;
        Ok(*self.shared.tail.borrow())
    }

    async fn reset(&mut self, origin: Origin) -> Result<Tail, LogError> {
        check_origin(origin, &self.flush().await?)?;
        self.order(Work::Anew(origin), 0).await?;
        self.last_accepted = origin.previous;
        self.flush().await
    }
}

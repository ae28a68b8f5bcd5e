//! The Pulsar change log's writer: a bounded queue of batches, and the task that stores them.
//!
//! A writer cannot be used after its connection or producer has ended. Its last entry may or may
//! not be in the topic. The next writer finds out by reading the end of the topic.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use pgcapture_engine::{
    checkpoint::{Checkpoint, Epoch},
    log::batch::Batch,
    slot::confirm::Origin,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::{
    sender::{Sender, SenderProgress, Work, WriterCommand},
    shared::Shared,
    takeover::Producers,
};
use crate::{
    log::{LogError, LogHealth, LogWriter, Tail, check_order, check_origin},
    supervise::{Task, TaskKind, spawn},
};

/// Maximum number of queued commands. Their total size is bounded by `queue_bytes_max`.
const COMMANDS_MAX: usize = 1_024;

/// Overhead per command, so that empty commands also count against the limit.
const COMMAND_OVERHEAD_BYTES: usize = 256;

pub(super) struct TopicWriter {
    shared: Arc<Shared>,
    epoch: Epoch,
    generation: u64,
    last_accepted: Option<Checkpoint>,
    commands: mpsc::Sender<WriterCommand>,
    /// Remaining queue capacity in bytes.
    capacity: Arc<Semaphore>,
    accepted: u64,
    done: watch::Receiver<SenderProgress>,
    _task: Task<()>,
}

impl TopicWriter {
    /// Fences every other writer, then reads the end of the topic.
    pub(super) async fn open(shared: Arc<Shared>, epoch: Epoch) -> Result<Self, LogError> {
        let (producers, end) = Producers::open(&shared, epoch).await?;
        let tail = end.tail;
        let generation = {
            let mut state = shared.lock();
            state.epoch = epoch;
            state.generation += 1;
            state.generation
        };
        shared.take_end(end);
        shared.health.send_replace(LogHealth::Writable);
        let (commands, waiting) = mpsc::channel(COMMANDS_MAX);
        let (done, watched) = watch::channel(SenderProgress::default());
        let sender = Sender::new(producers, Arc::clone(&shared), waiting, done, generation)?;
        let topic = shared.service.topic.full_name();
        Ok(Self {
            capacity: Arc::new(Semaphore::new(shared.options.queue_bytes_max)),
            _task: spawn(TaskKind::TopicWriter, &topic, sender.run()),
            shared,
            epoch,
            generation,
            last_accepted: tail.last,
            commands,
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

    async fn enqueue(&mut self, work: Work, bytes: usize) -> Result<(), LogError> {
        let room = self.reserve(bytes).await?;
        let order = WriterCommand {
            work,
            _permit: room,
        };
        if self.commands.send(order).await.is_err() {
            self.check()?;
            return Err(closed("its writer task has exited"));
        }
        self.accepted += 1;
        Ok(())
    }

    /// Waits for queue capacity. A batch that is larger than the whole queue reserves all of it.
    async fn reserve(&mut self, bytes: usize) -> Result<OwnedSemaphorePermit, LogError> {
        let bytes = (bytes + COMMAND_OVERHEAD_BYTES).min(self.shared.options.queue_bytes_max);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.capacity).acquire_many_owned(bytes);
        let room = tokio::select! {
            room = room => room.ok(),
            _ = self.done.wait_for(|done| done.ended.is_some()) => None,
        };
        self.check()?;
        room.ok_or_else(|| closed("its writer task has exited"))
    }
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
        self.enqueue(Work::Append(batch), bytes).await?;
        self.last_accepted = last.or(self.last_accepted);
        Ok(())
    }

    async fn flush(&mut self) -> Result<Tail, LogError> {
        self.enqueue(Work::Sync, 0).await?;
        let accepted = self.accepted;
        let is_over = |done: &SenderProgress| done.count >= accepted || done.ended.is_some();
        let waited = self.done.wait_for(is_over).await;
        waited.map_err(|_| closed("its writer task has exited"))?;
        self.check()?;
        Ok(*self.shared.tail.borrow())
    }

    async fn reset(&mut self, origin: Origin) -> Result<Tail, LogError> {
        check_origin(origin, &self.flush().await?)?;
        self.enqueue(Work::Reset(origin), 0).await?;
        self.last_accepted = origin.previous;
        self.flush().await
    }

    fn failure(&self) -> BoxFuture<'static, LogError> {
        let mut done = self.done.clone();
        Box::pin(async move {
            let done = done.wait_for(|done| done.ended.is_some()).await;
            let reason = done.ok().and_then(|done| done.ended.clone());
            closed(reason.as_deref().unwrap_or("its writer task has exited"))
        })
    }
}

//! The Pulsar writer's task: merges queued batches, stores them in the topic, and publishes the
//! durable end.
//!
//! Only one entry is in flight at a time. A broker may reject an entry and still store the entries
//! sent after it. Go readers could neither detect the missing entry nor skip the entries that
//! repair it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use metrics::{Gauge, Histogram, gauge, histogram};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    log::{
        batch::{BATCH_BYTES_TARGET, BATCH_ENTRIES_MAX, Batch},
        entry_limit::EntryLimit,
    },
    lsn::PgTime,
    slot::confirm::Origin,
};
use pulsar::proto::MessageMetadata;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, watch},
    time::{Instant, MissedTickBehavior, interval_at, sleep_until},
};

use super::{
    cursor::EntryId,
    entry::Encoder,
    error::PulsarError,
    producer::{Form, label},
    shared::Shared,
    state_topic::REFRESH_INTERVAL,
    takeover::Producers,
};
use crate::{
    clock::now,
    log::{LogHealth, Tail, merge::Merger},
};

/// Delay after the queue has been emptied. Broker and bookie costs are per entry, and this delay
/// merges thousands of small transactions per second into about 200 entries. A change that arrives
/// after an idle period is not delayed.
const LINGER: Duration = Duration::from_millis(4);

/// Work that the writer has accepted.
pub(super) struct WriterCommand {
    pub(super) work: Work,
    /// Released when the work is durable.
    pub(super) _permit: OwnedSemaphorePermit,
}

pub(super) enum Work {
    Append(Batch),
    /// Reset the change log to this origin.
    Reset(Origin),
    /// Record the end of the change log in the state topic.
    Sync,
}

/// The task's progress.
#[derive(Clone, Debug, Default)]
pub(super) struct SenderProgress {
    /// Number of commands that are durable.
    pub(super) count: u64,
    /// The reason why the task ended.
    pub(super) ended: Option<String>,
}

pub(super) struct Sender {
    producers: Producers,
    encoder: Encoder,
    shared: Arc<Shared>,
    generation: u64,
    commands: mpsc::Receiver<WriterCommand>,
    done: watch::Sender<SenderProgress>,
    tail: Tail,
    last_removed: Option<(Checkpoint, PgTime)>,
    limit: EntryLimit,
    durable_lsn: Gauge,
    append_seconds: Histogram,
}

impl Sender {
    pub(super) fn new(
        producers: Producers,
        shared: Arc<Shared>,
        commands: mpsc::Receiver<WriterCommand>,
        done: watch::Sender<SenderProgress>,
        generation: u64,
    ) -> Result<Self, PulsarError> {
        let (tail, last_removed) = (*shared.tail.borrow(), shared.last_removed());
        let source = [("source", shared.options.source.clone())];
        let durable_lsn = gauge!("pgcapture_log_durable_lsn_bytes", &source);
        durable_lsn.set(tail.last.unwrap_or_default().lsn.0 as f64);
        Ok(Self {
            durable_lsn,
            append_seconds: histogram!("pgcapture_log_append_duration_seconds", &source),
            limit: EntryLimit::new(producers.data.link.message_bytes_max),
            producers,
            encoder: Encoder::new()?,
            shared,
            generation,
            commands,
            done,
            tail,
            last_removed,
        })
    }

    /// Runs until the writer is dropped or something fails.
    pub(super) async fn run(mut self) {
        let Err(error) = self.work().await else {
            return;
        };
        let topic = &self.shared.service.topic;
        let code = error.error_code().code;
        tracing::warn!(%topic, code, %error, "the topic's writer has failed");
        let reason = format!("{code}: {error}");
        if self.shared.lock().generation == self.generation {
            let reason = reason.clone();
            let blocked = LogHealth::Blocked { reason };
            self.shared.health.send_replace(blocked);
        }
        self.done.send_modify(|done| done.ended = Some(reason));
    }

    async fn work(&mut self) -> Result<(), PulsarError> {
        let mut refresh = interval_at(Instant::now() + REFRESH_INTERVAL, REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                error = self.producers.failure() => return Err(error),
                _ = refresh.tick() => {
                    self.limit.grow();
                    self.producers.refresh(&self.tail, self.last_removed).await?;
                }
                order = self.commands.recv() => match order {
                    Some(order) => self.take_queued(order).await?,
                    None => return Ok(()),
                },
            }
        }
    }

    /// Executes `first` and the commands queued after it, up to one full batch.
    async fn take_queued(&mut self, first: WriterCommand) -> Result<(), PulsarError> {
        let (mut merger, mut rooms) = (Merger::default(), Vec::new());
        let (mut entries, mut bytes, mut next) = (0, 0, Some(first));
        let (mut reset, mut is_sync) = (None, false);
        while let Some(WriterCommand {
            work,
            _permit: room,
        }) = next.take()
        {
            rooms.push(room);
            match work {
                Work::Append(batch) => {
                    entries += batch.entry_count;
                    bytes += batch.entries.len();
                    merger.push(batch);
                    if entries < BATCH_ENTRIES_MAX && bytes < BATCH_BYTES_TARGET {
                        next = self.commands.try_recv().ok();
                    }
                }
                Work::Reset(origin) => reset = Some(origin),
                Work::Sync => is_sync = true,
            }
        }
        let linger = self.commands.is_empty().then(|| Instant::now() + LINGER);
        self.store_all(merger.finish()).await?;
        if let Some(origin) = reset {
            self.reset(origin).await?;
        }
        if is_sync {
            self.producers.sync(&self.tail, self.last_removed).await?;
        }
        let count = rooms.len() as u64;
        self.done.send_modify(|done| done.count += count);
        drop(rooms);
        if let Some(until) = linger {
            sleep_until(until).await;
        }
        Ok(())
    }

    async fn store_all(&mut self, mut batches: VecDeque<Batch>) -> Result<(), PulsarError> {
        while let Some(batch) = batches.pop_front() {
            let started = Instant::now();
            let mut tail = Tail {
                last: batch.span.map(|(_, last)| last).or(self.tail.last),
                resume_lsn: batch.resume_lsn,
                commit_time: batch.commit_time.max(self.tail.commit_time),
                offset: self.tail.offset + batch.entries.len() as u64,
                ..self.tail
            };
            if batch.span.is_none() {
                tail.resume_lsn = tail.resume_lsn.max(self.tail.resume_lsn);
                self.producers.record(&tail, self.last_removed).await?;
            } else if !self.store(&batch, &tail).await? {
                for part in halves(batch)?.into_iter().rev() {
                    batches.push_front(part);
                }
                continue;
            }
            self.append_seconds.record(started.elapsed());
            self.tail = tail;
            self.shared.commit(batch, tail);
        }
        Ok(())
    }

    /// Stores a batch that ends at `tail`. Returns `false` if it must be resent in smaller pieces.
    async fn store(&mut self, batch: &Batch, tail: &Tail) -> Result<bool, PulsarError> {
        self.producers.pass_barrier().await?;
        let label = label(tail, self.tail.last, self.last_removed);
        let (metadata, payload) = self.encoder.batch(batch, &label)?;
        let size = payload.len().min(self.limit.bytes());
        let was_reduced = self.limit.is_reduced();
        let stored = if payload.len() == size {
            let producer = &mut self.producers.data;
            producer.store(metadata, &payload, Form::Whole).await
        } else if batch.entry_count > 1 {
            return Ok(false);
        } else {
            let (metadata, payload) = self.encoder.single(batch, &label)?;
            self.store_chunks(&metadata, &payload).await
        };
        match stored {
            Ok(entry_id) => {
                let last = tail.last.unwrap_or_default();
                self.shared.record_entry_id(last, entry_id);
                self.durable_lsn.set(last.lsn.0 as f64);
                Ok(true)
            }
            Err(error) if error.is_not_allowed() && self.limit.shrink(size) => {
                if !was_reduced {
                    let topic = &self.shared.service.topic;
                    tracing::info!(%topic, size, %error, "the broker rejected an entry; sending smaller entries");
                }
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Stores one message in as many chunks as it needs, and returns the id of the last chunk.
    async fn store_chunks(
        &mut self,
        metadata: &MessageMetadata,
        payload: &[u8],
    ) -> Result<EntryId, PulsarError> {
        let chunks = payload.chunks(self.limit.bytes());
        let count = chunks.len();
        let uuid = format!("{:032x}", rand::random::<u128>());
        let as_i32 = |number: usize| i32::try_from(number).unwrap_or(i32::MAX);
        let mut entry_id = EntryId::default();
        for (index, chunk) in chunks.enumerate() {
            let metadata = MessageMetadata {
                uuid: Some(uuid.clone()),
                num_chunks_from_msg: Some(as_i32(count)),
                total_chunk_msg_size: Some(as_i32(payload.len())),
                chunk_id: Some(as_i32(index)),
                ..metadata.clone()
            };
            let producer = &mut self.producers.data;
            entry_id = producer.store(metadata, chunk, Form::Chunk).await?;
        }
        Ok(entry_id)
    }

    async fn reset(&mut self, origin: Origin) -> Result<(), PulsarError> {
        let tail = Tail {
            last: origin.previous,
            resume_lsn: origin.resume_lsn,
            offset: self.tail.offset + 1,
            ..self.tail
        };
        self.last_removed = origin.previous.map(|previous| (previous, now()));
        self.producers.record(&tail, self.last_removed).await?;
        self.tail = tail;
        self.shared.reset(origin, tail);
        Ok(())
    }
}

/// Splits a batch in the middle. A batch of one entry stays whole.
fn halves(batch: Batch) -> Result<Vec<Batch>, PulsarError> {
    let middle = batch.entry_count as usize / 2;
    let middle = batch
        .iter()
        .nth(middle)
        .filter(|_| middle > 0)
        .transpose()?;
    let Some(middle) = middle.map(|entry| entry.checkpoint) else {
        return Ok(vec![batch]);
    };
    let resume_lsn = batch.resume_lsn;
    let (mut first, mut second) = batch.split(middle)?;
    first.resume_lsn = first.span.map_or(middle.lsn, |(_, last)| last.lsn);
    second.resume_lsn = resume_lsn;
    Ok(vec![first, second])
}

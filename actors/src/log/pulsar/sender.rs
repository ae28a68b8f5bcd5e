//! The task of a writer: joins what waits, sends it, and makes known what has become durable.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use metrics::{Gauge, Histogram, gauge, histogram};
use pgcapture_engine::{
    batch::{BATCH_BYTES_TARGET, BATCH_ENTRIES_MAX, Batch},
    checkpoint::Checkpoint,
    confirm::Origin,
    lsn::PgTime,
};
use pulsar::proto::MessageMetadata;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc, watch},
    time::{Instant, sleep_until},
};

use super::{
    entry::{Encoder, mark},
    error::PulsarError,
    producer::{Form, Producer, label, place},
    shared::Shared,
};
use crate::{
    clock::now,
    log::{LogHealth, Tail, merge::Merger},
};

/// Entries that are on their way to the broker; what comes meanwhile is joined.
const IN_FLIGHT_MAX: usize = 16;

/// Pause once everything that waited is sent. Broker and bookie work by the entry, whatever it holds: thousands of small
/// transactions a second become 200 entries. A change that comes after a quiet moment does not wait.
const LINGER: Duration = Duration::from_millis(4);

/// What the frame around an entry takes of the broker's limit for a message.
const FRAME_BYTES: usize = 16 << 10;

/// What a writer has accepted.
pub(super) struct Order {
    pub(super) work: Work,
    /// Given back when it is durable.
    pub(super) _room: OwnedSemaphorePermit,
}

/// What there is to do.
pub(super) enum Work {
    /// Write a batch.
    Append(Batch),
    /// Start the log anew.
    Anew(Origin),
}

/// How far the task has come.
#[derive(Clone, Debug, Default)]
pub(super) struct Done {
    /// Orders that are durable.
    pub(super) count: u64,
    /// Why it ended.
    pub(super) ended: Option<String>,
}

/// An entry on its way.
struct Sent {
    number: u64,
    at: Instant,
    /// Receipts that come for it: one a part.
    parts: usize,
    work: Work,
    tail: Tail,
    /// Orders that are done with it.
    orders: Vec<OwnedSemaphorePermit>,
}

/// See the module.
pub(super) struct Sender {
    producer: Producer,
    encoder: Encoder,
    shared: Arc<Shared>,
    generation: u64,
    orders: mpsc::Receiver<Order>,
    done: watch::Sender<Done>,
    in_flight: VecDeque<Sent>,
    /// Where the topic ends once everything that was sent is durable.
    ahead: Tail,
    floor: Option<(Checkpoint, PgTime)>,
    durable_lsn: Gauge,
    append_seconds: Histogram,
}

impl Sender {
    pub(super) fn new(
        producer: Producer,
        shared: Arc<Shared>,
        orders: mpsc::Receiver<Order>,
        done: watch::Sender<Done>,
        generation: u64,
    ) -> Result<Self, PulsarError> {
        let (ahead, floor) = (*shared.tail.borrow(), shared.floor());
        let source = [("source", shared.options.source.clone())];
        let durable_lsn = gauge!("pgcapture_log_durable_lsn_bytes", &source);
        durable_lsn.set(ahead.last.unwrap_or_default().lsn.0 as f64);
        Ok(Self {
            durable_lsn,
            append_seconds: histogram!("pgcapture_log_append_duration_seconds", &source),
            producer,
            encoder: Encoder::new()?,
            shared,
            generation,
            orders,
            done,
            in_flight: VecDeque::new(),
            ahead,
            floor,
        })
    }

    /// Works until the writer is dropped and everything sent, or something fails.
    pub(super) async fn run(mut self) {
        let Err(error) = self.work().await else {
            return;
        };
        let topic = &self.shared.service.topic;
        let code = error.explanation().code;
        tracing::warn!(%topic, code, %error, "the writer of a topic ends");
        let reason = format!("{code}: {error}");
        if self.shared.lock().generation == self.generation {
            let reason = reason.clone();
            self.shared
                .health
                .send_replace(LogHealth::Blocked { reason });
        }
        self.done.send_modify(|done| done.ended = Some(reason));
    }

    async fn work(&mut self) -> Result<(), PulsarError> {
        let (mut lives, mut lingers_until) = (true, None);
        while lives || !self.in_flight.is_empty() {
            let has_room = lives && self.in_flight.len() < IN_FLIGHT_MAX;
            tokio::select! {
                biased;
                receipt = self.producer.receipt() => {
                    let (number, place) = receipt?;
                    self.take_receipt(number, place)?;
                }
                () = sleep_until(lingers_until.unwrap_or_else(Instant::now)), if lingers_until.is_some() => {
                    lingers_until = None;
                }
                order = self.orders.recv(), if has_room && lingers_until.is_none() => match order {
                    Some(order) => {
                        self.send_waiting(order)?;
                        lingers_until = self.orders.is_empty().then(|| Instant::now() + LINGER);
                    }
                    None => lives = false,
                },
            }
        }
        Ok(())
    }

    /// Sends an order with those that wait behind it.
    fn send_waiting(&mut self, first: Order) -> Result<(), PulsarError> {
        let (mut merger, mut rooms) = (Merger::default(), Vec::new());
        let (mut entries, mut bytes, mut next) = (0, 0, Some(first));
        while let Some(Order { work, _room: room }) = next {
            match work {
                Work::Append(batch) => {
                    entries += batch.entry_count;
                    bytes += batch.entries.len();
                    merger.push(batch);
                    rooms.push(room);
                }
                Work::Anew(origin) => {
                    self.send_merged(merger, rooms)?;
                    self.send_anew(origin, room);
                    return Ok(());
                }
            }
            let is_full = entries >= BATCH_ENTRIES_MAX || bytes >= BATCH_BYTES_TARGET;
            next = if is_full {
                None
            } else {
                self.orders.try_recv().ok()
            };
        }
        self.send_merged(merger, rooms)
    }

    fn send_merged(
        &mut self,
        merger: Merger,
        rooms: Vec<OwnedSemaphorePermit>,
    ) -> Result<(), PulsarError> {
        for batch in merger.finish() {
            self.send(batch)?;
        }
        if let Some(last) = self.in_flight.back_mut() {
            last.orders.extend(rooms);
        }
        Ok(())
    }

    /// Sends a batch as one entry, or as several when a broker takes none so long.
    fn send(&mut self, batch: Batch) -> Result<(), PulsarError> {
        let Some((first, last)) = batch.span else {
            self.send_progress(batch);
            return Ok(());
        };
        let tail = Tail {
            last: Some(last),
            resume_lsn: batch.resume_lsn,
            commit_time: batch.commit_time.max(self.ahead.commit_time),
            offset: self.ahead.offset + batch.entries.len() as u64,
            ..self.ahead
        };
        let label = label(&tail, self.ahead.last, self.floor);
        let (metadata, payload) = self.encoder.batch(&batch, &label)?;
        let most = self.message_bytes_max();
        if payload.len() <= most {
            let number = self.producer.put(metadata, &payload, Form::Whole);
            self.sent(number, 1, Work::Append(batch), tail);
            return Ok(());
        }
        if let Some(middle) = middle(&batch)? {
            let resume_lsn = batch.resume_lsn;
            let (mut before, mut rest) = batch.split(middle)?;
            // Only the rest reaches up to there.
            before.resume_lsn = before.span.map_or(first.lsn, |(_, last)| last.lsn);
            rest.resume_lsn = resume_lsn;
            self.send(before)?;
            return self.send(rest);
        }
        let (metadata, payload) = self.encoder.single(&batch, &label)?;
        let (number, parts) = self.send_parts(&metadata, &payload, most);
        self.sent(number, parts, Work::Append(batch), tail);
        Ok(())
    }

    /// Sends a message in as many parts as it needs; readers put them together.
    fn send_parts(
        &mut self,
        metadata: &MessageMetadata,
        payload: &[u8],
        most: usize,
    ) -> (u64, usize) {
        let parts = payload.chunks(most);
        let count = parts.len();
        let uuid = format!("{:032x}", rand::random::<u128>());
        let as_i32 = |number: usize| i32::try_from(number).unwrap_or(i32::MAX);
        let mut number = 0;
        for (index, part) in parts.enumerate() {
            let metadata = MessageMetadata {
                uuid: Some(uuid.clone()),
                num_chunks_from_msg: Some(as_i32(count)),
                total_chunk_msg_size: Some(as_i32(payload.len())),
                chunk_id: Some(as_i32(index)),
                ..metadata.clone()
            };
            number = self.producer.put(metadata, part, Form::Chunk);
        }
        (number, count)
    }

    /// Says that nothing is missing up to a position: it must be durable before PostgreSQL may forget it.
    fn send_progress(&mut self, batch: Batch) {
        let tail = Tail {
            resume_lsn: batch.resume_lsn.max(self.ahead.resume_lsn),
            commit_time: batch.commit_time.max(self.ahead.commit_time),
            ..self.ahead
        };
        let label = label(&tail, tail.last, self.floor);
        let (metadata, payload) = mark(place(&tail), &label);
        let number = self.producer.put(metadata, &payload, Form::Whole);
        self.sent(number, 1, Work::Append(batch), tail);
    }

    fn send_anew(&mut self, origin: Origin, room: OwnedSemaphorePermit) {
        let tail = Tail {
            last: origin.previous,
            resume_lsn: origin.resume_lsn,
            offset: self.ahead.offset + 1,
            ..self.ahead
        };
        self.floor = origin.previous.map(|previous| (previous, now()));
        let (metadata, payload) = mark(place(&tail), &label(&tail, tail.last, self.floor));
        let number = self.producer.put(metadata, &payload, Form::Whole);
        self.sent(number, 1, Work::Anew(origin), tail);
        if let Some(sent) = self.in_flight.back_mut() {
            sent.orders.push(room);
        }
    }

    fn sent(&mut self, number: u64, parts: usize, work: Work, tail: Tail) {
        self.ahead = tail;
        self.in_flight.push_back(Sent {
            number,
            at: Instant::now(),
            parts,
            work,
            tail,
            orders: Vec::new(),
        });
    }

    fn take_receipt(&mut self, number: u64, place: (u64, u64)) -> Result<(), PulsarError> {
        let next = self.in_flight.front_mut();
        let Some(next) = next.filter(|sent| sent.number == number) else {
            return Err(PulsarError::Protocol {
                what: "a receipt is for no message, or out of order",
            });
        };
        next.parts -= 1;
        if next.parts > 0 {
            return Ok(());
        }
        let Some(sent) = self.in_flight.pop_front() else {
            return Ok(());
        };
        if let Some(last) = sent.tail.last {
            self.shared.note_place(last, place);
            self.durable_lsn.set(last.lsn.0 as f64);
        }
        self.append_seconds.record(sent.at.elapsed());
        match sent.work {
            Work::Append(batch) => self.shared.commit(batch, sent.tail),
            Work::Anew(origin) => self.shared.start_anew(origin, sent.tail),
        }
        let count = sent.orders.len() as u64;
        self.done.send_modify(|done| done.count += count);
        Ok(())
    }

    fn message_bytes_max(&self) -> usize {
        let most = self.producer.link.message_bytes_max;
        most.saturating_sub(FRAME_BYTES).max(most / 2)
    }
}

/// Returns the entry in the middle of a batch; `None` when there is one only.
fn middle(batch: &Batch) -> Result<Option<Checkpoint>, PulsarError> {
    let middle = batch.entry_count / 2;
    if middle == 0 {
        return Ok(None);
    }
    let entry = batch.iter().nth(middle as usize).transpose()?;
    Ok(entry.map(|entry| entry.checkpoint))
}

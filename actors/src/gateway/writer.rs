//! Encodes rows into the frames that a consumer requested: one row per message, or batches of rows.
//!
//! Chunks are split off a single buffer. The encoded rows are copied once, unmodified. A large row
//! is copied only as the consumer reads it, so that the sessions that wait at it share one copy.

use std::{collections::VecDeque, sync::Arc};

use bytes::{Bytes, BytesMut};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{
        capture_frame::{
            CheckpointData, FrameBuffer, Outgoing, RowRun, push_batch, push_mark, push_message,
            push_rows,
        },
        capture_options::CaptureOptions,
        ledger::{BatchBody, Slot},
    },
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{CaptureMessage, DumpMark};
use prost::Message as _;

use super::delivery::DumpRows;
use crate::memory::MemoryBudget;

/// Typical number of bytes that precede a dump row's fields. Used to reserve buffer space up front.
const DUMP_LEAD_BYTES: usize = 16;

/// Rows of at least this size are shared with the change log's batch, and copied only as the consumer reads them.
const SHARED_ROW_BYTES_MIN: usize = 256 * 1024;

/// A larger chunk is passed to the transport in slices, because an eviction cannot free bytes that the transport has
/// taken.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Bytes for the transport: gRPC frames of `CaptureMessage`. A large frame may continue in the next
/// chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub bytes: Bytes,
    /// Number of messages in the frames. Messages that span several chunks count in the last one.
    pub message_count: usize,
}

/// Complete frames that wait for the transport.
#[derive(Debug)]
pub(super) struct Frames {
    /// Encoded bytes and shared rows, in order. No piece is empty.
    pub(super) pieces: VecDeque<Bytes>,
    pub(super) message_count: usize,
    /// If set, the transport gets copies of at most this size, so that the rest can be dropped at
    /// any time. Otherwise there is one piece, which it gets as it is.
    pub(super) slice_bytes: Option<usize>,
}

impl Frames {
    pub(super) fn len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }
}

/// The frames being written.
struct Output {
    buffer: BytesMut,
    /// The pieces that precede `buffer`.
    pieces: VecDeque<Bytes>,
    /// The large rows among those being written, in order.
    shared_rows: VecDeque<Bytes>,
    memory: MemoryBudget,
}

impl Output {
    fn finish_piece(&mut self) {
        if !self.buffer.is_empty() {
            let piece = self.buffer.split().freeze();
            self.pieces.push_back(self.memory.track(piece));
        }
    }

    /// Appends `payload` by reference, if it is a part of a shared row.
    #[cold]
    fn share(&mut self, payload: &[u8]) -> bool {
        let contains = |row: &Bytes| row.as_ptr_range().contains(&payload.as_ptr());
        let index = self.shared_rows.iter().position(contains);
        let Some(row) = index.and_then(|index| self.shared_rows.remove(index)) else {
            return false;
        };
        self.finish_piece();
        self.pieces.push_back(row.slice_ref(payload));
        true
    }
}

impl FrameBuffer for Output {
    #[inline]
    fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    #[inline]
    fn expect_frame(&mut self, length: usize) {
        if self.shared_rows.is_empty() {
            self.buffer.reserve(length);
        }
    }

    #[inline]
    fn push_payload(&mut self, payload: &[u8]) {
        if self.shared_rows.is_empty() || payload.is_empty() || !self.share(payload) {
            self.buffer.extend_from_slice(payload);
        }
    }
}

/// Rows to send, from one body or picked from several.
pub(super) enum Rows {
    /// All slots of one part of the change log.
    Part(Arc<BatchBody>),
    /// Redelivered rows.
    Redelivered(Vec<(Arc<BatchBody>, Slot)>),
    Dump(DumpRows),
}

impl Rows {
    /// Returns the encoded `pgcapture.Message`s, in the order in which they are sent.
    pub(super) fn payloads(&self) -> Vec<&[u8]> {
        match self {
            Self::Part(body) => body.slots.iter().map(|slot| body.payload(slot)).collect(),
            Self::Redelivered(rows) => rows.iter().map(|(body, slot)| body.payload(slot)).collect(),
            Self::Dump(rows) => rows.payloads().collect(),
        }
    }

    /// Returns the change log position of the payload with this index.
    pub(super) fn position(&self, index: usize) -> Option<Lsn> {
        match self {
            Self::Part(body) => Some(body.slots.get(index)?.checkpoint.lsn),
            Self::Redelivered(rows) => Some(rows.get(index)?.1.checkpoint.lsn),
            Self::Dump(rows) => Some(rows.origin.at),
        }
    }
}

/// What the options `Schemas` and `DumpMarks` add to [`Rows`].
#[derive(Default)]
pub(super) struct Annotations {
    /// Marks that precede the rows.
    pub(super) marks: Vec<DumpMark>,
    /// The position to attach to each dump row.
    pub(super) dump_position: Option<Lsn>,
    /// In ascending order of their indexes.
    pub(super) additions: Vec<Addition>,
}

/// Fields that are added to one message.
pub(super) struct Addition {
    /// The message's index in [`Rows::payloads`].
    pub(super) index: usize,
    /// Encoded fields of `CaptureMessage`.
    pub(super) fields: Vec<u8>,
    /// False for a DDL statement of which the session receives only the schemas.
    pub(super) keeps_payload: bool,
}

/// Writes rows in the format that the consumer requested.
pub(super) struct FrameWriter {
    out: Output,
    batch_size: usize,
    with_commit_time: bool,
}

impl FrameWriter {
    /// The copies of rows count against `memory`.
    pub(super) fn new(options: &CaptureOptions, memory: MemoryBudget) -> Self {
        Self {
            out: Output {
                buffer: BytesMut::new(),
                pieces: VecDeque::new(),
                shared_rows: VecDeque::new(),
                memory,
            },
            batch_size: options.batch_size as usize,
            with_commit_time: options.with_commit_time,
        }
    }

    /// Frees the buffer, so that a waiting session holds no memory for its next chunk.
    pub(super) fn release_buffer(&mut self) {
        self.out.buffer = BytesMut::new();
    }

    /// Encodes `rows` into frames. Changes of at least `copy_bytes` bytes are shared instead of copied.
    pub(super) fn write(
        &mut self,
        rows: &Rows,
        mut annotations: Annotations,
        copy_bytes: usize,
    ) -> Frames {
        let copy_bytes = copy_bytes.min(SHARED_ROW_BYTES_MIN);
        for mark in annotations.marks.drain(..) {
            push_mark(&mut self.out.buffer, mark);
        }
        let message_count = match rows {
            Rows::Part(body) => {
                let rows = body.slots.iter().map(|slot| (&**body, slot));
                let shared_bytes = self.find_shared(rows.clone(), copy_bytes);
                self.out
                    .buffer
                    .reserve(body.bytes.len().saturating_sub(shared_bytes));
                self.write_changes(rows, &annotations.additions)
            }
            Rows::Redelivered(rows) => {
                let rows = rows.iter().map(|(body, slot)| (&**body, slot));
                self.find_shared(rows.clone(), copy_bytes);
                self.write_changes(rows, &annotations.additions)
            }
            Rows::Dump(rows) => self.write_dump(rows, annotations),
        };
        self.take(message_count, copy_bytes)
    }

    /// Writes marks, which do not count as messages.
    pub(super) fn write_marks(&mut self, marks: Vec<DumpMark>) -> Frames {
        for mark in marks {
            push_mark(&mut self.out.buffer, mark);
        }
        self.take(0, CHUNK_BYTES_MAX)
    }

    /// Selects the rows of at least `bytes_min` for sharing, and returns their total size.
    fn find_shared<'b>(
        &mut self,
        rows: impl Iterator<Item = (&'b BatchBody, &'b Slot)>,
        bytes_min: usize,
    ) -> usize {
        let large = rows.filter(|(_, slot)| slot.length as usize >= bytes_min);
        let large = large.map(|(body, slot)| body.bytes.slice_ref(body.payload(slot)));
        self.out.shared_rows = large.collect();
        self.out.shared_rows.iter().map(Bytes::len).sum()
    }

    fn take(&mut self, message_count: usize, copy_bytes: usize) -> Frames {
        let is_sliced = !self.out.pieces.is_empty() || self.out.buffer.len() > CHUNK_BYTES_MAX;
        self.out.finish_piece();
        self.out.shared_rows = VecDeque::new();
        if is_sliced {
            // Drop the buffer, because its unused remainder would keep the whole large allocation in memory.
            self.release_buffer();
        }
        Frames {
            pieces: std::mem::take(&mut self.out.pieces),
            message_count,
            slice_bytes: is_sliced.then_some(copy_bytes),
        }
    }

    /// Writes dump rows. Their checkpoint is LSN 0 with the range number, and the range's last row
    /// is marked.
    fn write_dump(&mut self, rows: &DumpRows, annotations: Annotations) -> usize {
        let count = rows.len();
        self.out
            .buffer
            .reserve(rows.bytes() + count * DUMP_LEAD_BYTES);
        let payloads: Vec<_> = rows.payloads().collect();
        let is_plain = annotations.dump_position.is_none() && annotations.additions.is_empty();
        if self.batch_size == 0 || !is_plain {
            self.write_each(rows, &payloads, annotations);
        } else {
            let mut rows_before = rows.rows_before;
            let mut batches = payloads.chunks(self.batch_size).peekable();
            while let Some(batch) = batches.next() {
                let run = RowRun {
                    range: rows.number.0,
                    rows_before,
                    is_last: rows.is_last && batches.peek().is_none(),
                };
                push_rows(&mut self.out.buffer, run, batch);
                let length = u32::try_from(batch.len()).unwrap_or(u32::MAX);
                rows_before = rows_before.saturating_add(length);
            }
        }
        count
    }

    /// Writes dump rows with the general encoder. Only rows in batches carry their index in the
    /// range.
    fn write_each(&mut self, rows: &DumpRows, payloads: &[&[u8]], mut annotations: Annotations) {
        let position = CaptureMessage {
            dump_position: annotations.dump_position.unwrap_or_default().0,
            ..CaptureMessage::default()
        };
        let position = position.encode_to_vec();
        for addition in &mut annotations.additions {
            addition.fields.extend_from_slice(&position);
        }
        let is_batched = self.batch_size > 0;
        let messages = payloads.iter().zip(1..).map(|(payload, nth)| Outgoing {
            checkpoint: Checkpoint::new(Lsn::ZERO, rows.number.0),
            payload,
            fields: &position,
            commit_time: None,
            data: if rows.is_last && nth as usize == payloads.len() {
                CheckpointData::LastRow
            } else if is_batched {
                CheckpointData::Row(rows.rows_before.saturating_add(nth))
            } else {
                CheckpointData::None
            },
        });
        self.write_messages(messages, &annotations.additions);
    }

    fn write_changes<'b>(
        &mut self,
        rows: impl ExactSizeIterator<Item = (&'b BatchBody, &'b Slot)>,
        additions: &'b [Addition],
    ) -> usize {
        let count = rows.len();
        let with_commit_time = self.with_commit_time;
        let messages = rows.map(|(body, slot)| Outgoing {
            checkpoint: slot.checkpoint,
            payload: body.payload(slot),
            fields: &[],
            commit_time: (with_commit_time && slot.commit_time != PgTime(0))
                .then_some(slot.commit_time),
            data: CheckpointData::None,
        });
        self.write_messages(messages, additions);
        count
    }

    fn write_messages<'b>(
        &mut self,
        messages: impl Iterator<Item = Outgoing<'b>>,
        additions: &'b [Addition],
    ) {
        let mut additions = additions.iter().peekable();
        let messages = messages.enumerate().map(|(index, mut message)| {
            if let Some(addition) = additions.next_if(|it| it.index == index) {
                message.fields = &addition.fields;
                if !addition.keeps_payload {
                    message.payload = &[];
                }
            }
            message
        });
        if self.batch_size == 0 {
            for message in messages {
                push_message(&mut self.out, &message);
            }
        } else {
            let messages: Vec<_> = messages.collect();
            for batch in messages.chunks(self.batch_size) {
                push_batch(&mut self.out, batch);
            }
        }
    }
}

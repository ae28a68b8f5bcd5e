//! Encodes rows into the frames that a consumer requested: one row per message, or batches of rows.
//!
//! Chunks are split off a single buffer. The encoded rows are copied once, unmodified.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{
        capture_frame::{CheckpointData, Outgoing, RowRun, push_batch, push_message, push_rows},
        capture_options::CaptureOptions,
        ledger::{BatchBody, Slot},
    },
    lsn::{Lsn, PgTime},
};

use super::delivery::DumpRows;

/// Typical number of bytes that precede a dump row's fields. Used to reserve buffer space up front.
const DUMP_LEAD_BYTES: usize = 16;

/// Messages for the transport: complete gRPC frames of `CaptureMessage`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub bytes: Bytes,
    /// Number of messages in the frames.
    pub message_count: usize,
}

/// Rows to send, from one body or picked from several.
pub(super) enum Rows {
    /// All slots of one part of the change log.
    Part(Arc<BatchBody>),
    /// Redelivered rows.
    Redelivered(Vec<(Arc<BatchBody>, Slot)>),
    Dump(DumpRows),
}

/// Writes rows in the format that the consumer requested.
pub(super) struct FrameWriter {
    buffer: BytesMut,
    batch_size: usize,
    with_commit_time: bool,
}

impl FrameWriter {
    pub(super) fn new(options: &CaptureOptions) -> Self {
        Self {
            buffer: BytesMut::new(),
            batch_size: options.batch_size as usize,
            with_commit_time: options.with_commit_time,
        }
    }

    /// Frees the buffer, so that a waiting session holds no memory for its next chunk.
    pub(super) fn release_buffer(&mut self) {
        self.buffer = BytesMut::new();
    }

    pub(super) fn write(&mut self, rows: &Rows) -> Chunk {
        let message_count = match rows {
            Rows::Part(body) => {
                self.buffer.reserve(body.bytes.len());
                self.write_rows(body.slots.iter().map(|slot| (&**body, slot)))
            }
            Rows::Redelivered(rows) => {
                self.write_rows(rows.iter().map(|(body, slot)| (&**body, slot)))
            }
            Rows::Dump(rows) => self.write_dump(rows),
        };
        Chunk {
            bytes: self.buffer.split().freeze(),
            message_count,
        }
    }

    /// Writes dump rows. Their checkpoint is LSN 0 with the range number, and the range's last row
    /// is marked.
    fn write_dump(&mut self, rows: &DumpRows) -> usize {
        let count = rows.len();
        self.buffer.reserve(rows.bytes() + count * DUMP_LEAD_BYTES);
        let payloads: Vec<_> = rows.payloads().collect();
        if self.batch_size == 0 {
            self.write_each(rows, &payloads);
        } else {
            let mut rows_before = rows.rows_before;
            let mut batches = payloads.chunks(self.batch_size).peekable();
            while let Some(batch) = batches.next() {
                let run = RowRun {
                    range: rows.number.0,
                    rows_before,
                    is_last: rows.is_last && batches.peek().is_none(),
                };
                push_rows(&mut self.buffer, run, batch);
                let length = u32::try_from(batch.len()).unwrap_or(u32::MAX);
                rows_before = rows_before.saturating_add(length);
            }
        }
        count
    }

    /// Writes each dump row as its own message. These messages do not carry the row's index in the
    /// range.
    fn write_each(&mut self, rows: &DumpRows, payloads: &[&[u8]]) {
        let checkpoint = Checkpoint::new(Lsn::ZERO, rows.number.0);
        for (payload, nth) in payloads.iter().zip(1..) {
            let is_last = rows.is_last && nth == payloads.len();
            let message = Outgoing {
                checkpoint,
                payload,
                commit_time: None,
                data: if is_last {
                    CheckpointData::LastRow
                } else {
                    CheckpointData::None
                },
            };
            push_message(&mut self.buffer, &message);
        }
    }

    fn write_rows<'b>(
        &mut self,
        rows: impl ExactSizeIterator<Item = (&'b BatchBody, &'b Slot)>,
    ) -> usize {
        let count = rows.len();
        let with_commit_time = self.with_commit_time;
        let messages = rows.map(|(body, slot)| Outgoing {
            checkpoint: slot.checkpoint,
            payload: body.payload(slot),
            commit_time: (with_commit_time && slot.commit_time != PgTime(0))
                .then_some(slot.commit_time),
            data: CheckpointData::None,
        });
        if self.batch_size == 0 {
            for message in messages {
                push_message(&mut self.buffer, &message);
            }
        } else {
            let messages: Vec<_> = messages.collect();
            for batch in messages.chunks(self.batch_size) {
                push_batch(&mut self.buffer, batch);
            }
        }
        count
    }
}

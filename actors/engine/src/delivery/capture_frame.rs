//! Encodes `CaptureMessage`s as gRPC frames for consumers.
//!
//! A change log entry's encoded row is copied once, unchanged, after its checkpoint. No protobuf
//! struct is built. A frame is a zero byte (uncompressed), the length as a big-endian u32, and the
//! message.

use bytes::{BufMut, BytesMut};
use pgcapture_proto::pgcapture::{CaptureMessage, DumpMark};
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::{
    checkpoint::Checkpoint,
    log::batch::{Entry, EntryKind},
    lsn::{Lsn, PgTime},
};

/// Size of the gRPC frame header.
pub const FRAME_HEADER_BYTES: usize = 5;

/// Tag of `CaptureMessage.batch`.
const BATCH_TAG: u8 = 0x42;

/// Tag of `CaptureMessage.commit_time`.
const COMMIT_TIME_TAG: u8 = 0x48;

/// Tag of `CaptureMessage.checkpoint` and of `CaptureBatch.messages`.
const FIRST_FIELD_TAG: u8 = 0x0A;

/// Tag of `Checkpoint.data`.
const DATA_TAG: u8 = 0x1A;

/// The `Checkpoint.data` value that marks the last row of a dump range.
pub const LAST_ROW: u8 = 1;

/// The contents of `Checkpoint.data`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CheckpointData {
    #[default]
    None,
    /// A dump row's 1-based index in its range, so that a cumulative acknowledgement can identify
    /// the row. Four bytes, big-endian. Sent only to sessions that requested batches.
    Row(u32),
    /// Marks the last row of a range. One byte.
    LastRow,
}

impl CheckpointData {
    /// Returns the encoded size, including tag and length.
    const fn length(self) -> usize {
        match self {
            Self::None => 0,
            Self::Row(_) => 6,
            Self::LastRow => 3,
        }
    }
}

/// The destination of frames. It may keep a reference to a row instead of a copy.
pub trait FrameBuffer {
    /// Returns the buffer to which the next bytes are appended.
    fn buffer(&mut self) -> &mut BytesMut;

    /// Prepares for a frame of `length` bytes.
    fn expect_frame(&mut self, length: usize);

    /// Appends a part of [`Outgoing::payload`].
    fn push_payload(&mut self, payload: &[u8]);
}

impl FrameBuffer for BytesMut {
    #[inline]
    fn buffer(&mut self) -> &mut BytesMut {
        self
    }

    #[inline]
    fn expect_frame(&mut self, length: usize) {
        self.reserve(length);
    }

    #[inline]
    fn push_payload(&mut self, payload: &[u8]) {
        self.extend_from_slice(payload);
    }
}

/// A message to send to a consumer.
#[derive(Clone, Copy, Debug)]
pub struct Outgoing<'a> {
    pub checkpoint: Checkpoint,
    /// The encoded `pgcapture.Message` from the change log. Empty if the message has only `fields`.
    pub payload: &'a [u8],
    /// Further fields of the `CaptureMessage`, already encoded.
    pub fields: &'a [u8],
    /// The commit time to attach. `None` if the consumer did not request it.
    pub commit_time: Option<PgTime>,
    pub data: CheckpointData,
}

impl Outgoing<'_> {
    #[inline]
    fn checkpoint_length(&self) -> usize {
        checkpoint_length(self.checkpoint) + self.data.length()
    }

    #[inline]
    fn message_length(&self) -> usize {
        let time = self
            .commit_time
            .map_or(0, |time| 1 + encoded_len_varint(time.0.cast_unsigned()));
        2 + self.checkpoint_length() + self.payload.len() + self.fields.len() + time
    }

    /// Appends `lead`, and then the message.
    #[inline]
    fn write(&self, mut lead: ShortBytes, out: &mut impl FrameBuffer) {
        let Checkpoint { lsn, seq } = self.checkpoint;
        lead.push_field(FIRST_FIELD_TAG, self.checkpoint_length() as u64);
        if lsn.0 != 0 {
            lead.push_field(0x08, lsn.0);
        }
        if seq != 0 {
            lead.push_field(0x10, seq.into());
        }
        lead.push_data(self.data);
        let mut payload = self.payload;
        if let Some(log_tag) = payload.split_off_first() {
            lead.push(&[capture_tag(*log_tag)]);
        }
        out.buffer().extend_from_slice(lead.written());
        out.push_payload(payload);
        let out = out.buffer();
        if !self.fields.is_empty() {
            out.extend_from_slice(self.fields);
        }
        if let Some(time) = self.commit_time {
            let mut end = ShortBytes::new();
            end.push_field(COMMIT_TIME_TAG, time.0.cast_unsigned());
            out.extend_from_slice(end.written());
        }
    }
}

/// Appends one message as its own frame. Returns the frame's length, including the header.
pub fn push_message(out: &mut impl FrameBuffer, message: &Outgoing<'_>) -> usize {
    let length = message.message_length();
    push_header(out, length);
    message.write(ShortBytes::new(), out);
    FRAME_HEADER_BYTES + length
}

/// Appends a dump mark as its own frame.
pub fn push_mark(out: &mut BytesMut, mark: DumpMark) {
    let message = CaptureMessage {
        dump_mark: Some(Box::new(mark)),
        ..CaptureMessage::default()
    };
    let message = prost::Message::encode_to_vec(&message);
    push_header(out, message.len());
    out.extend_from_slice(&message);
}

/// Appends all messages as one `CaptureMessage.batch`.
pub fn push_batch(out: &mut impl FrameBuffer, messages: &[Outgoing<'_>]) -> usize {
    let inner: usize = messages
        .iter()
        .map(|message| {
            let length = message.message_length();
            1 + encoded_len_varint(length as u64) + length
        })
        .sum();
    let length = 1 + encoded_len_varint(inner as u64) + inner;
    push_header(out, length);
    out.buffer().put_u8(BATCH_TAG);
    encode_varint(inner as u64, out.buffer());
    for message in messages {
        let mut lead = ShortBytes::new();
        lead.push_field(FIRST_FIELD_TAG, message.message_length() as u64);
        message.write(lead, out);
    }
    FRAME_HEADER_BYTES + length
}

/// The position of consecutive dump rows within their range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowRun {
    pub range: u32,
    /// Number of rows of this range that were already sent.
    pub rows_before: u32,
    /// Whether these rows include the range's last row.
    pub is_last: bool,
}

/// Appends dump rows, given as encoded `pgcapture.Message`s, as one `CaptureMessage.batch`.
/// Produces the same bytes as [`push_batch`], but faster.
pub fn push_rows(out: &mut BytesMut, run: RowRun, payloads: &[&[u8]]) {
    let before_data = checkpoint_length(Checkpoint::new(Lsn::ZERO, run.range));
    // The payload's tag is replaced by the `CaptureMessage` tag, which has the same length.
    let length =
        |payload: &[u8], data: CheckpointData| 2 + before_data + data.length() + payload.len();
    let (last, others) = match payloads.split_last() {
        Some((last, others)) if run.is_last => (Some(*last), others),
        _ => (None, payloads),
    };
    let of_others = others
        .iter()
        .map(|payload| length(payload, CheckpointData::Row(0)));
    let of_last = last.map(|payload| length(payload, CheckpointData::LastRow));
    let lengths = of_others.chain(of_last);
    let inner = lengths.map(|length| 1 + encoded_len_varint(length as u64) + length);
    let inner = inner.sum::<usize>();
    push_header(out, 1 + encoded_len_varint(inner as u64) + inner);
    out.put_u8(BATCH_TAG);
    encode_varint(inner as u64, out);
    let data = |(payload, row_number)| (payload, CheckpointData::Row(row_number));
    let row_numbers = run.rows_before.saturating_add(1)..=u32::MAX;
    let numbered = others.iter().copied().zip(row_numbers).map(data);
    for (payload, data) in numbered.chain(last.map(|payload| (payload, CheckpointData::LastRow))) {
        let mut lead = ShortBytes::new();
        lead.push_field(FIRST_FIELD_TAG, length(payload, data) as u64);
        lead.push_field(FIRST_FIELD_TAG, (before_data + data.length()) as u64);
        if run.range != 0 {
            lead.push_field(0x10, run.range.into());
        }
        lead.push_data(data);
        let (log_tag, fields) = payload.split_first().unwrap_or((&0, &[]));
        lead.push(&[capture_tag(*log_tag)]);
        out.extend_from_slice(lead.written());
        out.extend_from_slice(fields);
    }
}

/// Maximum size of a row's prefix: the message's tag and length, the checkpoint's tag and length,
/// the LSN, the sequence number, the checkpoint data and the change's tag.
const ROW_PREFIX_BYTES_MAX: usize = (1 + 10) + (1 + 1) + (1 + 10) + (1 + 5) + 6 + 1;

/// A stack buffer for the bytes around a row's fields. Appending them one by one is much slower.
struct ShortBytes {
    bytes: [u8; ROW_PREFIX_BYTES_MAX],
    length: usize,
}

impl ShortBytes {
    const fn new() -> Self {
        Self {
            bytes: [0; ROW_PREFIX_BYTES_MAX],
            length: 0,
        }
    }

    #[inline]
    fn push(&mut self, bytes: &[u8]) {
        let end = self.length + bytes.len();
        if let Some(target) = self.bytes.get_mut(self.length..end) {
            target.copy_from_slice(bytes);
            self.length = end;
        }
    }

    /// Appends a tag and a varint.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "seven bits at a time")]
    fn push_field(&mut self, tag: u8, mut value: u64) {
        self.push(&[tag]);
        while value >= 0x80 {
            self.push(&[value as u8 | 0x80]);
            value >>= 7;
        }
        self.push(&[value as u8]);
    }

    #[inline]
    fn push_data(&mut self, data: CheckpointData) {
        match data {
            CheckpointData::None => {}
            CheckpointData::Row(row_number) => {
                self.push(&[DATA_TAG, 4]);
                self.push(&row_number.to_be_bytes());
            }
            CheckpointData::LastRow => self.push(&[DATA_TAG, 1, LAST_ROW]),
        }
    }

    #[inline]
    fn written(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }
}

#[inline]
fn push_header(out: &mut impl FrameBuffer, length: usize) {
    out.expect_frame(FRAME_HEADER_BYTES + length);
    let out = out.buffer();
    out.put_u8(0);
    out.put_u32(u32::try_from(length).expect("a row is shorter than 4 GiB"));
}

#[inline]
fn checkpoint_length(checkpoint: Checkpoint) -> usize {
    let field = |value: u64| match value {
        0 => 0,
        value => 1 + encoded_len_varint(value),
    };
    field(checkpoint.lsn.0) + field(u64::from(checkpoint.seq))
}

/// Maps a `pgcapture.Message` tag from the change log to the corresponding `CaptureMessage` tag.
#[inline]
const fn capture_tag(log_tag: u8) -> u8 {
    match EntryKind::from_tag(log_tag) {
        Some(EntryKind::Begin) => 0x1A,
        Some(EntryKind::Commit) => 0x22,
        Some(EntryKind::Truncate) => 0x2A,
        Some(EntryKind::Logical) => 0x32,
        Some(EntryKind::Gap) => 0x3A,
        Some(EntryKind::Change | EntryKind::KeepAlive) | None => 0x12,
    }
}

/// Returns the commit time if `entry` is a Begin.
#[must_use]
pub fn begin_commit_time(entry: &Entry<'_>) -> Option<PgTime> {
    use pgcapture_proto::pgcapture::Begin;
    use prost::Message as _;

    if entry.kind != EntryKind::Begin {
        return None;
    }
    let begin = Begin::decode(entry.inner().ok()?).ok()?;
    Some(PgTime(begin.commit_time.cast_signed()))
}

/// Returns the commit time if `entry` is a Commit.
#[must_use]
pub fn end_commit_time(entry: &Entry<'_>) -> Option<PgTime> {
    use pgcapture_proto::pgcapture::Commit;
    use prost::Message as _;

    if entry.kind != EntryKind::Commit {
        return None;
    }
    let commit = Commit::decode(entry.inner().ok()?).ok()?;
    Some(PgTime(commit.commit_time.cast_signed()))
}

/// Returns whether `entry` is a logical message outside any transaction.
#[must_use]
pub fn is_standalone_message(entry: &Entry<'_>) -> bool {
    use pgcapture_proto::pgcapture::LogicalMessage;
    use prost::Message as _;

    let is_standalone = |bytes| LogicalMessage::decode(bytes).is_ok_and(|it| !it.transactional);
    entry.kind == EntryKind::Logical && entry.inner().is_ok_and(is_standalone)
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::pgcapture::{
        Begin, CaptureBatch, CaptureMessage, Change, Checkpoint as WireCheckpoint, Commit, Gap,
        LogicalMessage, Message, Truncate, message,
    };
    use prost::Message as _;

    use super::*;
    use crate::lsn::Lsn;

    fn cases() -> Vec<(message::Type, CaptureMessage)> {
        let change = Change {
            op: 2,
            schema: "public".to_owned(),
            table: "t".repeat(200),
            ..Change::default()
        };
        let begin = Begin {
            final_lsn: 7,
            ..Begin::default()
        };
        let empty = CaptureMessage::default;
        vec![
            (
                message::Type::Change(change.clone()),
                CaptureMessage {
                    change: Some(change),
                    ..empty()
                },
            ),
            (
                message::Type::Begin(begin),
                CaptureMessage {
                    begin: Some(begin),
                    ..empty()
                },
            ),
            (
                message::Type::Commit(Commit::default()),
                CaptureMessage {
                    commit: Some(Commit::default()),
                    ..empty()
                },
            ),
            (
                message::Type::Truncate(Truncate::default()),
                CaptureMessage {
                    truncate: Some(Truncate::default()),
                    ..empty()
                },
            ),
            (
                message::Type::Logical(LogicalMessage::default()),
                CaptureMessage {
                    logical: Some(LogicalMessage::default()),
                    ..empty()
                },
            ),
            (
                message::Type::Gap(Gap::default()),
                CaptureMessage {
                    gap: Some(Gap::default()),
                    ..empty()
                },
            ),
        ]
    }

    #[test]
    fn dump_rows_encode_like_a_regular_batch() {
        let payloads: Vec<Vec<u8>> = [0, 1, 100, 127, 128, 20_000]
            .into_iter()
            .map(|size| [vec![EntryKind::Change.tag()], vec![7; size]].concat())
            .collect();
        let payloads: Vec<&[u8]> = payloads.iter().map(Vec::as_slice).collect();
        for (range, rows_before) in [(0, 0), (1, 5), (127, 255), (128, 1 << 20), (u32::MAX, 9)] {
            for is_last in [false, true] {
                for count in 0..=payloads.len() {
                    let payloads = &payloads[..count];
                    let (mut out, mut expected) = (BytesMut::new(), BytesMut::new());
                    let run = RowRun {
                        range,
                        rows_before,
                        is_last,
                    };
                    push_rows(&mut out, run, payloads);
                    let messages = payloads.iter().zip(rows_before + 1..);
                    let mut messages: Vec<_> = messages
                        .map(|(payload, row_number)| Outgoing {
                            fields: &[],
                            checkpoint: Checkpoint::new(Lsn::ZERO, range),
                            payload,
                            commit_time: None,
                            data: CheckpointData::Row(row_number),
                        })
                        .collect();
                    if let Some(last) = messages.last_mut().filter(|_| is_last) {
                        last.data = CheckpointData::LastRow;
                    }
                    push_batch(&mut expected, &messages);
                    assert_eq!(out, expected, "{run:?} {count}");
                }
            }
        }
    }

    #[test]
    fn frames_are_what_prost_would_write() {
        let datas = [
            CheckpointData::None,
            CheckpointData::Row(258),
            CheckpointData::LastRow,
            CheckpointData::Row(u32::MAX),
        ];
        let positions = [(0, 0), (0, 1), (300, 0), (u64::MAX, u32::MAX)];
        for (checkpoint, data) in positions.into_iter().zip(datas) {
            let checkpoint = Checkpoint::new(Lsn(checkpoint.0), checkpoint.1);
            let wire_data: &'static [u8] = match data {
                CheckpointData::None => &[],
                CheckpointData::Row(258) => &[0, 0, 1, 2],
                CheckpointData::Row(_) => &[255; 4],
                CheckpointData::LastRow => &[1],
            };
            for commit_time in [None, Some(PgTime(1)), Some(PgTime(-1))] {
                let mut all = Vec::new();
                let payloads: Vec<_> = cases()
                    .into_iter()
                    .map(|(kind, mut expected)| {
                        expected.checkpoint = Some(WireCheckpoint {
                            lsn: checkpoint.lsn.0,
                            seq: checkpoint.seq,
                            data: bytes::Bytes::from_static(wire_data),
                        });
                        expected.commit_time = commit_time.map_or(0, |t| t.0.cast_unsigned());
                        all.push(expected);
                        Message { r#type: Some(kind) }.encode_to_vec()
                    })
                    .collect();
                let messages: Vec<_> = payloads
                    .iter()
                    .map(|payload| Outgoing {
                        fields: &[],
                        checkpoint,
                        payload,
                        commit_time,
                        data,
                    })
                    .collect();
                for (message, expected) in messages.iter().zip(&all) {
                    let mut out = BytesMut::new();
                    let length = push_message(&mut out, message);
                    assert_eq!(length, out.len());
                    assert_eq!(out[5..], expected.encode_to_vec());
                    assert_eq!(out[1..5], (out.len() as u32 - 5).to_be_bytes());
                }
                let mut out = BytesMut::new();
                let length = push_batch(&mut out, &messages);
                assert_eq!(length, out.len());
                let expected = CaptureMessage {
                    batch: Some(CaptureBatch { messages: all }),
                    ..CaptureMessage::default()
                };
                assert_eq!(out[5..], expected.encode_to_vec());
            }
        }
    }
}

//! Parses the gRPC frames of a sink's session. Rows stay in the frames' buffer.

use std::ops::Range;

use bytes::Bytes;
use pgcapture_proto::pgcapture::{CaptureMessage, DumpMark, TableSchema};
use prost::Message as _;

use crate::{
    apply::change::{WireValue, next},
    checkpoint::Checkpoint,
    delivery::{
        capture_frame::{FRAME_HEADER_BYTES, LAST_ROW},
        ledger::{ALL_ROWS, Ack, AckKind},
    },
    dump::DumpId,
    log::batch::{BATCH_ENTRIES_MAX, MalformedBatch},
    lsn::{Lsn, PgTime},
};

/// Used to estimate the number of messages in some frames.
const SMALL_MESSAGE_BYTES: usize = 64;

/// One `CaptureMessage` that has a checkpoint.
#[derive(Clone, Debug)]
pub(super) struct Message {
    /// Acknowledges this message and all earlier ones.
    pub(super) ack: Ack,
    pub(super) commit_time: Option<PgTime>,
    /// Set on a dump row.
    pub(super) dump_position: Option<Lsn>,
    /// The byte range of the encoded `Change` in [`Delivery::frames`].
    pub(super) change: Option<Range<usize>>,
    /// The decoded message. `None` if it has no fields besides those stored in this struct.
    pub(super) rest: Option<Box<CaptureMessage>>,
    pub(super) size: usize,
}

impl Message {
    pub(super) fn schemas(&self) -> &[TableSchema] {
        self.rest.as_ref().map_or(&[], |rest| &rest.schemas)
    }

    fn position(&self) -> Lsn {
        self.dump_position.unwrap_or(self.ack.checkpoint.lsn)
    }

    /// Returns the source incarnation to which the message's OIDs belong, or `None` if it has no row or schema.
    fn incarnation(&self) -> Option<u16> {
        (self.change.is_some() || !self.schemas().is_empty()).then(|| self.position().incarnation())
    }
}

/// The contents of some frames.
#[derive(Debug, Default)]
pub struct Delivery {
    pub(super) frames: Bytes,
    pub(super) messages: Vec<Message>,
    /// The newest dump that a mark names.
    pub(super) dump: DumpId,
}

impl Delivery {
    /// Removes and returns the messages from the first one at or after `limit`, if there is one.
    #[must_use]
    pub fn split_off(&mut self, limit: Lsn) -> Option<Self> {
        self.split_where(|it| it.position() >= limit)
    }

    /// Removes and returns the messages from the first one that belongs to another database, if there is one.
    #[must_use]
    pub fn split_at_switchover(&mut self) -> Option<Self> {
        let first = self.incarnation()?;
        self.split_where(|it| it.incarnation().is_some_and(|it| it != first))
    }

    /// Returns the incarnation of the first row or schema.
    pub(super) fn incarnation(&self) -> Option<u16> {
        self.messages.iter().find_map(Message::incarnation)
    }

    fn split_where(&mut self, is_later: impl Fn(&Message) -> bool) -> Option<Self> {
        let first = self.messages.iter().position(is_later)?;
        Some(Self {
            frames: self.frames.clone(),
            messages: self.messages.split_off(first),
            dump: self.dump,
        })
    }
}

/// Parses whole frames, and unpacks their batches.
///
/// # Errors
///
/// Returns [`MalformedBatch`] if a frame is incomplete or invalid.
pub fn parse(frames: &Bytes) -> Result<Delivery, MalformedBatch> {
    let mut delivery = Delivery {
        frames: frames.clone(),
        messages: Vec::with_capacity(
            (frames.len() / SMALL_MESSAGE_BYTES).min(BATCH_ENTRIES_MAX as usize),
        ),
        dump: DumpId::default(),
    };
    let mut rest = frames.as_ref();
    while let Some(([_, length @ ..], after)) = rest.split_first_chunk::<FRAME_HEADER_BYTES>() {
        let length = u32::from_be_bytes(*length) as usize;
        let (frame, after) = after.split_at_checked(length).ok_or(MalformedBatch)?;
        push(frames, frame, &mut delivery)?;
        rest = after;
    }
    rest.is_empty().then_some(delivery).ok_or(MalformedBatch)
}

fn push(frames: &Bytes, encoded: &[u8], out: &mut Delivery) -> Result<(), MalformedBatch> {
    let (mut ack, mut change, mut commit_time, mut dump_position) = (None, None, None, None);
    let (mut rest, mut has_other_fields) = (encoded, false);
    while !rest.is_empty() {
        match next(&mut rest)? {
            (1, WireValue::Bytes(checkpoint)) => ack = Some(cumulative_ack(checkpoint)?),
            (2, WireValue::Bytes(bytes)) => {
                let start = bytes.as_ptr().addr() - frames.as_ptr().addr();
                change = Some(start..start + bytes.len());
            }
            (8, WireValue::Bytes(mut batch)) => {
                while !batch.is_empty() {
                    if let (1, WireValue::Bytes(message)) = next(&mut batch)? {
                        push(frames, message, out)?;
                    }
                }
            }
            (9, WireValue::Number(time)) => commit_time = Some(PgTime(time.cast_signed())),
            (10, WireValue::Number(lsn)) => dump_position = Some(Lsn(lsn)),
            (11, WireValue::Bytes(mark)) => {
                let mark = DumpMark::decode(mark).map_err(|_| MalformedBatch)?;
                out.dump = out
                    .dump
                    .max(mark.dump_id.parse().map_err(|_| MalformedBatch)?);
            }
            _ => has_other_fields = true,
        }
    }
    let Some(ack) = ack else {
        return Ok(());
    };
    let rest = match has_other_fields {
        true => Some(decode(frames.slice_ref(encoded))?),
        false => None,
    };
    out.messages.push(Message {
        ack,
        commit_time,
        dump_position,
        change,
        rest,
        size: encoded.len(),
    });
    Ok(())
}

/// Not inlined, so that plain rows do not pay for moving the large struct.
#[inline(never)]
fn decode(encoded: Bytes) -> Result<Box<CaptureMessage>, MalformedBatch> {
    CaptureMessage::decode(encoded)
        .map(Box::new)
        .map_err(|_| MalformedBatch)
}

fn cumulative_ack(mut encoded: &[u8]) -> Result<Ack, MalformedBatch> {
    let (mut checkpoint, mut kind) = (Checkpoint::default(), AckKind::UpTo);
    while !encoded.is_empty() {
        match next(&mut encoded)? {
            (1, WireValue::Number(lsn)) => checkpoint.lsn = Lsn(lsn),
            (2, WireValue::Number(seq)) => {
                checkpoint.seq = u32::try_from(seq).map_err(|_| MalformedBatch)?;
            }
            (3, WireValue::Bytes([LAST_ROW])) => kind = AckKind::UpToRow(ALL_ROWS),
            (3, WireValue::Bytes(&[a, b, c, d])) => {
                kind = AckKind::UpToRow(u32::from_be_bytes([a, b, c, d]));
            }
            _ => {}
        }
    }
    Ok(Ack { checkpoint, kind })
}

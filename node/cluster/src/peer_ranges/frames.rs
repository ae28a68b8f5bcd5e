//! Zero-copy gRPC framing for the rows of a dump range.
//!
//! A rows message is sent as two buffers: a prefix that ends where the row bytes begin, and the row
//! bytes as they were read. Received data stays in the chunks it arrived in, and bytes within a
//! single chunk are sliced out without copying.
//!
//! The wire format is that of `OpenRangeAnswer`, so generated code can read and write it too. Nodes
//! of the previous version use generated code, which puts the row offsets (`places`) after the
//! bytes and uses frames of any size. This module does no I/O.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pgcapture_actors::dump::RowBatch;
use pgcapture_proto::peer::v1::{OpenRangeAnswer, open_range_answer};
use prost::{
    Message,
    encoding::{decode_varint, encode_varint, encoded_len_varint},
};

use super::wire;

/// The path of the gRPC method that streams the rows.
pub const OPEN_PATH: &str = "/pgcapture.peer.v1.PeerRanges/Open";

/// The gRPC message header: the compressed flag and the length.
const HEADER_BYTES: usize = 5;

/// The protobuf key of `OpenRangeAnswer.rows`.
const ROWS: u8 = 0x12;

/// The protobuf key of `OpenRangeAnswer.Rows.bytes`.
const BYTES: u8 = 0x0A;

/// The protobuf key of the packed field `OpenRangeAnswer.Rows.places`.
const PLACES: u8 = 0x12;

/// Encodes a message with its gRPC header.
#[must_use]
pub fn message(message: &impl Message) -> Bytes {
    let encoded = message.encode_to_vec();
    let mut frame = BytesMut::with_capacity(HEADER_BYTES + encoded.len());
    put_header(&mut frame, encoded.len());
    frame.extend_from_slice(&encoded);
    frame.freeze()
}

/// Encodes a rows message as two buffers: the prefix, and the row bytes, which are not copied.
#[must_use]
pub fn rows(batch: RowBatch) -> [Bytes; 2] {
    let RowBatch { bytes, rows } = batch;
    let field = |length: usize| 1 + encoded_len_varint(length as u64) + length;
    let of_row = |(offset, length): &(u32, u32)| {
        encoded_len_varint((*offset).into()) + encoded_len_varint((*length).into())
    };
    let spans_size = rows.iter().map(of_row).sum();
    let inner = field(spans_size) + field(bytes.len());
    let message = field(inner);
    let mut head = Vec::with_capacity(HEADER_BYTES + message - bytes.len());
    put_header(&mut head, message);
    put_key(&mut head, ROWS, inner);
    put_key(&mut head, PLACES, spans_size);
    for (offset, length) in rows {
        put_varint(&mut head, offset);
        put_varint(&mut head, length);
    }
    put_key(&mut head, BYTES, bytes.len());
    [head.into(), bytes]
}

/// The length always fits in 32 bits: a batch is cut far below 4 GiB, and no row is larger than 1
/// GiB.
fn put_header(frame: &mut impl BufMut, length: usize) {
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}

fn put_key(head: &mut Vec<u8>, key: u8, length: usize) {
    head.push(key);
    encode_varint(length as u64, head);
}

/// Writes a row's offset or length. This is a hot path, with two calls per row.
#[inline]
fn put_varint(head: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        // The low seven bits, with the continuation bit set.
        head.push((value & 0x7F) as u8 | 0x80);
        value >>= 7;
    }
    head.push(value as u8);
}

/// A decoded message from the node that reads a range.
#[derive(Debug)]
pub enum RangeResponse {
    Rows(RowBatch),
    /// Any message other than rows.
    Other(open_range_answer::Kind),
}

/// The received bytes are not a valid message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

/// A buffer of received bytes that are not decoded yet. It holds less than one message plus one
/// chunk. A message is smaller than 4 GiB because its length has 32 bits, and a rows message can be
/// as large as its largest row.
#[derive(Debug, Default)]
pub struct ReceiveBuffer(Chunks);

impl ReceiveBuffer {
    /// Appends a received chunk.
    pub fn push(&mut self, piece: Bytes) {
        self.0.push(piece);
    }

    /// Returns whether the buffer is empty, with no partial message left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.length == 0
    }

    /// Decodes and removes the next message, or returns `None` if it is still incomplete.
    ///
    /// # Errors
    ///
    /// After [`Malformed`], the rest of the stream cannot be decoded.
    pub fn take(&mut self) -> Result<Option<RangeResponse>, Malformed> {
        let Some(header) = self.0.peek_header() else {
            return Ok(None);
        };
        let [is_compressed, length @ ..] = header;
        if is_compressed != 0 {
            return Err(Malformed);
        }
        let length = u32::from_be_bytes(length) as usize;
        if self.0.length - HEADER_BYTES < length {
            return Ok(None);
        }
        self.0.advance(HEADER_BYTES);
        read(&self.0.split_to(length)).map(Some)
    }
}

fn read(message: &Chunks) -> Result<RangeResponse, Malformed> {
    if let Some(batch) = read_rows(message.clone()) {
        return is_inside(&batch)
            .then_some(RangeResponse::Rows(batch))
            .ok_or(Malformed);
    }
    // The fast path for rows does not apply, so fall back to the generated decoder.
    let response = OpenRangeAnswer::decode(message.clone()).map_err(|_| Malformed)?;
    match response.kind.ok_or(Malformed)? {
        open_range_answer::Kind::Rows(rows) => {
            let batch = wire::to_rows(rows).ok_or(Malformed)?;
            Ok(RangeResponse::Rows(batch))
        }
        kind @ (open_range_answer::Kind::OpenedAt(_)
        | open_range_answer::Kind::End(_)
        | open_range_answer::Kind::Failure(_)) => Ok(RangeResponse::Other(kind)),
    }
}

/// Decodes a rows message with its two fields in either order. Returns `None` for any other
/// message.
fn read_rows(mut message: Chunks) -> Option<RowBatch> {
    if message.chunk().first() != Some(&ROWS) {
        return None;
    }
    message.advance(1);
    if decode_varint(&mut message).ok()? != message.length as u64 {
        return None;
    }
    let mut batch = RowBatch::default();
    while message.has_remaining() {
        let key = message.get_u8();
        let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
        if length > message.length {
            return None;
        }
        match key {
            BYTES if batch.bytes.is_empty() => batch.bytes = message.copy_to_bytes(length),
            PLACES if batch.rows.is_empty() => {
                batch.rows = read_row_spans(&message.copy_to_bytes(length))?;
            }
            _ => return None,
        }
    }
    Some(batch)
}

fn read_row_spans(mut packed: &[u8]) -> Option<Vec<(u32, u32)>> {
    // Count the varints: only the last byte of each has the high bit clear.
    let count = packed.iter().filter(|byte| **byte < 0x80).count();
    let mut spans = Vec::with_capacity(count / 2);
    while !packed.is_empty() {
        let offset = u32::try_from(decode_varint(&mut packed).ok()?).ok()?;
        let length = u32::try_from(decode_varint(&mut packed).ok()?).ok()?;
        spans.push((offset, length));
    }
    Some(spans)
}

fn is_inside(batch: &RowBatch) -> bool {
    let most = batch.bytes.len() as u64;
    let mut spans = batch.rows.iter();
    spans.all(|(offset, length)| u64::from(*offset) + u64::from(*length) <= most)
}

/// A byte buffer made of the non-empty chunks in which the data arrived.
#[derive(Clone, Debug, Default)]
struct Chunks {
    pieces: VecDeque<Bytes>,
    length: usize,
}

impl Chunks {
    fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.length += piece.len();
            self.pieces.push_back(piece);
        }
    }

    fn peek_header(&self) -> Option<[u8; HEADER_BYTES]> {
        if self.length < HEADER_BYTES {
            return None;
        }
        let mut header = [0; HEADER_BYTES];
        let bytes = self.pieces.iter().flat_map(|piece| piece.iter());
        for (byte, found) in header.iter_mut().zip(bytes) {
            *byte = *found;
        }
        Some(header)
    }

    /// Splits off the first `length` bytes. The buffer must contain at least that many.
    fn split_to(&mut self, mut length: usize) -> Self {
        let mut first = Self::default();
        while length > 0
            && let Some(piece) = self.pieces.front_mut()
        {
            let piece = if piece.len() > length {
                piece.split_to(length)
            } else {
                self.pieces.pop_front().unwrap_or_default()
            };
            length -= piece.len();
            self.length -= piece.len();
            first.push(piece);
        }
        first
    }
}

impl Buf for Chunks {
    fn remaining(&self) -> usize {
        self.length
    }

    fn chunk(&self) -> &[u8] {
        self.pieces.front().map_or(&[], |piece| piece)
    }

    fn advance(&mut self, count: usize) {
        assert!(count <= self.length, "count exceeds the remaining bytes");
        drop(self.split_to(count));
    }

    /// Copies only if the bytes span several chunks.
    fn copy_to_bytes(&mut self, length: usize) -> Bytes {
        assert!(length <= self.length, "length exceeds the remaining bytes");
        let mut taken = self.split_to(length);
        if taken.pieces.len() <= 1 {
            return taken.pieces.pop_front().unwrap_or_default();
        }
        let mut whole = BytesMut::with_capacity(length);
        for piece in taken.pieces {
            whole.extend_from_slice(&piece);
        }
        whole.freeze()
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::peer::v1::{
        RangeFailure,
        open_range_answer::{End, Kind, Rows},
    };
    use proptest::prelude::*;

    use super::*;

    fn batch(lengths: &[usize]) -> RowBatch {
        let (mut bytes, mut rows) = (Vec::new(), Vec::new());
        for (nth, length) in lengths.iter().enumerate() {
            let span = [bytes.len(), *length].map(|number| u32::try_from(number).unwrap());
            rows.push((span[0], span[1]));
            bytes.resize(bytes.len() + length, u8::try_from(nth % 251).unwrap());
        }
        RowBatch {
            bytes: bytes.into(),
            rows,
        }
    }

    /// Encodes rows as nodes of the previous version do.
    fn old_form(batch: &RowBatch) -> Bytes {
        let places = batch.rows.iter();
        let rows = Rows {
            bytes: batch.bytes.clone(),
            places: places
                .flat_map(|(offset, length)| [*offset, *length])
                .collect(),
        };
        message(&OpenRangeAnswer {
            kind: Some(Kind::Rows(rows)),
        })
    }

    fn other(kind: Kind) -> Bytes {
        message(&OpenRangeAnswer { kind: Some(kind) })
    }

    /// Decodes `sent`, delivered in chunks of at most `most` bytes.
    fn receive(sent: &[u8], most: usize) -> Result<Vec<RangeResponse>, Malformed> {
        let (mut received, mut responses) = (ReceiveBuffer::default(), Vec::new());
        for piece in sent.chunks(most) {
            received.push(Bytes::copy_from_slice(piece));
            while let Some(response) = received.take()? {
                responses.push(response);
            }
        }
        assert!(received.is_empty());
        Ok(responses)
    }

    fn only_rows(responses: Vec<RangeResponse>) -> Vec<RowBatch> {
        let rows = responses.into_iter().map(|response| match response {
            RangeResponse::Rows(batch) => batch,
            RangeResponse::Other(kind) => panic!("{kind:?}"),
        });
        rows.collect()
    }

    proptest! {
        #[test]
        fn rows_decode_in_both_formats_when_split_at_any_byte(
            batches in proptest::collection::vec(
                proptest::collection::vec(0_usize..400, 0..40), 0..4),
            most in 1_usize..300,
        ) {
            let sent: Vec<_> = batches.iter().map(|lengths| batch(lengths)).collect();
            let mut stream = Vec::new();
            for batch in &sent {
                stream.extend_from_slice(&rows(batch.clone()).concat());
                stream.extend_from_slice(&old_form(batch));
            }
            let arrived = only_rows(receive(&stream, most).unwrap());
            let twice: Vec<_> = sent.iter().flat_map(|batch| [batch, batch]).cloned().collect();
            prop_assert_eq!(arrived, twice);
        }

        #[test]
        fn generated_code_decodes_the_output_of_the_custom_encoder(
            lengths in proptest::collection::vec(0_usize..400, 0..40),
        ) {
            let sent = batch(&lengths);
            let stream = rows(sent.clone()).concat();
            let read = OpenRangeAnswer::decode(&stream[HEADER_BYTES..]).unwrap();
            let Some(Kind::Rows(read)) = read.kind else {
                panic!("rows");
            };
            prop_assert_eq!(wire::to_rows(read).unwrap(), sent);
        }

        #[test]
        fn arbitrary_bytes_never_cause_a_panic(
            sent in proptest::collection::vec(any::<u8>(), 0..300),
            most in 1_usize..50,
        ) {
            let mut received = ReceiveBuffer::default();
            // A valid header, so that the random bytes are decoded as a complete message.
            received.push(Bytes::from(vec![0, 0, 0, 0, u8::try_from(sent.len() % 256).unwrap()]));
            for piece in sent.chunks(most) {
                received.push(Bytes::copy_from_slice(piece));
            }
            while let Ok(Some(_)) = received.take() {}
        }
    }

    #[test]
    fn contiguous_bytes_are_not_copied() {
        let sent = batch(&[100; 50]);
        let [head, bytes] = rows(sent.clone());
        assert_eq!(bytes.as_ptr(), sent.bytes.as_ptr());
        let mut received = ReceiveBuffer::default();
        received.push(head);
        assert!(received.take().unwrap().is_none());
        received.push(bytes);
        match received.take().unwrap() {
            Some(RangeResponse::Rows(arrived)) => {
                assert_eq!(arrived.bytes.as_ptr(), sent.bytes.as_ptr());
            }
            other => panic!("{other:?}"),
        }
        // The old format is not copied either if it arrives in one chunk.
        let old = old_form(&sent);
        let memory = old.as_ptr_range();
        received.push(old);
        match received.take().unwrap() {
            Some(RangeResponse::Rows(arrived)) => assert!(memory.contains(&arrived.bytes.as_ptr())),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn non_row_messages_round_trip() {
        let failure = RangeFailure {
            code: "PGC-E18".to_owned(),
            ..RangeFailure::default()
        };
        let kinds = [
            Kind::OpenedAt(30),
            Kind::End(End {}),
            Kind::Failure(failure),
        ];
        let sent: Vec<_> = kinds.iter().cloned().map(other).collect();
        for most in [1, 3, 1_000] {
            let arrived = receive(&sent.concat(), most).unwrap();
            let arrived = arrived.into_iter().map(|response| match response {
                RangeResponse::Other(kind) => kind,
                RangeResponse::Rows(batch) => panic!("{batch:?}"),
            });
            assert_eq!(arrived.collect::<Vec<_>>(), kinds);
        }
    }

    #[test]
    fn out_of_bounds_rows_and_compressed_messages_are_malformed() {
        let beyond = RowBatch {
            bytes: Bytes::from_static(b"abc"),
            rows: vec![(1, 3)],
        };
        assert_eq!(
            receive(&rows(beyond.clone()).concat(), 9).unwrap_err(),
            Malformed
        );
        assert_eq!(receive(&old_form(&beyond), 9).unwrap_err(), Malformed);
        let far = RowBatch {
            bytes: Bytes::from_static(b"abc"),
            rows: vec![(u32::MAX, u32::MAX)],
        };
        assert_eq!(receive(&rows(far).concat(), 9).unwrap_err(), Malformed);
        let mut compressed = rows(batch(&[3])).concat();
        compressed[0] = 1;
        assert_eq!(receive(&compressed, 9).unwrap_err(), Malformed);
        let empty = message(&OpenRangeAnswer { kind: None });
        assert_eq!(receive(&empty, 9).unwrap_err(), Malformed);
    }
}

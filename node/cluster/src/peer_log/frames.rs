//! Zero-copy gRPC framing for the responses of `PeerLog/ReadLog`.
//!
//! Generated code copies each message into a buffer, and keeps that buffer at its largest size for
//! as long as the stream is open. The wire format is that of `ReadLogAnswer`. This module does no
//! I/O.

use bytes::{BufMut as _, Bytes};
use pgcapture_proto::peer::v1::{ReadLogAnswer, read_log_answer::Kind};
use prost::{
    Message as _,
    encoding::{WireType, encode_key, encode_varint},
};

use crate::peer_ranges::frames::message;

/// The path of the gRPC method that streams the batches.
pub const READ_PATH: &str = "/pgcapture.peer.v1.PeerLog/ReadLog";

/// The field number of `ReadLogAnswer.batch`.
const BATCH: u32 = 3;

/// The field number of `LogBatch.entries`.
const ENTRIES: u32 = 1;

/// Entries up to this total size are copied into the message, because that costs less than a second HTTP/2 frame.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// Encodes a response with its gRPC header. The second buffer, if any, follows the first and shares
/// the memory of the batch's entries.
#[must_use]
pub fn encode(mut response: ReadLogAnswer) -> (Bytes, Option<Bytes>) {
    let length = response.encoded_len();
    let is_large =
        |kind: &mut Kind| matches!(kind, Kind::Batch(it) if it.entries.len() > COPIED_BYTES_MAX);
    let Some(Kind::Batch(mut batch)) = response.kind.take_if(is_large) else {
        return (message(&response), None);
    };
    let batch_length = batch.encoded_len();
    let entries = std::mem::take(&mut batch.entries);
    let mut head = vec![0];
    // The length fits in 32 bits: batches are limited to far less than 4 GiB, and a row to 1 GiB.
    head.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    head.extend(response.encode_to_vec());
    put_key(&mut head, BATCH, batch_length);
    head.extend(batch.encode_to_vec());
    put_key(&mut head, ENTRIES, entries.len());
    (head.into(), Some(entries))
}

fn put_key(head: &mut Vec<u8>, field: u32, length: usize) {
    encode_key(field, WireType::LengthDelimited, head);
    encode_varint(length as u64, head);
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::peer::v1::{LogBatch, LogName};

    use super::*;

    #[test]
    fn generated_code_decodes_a_batch_whose_entries_were_not_copied() {
        for length in [0, COPIED_BYTES_MAX, COPIED_BYTES_MAX + 1, 3 << 20] {
            let entries = Bytes::from(vec![7; length]);
            let response = ReadLogAnswer {
                log: Some(LogName::default()),
                kind: Some(Kind::Batch(LogBatch {
                    entries: entries.clone(),
                    entry_count: 2,
                    ..LogBatch::default()
                })),
            };
            let (head, rest) = encode(response.clone());
            let shared = (length > COPIED_BYTES_MAX).then_some(entries.as_ptr());
            assert_eq!(rest.as_ref().map(|it| it.as_ptr()), shared);
            let sent = [head, rest.unwrap_or_default()].concat();
            assert_eq!(sent[..5], message(&response)[..5]);
            assert_eq!(ReadLogAnswer::decode(&sent[5..]).unwrap(), response);
        }
    }
}

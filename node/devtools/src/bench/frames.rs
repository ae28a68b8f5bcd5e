//! A minimal Capture client that parses and builds gRPC frames directly.
//!
//! The benchmark consumer must be cheaper than the node that it measures. It reads only the bytes
//! needed for an acknowledgement and builds no protobuf values.

use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, StreamBody};
use pgcapture_proto::pgcapture::{CaptureInit, CaptureRequest, capture_request};
use prost::{Message as _, encoding::decode_varint};
use prost_types::{Struct, Value};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Status,
    body::Body,
    transport::{Channel, Endpoint},
};
use tower::{Service as _, ServiceExt as _};

/// HTTP/2 flow-control windows sized for high throughput.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Allows HTTP/2 frames as large as a batch, as our client crate does.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Capacity of the outgoing acknowledgement queue. Each entry holds the acknowledgements for one
/// read.
pub(super) const ACKS_QUEUE_MAX: usize = 64;

/// A stream that delivers nothing for this long is considered stalled.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The gRPC frame header: compression flag and length.
const HEADER_BYTES: usize = 5;

/// The protobuf tag of `CaptureMessage.checkpoint`, `CaptureBatch.messages` and `CaptureAck.checkpoint`.
const FIELD_1: u8 = 0x0a;

/// The protobuf tag of `CaptureMessage.batch`.
const BATCH: u8 = 0x42;

/// The protobuf tag of `CaptureRequest.ack`.
const ACK: u8 = 0x12;

/// The protobuf encoding of `CaptureAck.cumulative = true`.
const CUMULATIVE: [u8; 2] = [0x18, 1];

pub(super) async fn connect(address: &str) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .tcp_nodelay(true);
    endpoint.connect().await.context("connect to the node")
}

/// An open Capture stream.
#[derive(Debug)]
pub(super) struct Stream {
    requests: mpsc::Sender<Bytes>,
    body: Body,
    received: BytesMut,
}

impl Stream {
    pub(super) async fn open(mut channel: Channel, init: &CaptureRequest) -> anyhow::Result<Self> {
        let (requests, outbound) = mpsc::channel(ACKS_QUEUE_MAX);
        requests.send(request(init)).await?;
        let frames = ReceiverStream::new(outbound)
            .map(|bytes| Ok::<_, Status>(http_body::Frame::data(bytes)));
        let request = http::Request::post("/pgcapture.DBLogGateway/Capture")
            .header(http::header::CONTENT_TYPE, "application/grpc")
            .header(http::header::TE, "trailers")
            .body(Body::new(StreamBody::new(frames)))?;
        let response = channel.ready().await?.call(request).await?;
        if let Some(status) = Status::from_header_map(response.headers()) {
            bail!("the node rejected the request: {status}");
        }
        Ok(Self {
            requests,
            body: response.into_body(),
            received: BytesMut::new(),
        })
    }

    /// Reads more data, after which [`Self::next`] may return messages.
    pub(super) async fn receive(&mut self) -> anyhow::Result<()> {
        let frame = timeout(IDLE_TIMEOUT, self.body.frame()).await;
        let frame = frame.context("timed out waiting for a message on the stream")?;
        let frame = frame.context("the stream ended")??;
        if let Some(trailers) = frame.trailers_ref() {
            let status = Status::from_header_map(trailers);
            bail!("the node ended the stream: {status:?}");
        }
        if let Some(data) = frame.data_ref() {
            self.received.extend_from_slice(data);
        }
        Ok(())
    }

    /// Returns the next buffered message, if it is complete.
    pub(super) fn next(&mut self) -> Option<Bytes> {
        next_message(&mut self.received)
    }

    /// Waits for the next message.
    pub(super) async fn message(&mut self) -> anyhow::Result<Bytes> {
        loop {
            if let Some(message) = self.next() {
                return Ok(message);
            }
            self.receive().await?;
        }
    }

    /// Acknowledges a single message.
    pub(super) async fn acknowledge(&mut self, delivered: Delivered<'_>) -> anyhow::Result<()> {
        let mut ack = BytesMut::new();
        delivered.acknowledge(&mut ack);
        self.send(ack.freeze()).await
    }

    /// Sends acknowledgements.
    pub(super) async fn send(&mut self, acks: Bytes) -> anyhow::Result<()> {
        self.requests.send(acks).await.context("the stream ended")
    }
}

/// A delivered message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Delivered<'a> {
    /// The encoded checkpoint of the message, or of the last message in a batch.
    pub(super) checkpoint: &'a [u8],
    /// Number of changes in the message.
    pub(super) changes: u64,
    pub(super) is_batch: bool,
}

impl Delivered<'_> {
    /// Appends the frame that acknowledges this message.
    pub(super) fn acknowledge(&self, out: &mut BytesMut) {
        let length = u8::try_from(self.checkpoint.len()).unwrap_or(u8::MAX);
        let more: &[u8] = if self.is_batch { &CUMULATIVE } else { &[] };
        let ack = 2 + length + if self.is_batch { 2 } else { 0 };
        out.put_u8(0);
        out.put_u32(u32::from(ack) + 2);
        out.put_slice(&[ACK, ack, FIELD_1, length]);
        out.put_slice(self.checkpoint);
        out.put_slice(more);
    }

    /// Returns LSN and sequence number.
    pub(super) fn position(&self) -> anyhow::Result<(u64, u64)> {
        let mut rest = self.checkpoint;
        let mut position = (0, 0);
        while rest.has_remaining() {
            match decode_varint(&mut rest)? {
                0x08 => position.0 = decode_varint(&mut rest)?,
                0x10 => position.1 = decode_varint(&mut rest)?,
                _ => break,
            }
        }
        Ok(position)
    }
}

/// Removes the next complete message from the buffer.
fn next_message(received: &mut BytesMut) -> Option<Bytes> {
    let mut header = received.get(1..HEADER_BYTES)?;
    let length = usize::try_from(header.get_u32()).ok()?;
    if received.len() < HEADER_BYTES + length {
        return None;
    }
    received.advance(HEADER_BYTES);
    Some(received.split_to(length).freeze())
}

/// Extracts the checkpoint and change count from an encoded `CaptureMessage`.
pub(super) fn parse_message(message: &[u8]) -> anyhow::Result<Delivered<'_>> {
    match message.split_first() {
        Some((&FIELD_1, mut rest)) => Ok(Delivered {
            checkpoint: take(&mut rest)?,
            changes: 1,
            is_batch: false,
        }),
        Some((&BATCH, mut rest)) => {
            let mut batch = take(&mut rest)?;
            let (mut changes, mut last) = (0, &[][..]);
            while let Some((&FIELD_1, mut rest)) = batch.split_first() {
                last = take(&mut rest)?;
                batch = rest;
                changes += 1;
            }
            let last = parse_message(last)?;
            Ok(Delivered {
                changes,
                is_batch: true,
                ..last
            })
        }
        _ => bail!("a message without a checkpoint"),
    }
}

fn take<'a>(rest: &mut &'a [u8]) -> anyhow::Result<&'a [u8]> {
    let length = usize::try_from(decode_varint(rest)?)?;
    let (taken, after) = rest
        .split_at_checked(length)
        .context("a message is truncated")?;
    *rest = after;
    Ok(taken)
}

/// Returns the request that opens a stream.
pub(super) fn init(uri: &str, parameters: Vec<(&'static str, Value)>) -> CaptureRequest {
    let fields = parameters.into_iter();
    CaptureRequest {
        r#type: Some(capture_request::Type::Init(CaptureInit {
            uri: uri.to_owned(),
            parameters: Some(Struct {
                fields: fields
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect(),
            }),
        })),
    }
}

/// Encodes a request as a gRPC frame.
fn request(request: &CaptureRequest) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(0);
    out.put_u32(u32::try_from(request.encoded_len()).unwrap_or(u32::MAX));
    out.put_slice(&request.encode_to_vec());
    out.freeze()
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::pgcapture::{CaptureBatch, CaptureMessage, Change, Checkpoint};

    use super::*;

    fn message(seq: u32) -> CaptureMessage {
        CaptureMessage {
            checkpoint: Some(Checkpoint {
                lsn: 0x1_0000_0000,
                seq,
                ..Checkpoint::default()
            }),
            change: Some(Change::default()),
            ..CaptureMessage::default()
        }
    }

    fn acknowledged(delivered: Delivered<'_>) -> (u32, bool) {
        let mut out = BytesMut::new();
        delivered.acknowledge(&mut out);
        let frame = next_message(&mut out).unwrap();
        assert!(out.is_empty());
        match CaptureRequest::decode(frame).unwrap().r#type {
            Some(capture_request::Type::Ack(ack)) => (ack.checkpoint.unwrap().seq, ack.cumulative),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_single_message_is_acknowledged_by_its_checkpoint() {
        let bytes = message(7).encode_to_vec();
        let delivered = parse_message(&bytes).unwrap();
        assert_eq!(delivered.changes, 1);
        assert_eq!(delivered.position().unwrap(), (0x1_0000_0000, 7));
        assert_eq!(acknowledged(delivered), (7, false));
    }

    #[test]
    fn a_batch_is_acknowledged_by_its_last_checkpoint() {
        let batch = CaptureMessage {
            batch: Some(CaptureBatch {
                messages: vec![message(1), message(2)],
            }),
            ..CaptureMessage::default()
        };
        let bytes = batch.encode_to_vec();
        let delivered = parse_message(&bytes).unwrap();
        assert_eq!(delivered.changes, 2);
        assert_eq!(acknowledged(delivered), (2, true));
    }

    #[test]
    fn a_partial_frame_yields_no_message() {
        let mut received = BytesMut::from(&request(&init("u", Vec::new()))[..4]);
        assert_eq!(next_message(&mut received), None);
    }
}

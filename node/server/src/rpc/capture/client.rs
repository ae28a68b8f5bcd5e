//! The request side of a Capture stream that may be forwarded to another node.
//!
//! The client's first bytes are buffered until the serving node is known, so that the stream can be
//! offered to several nodes in turn. Once any later bytes have been forwarded, the stream is bound
//! to that node.

use std::{
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
};

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame};
use http_body_util::BodyExt as _;
use pgcapture_proto::pgcapture::{CaptureInit, CaptureRequest, capture_request};
use prost::Message as _;
use tonic::{Status, body::Body};

use crate::rpc::codec::{CaptureRequests, FRAME_HEADER_BYTES, first_frame};

/// A request stream: the bytes received so far and the rest of the body.
#[derive(Debug)]
pub(super) struct Client {
    sent: BytesMut,
    body: Body,
}

impl Client {
    pub(super) fn new(body: Body) -> Self {
        Self {
            sent: BytesMut::new(),
            body,
        }
    }

    /// Reads the init message. Returns `None` if the stream starts with anything else, which the
    /// gateway then rejects.
    pub(super) async fn init(&mut self) -> Option<CaptureInit> {
        loop {
            if let Some(frame) = first_frame(&self.sent).ok()? {
                let request = CaptureRequest::decode(frame).ok()?;
                return match request.r#type {
                    Some(capture_request::Type::Init(init)) => Some(init),
                    Some(capture_request::Type::Ack(_) | capture_request::Type::Credit(_))
                    | None => None,
                };
            }
            let frame = self.body.frame().await?.ok()?;
            if let Some(data) = frame.data_ref() {
                self.sent.extend_from_slice(data);
            }
        }
    }

    /// Replaces the buffered init message.
    pub(super) fn replace_init(&mut self, init: CaptureInit) {
        let Ok(Some(before)) = first_frame(&self.sent) else {
            return;
        };
        let rest = self.sent.split_off(FRAME_HEADER_BYTES + before.len());
        let request = CaptureRequest {
            r#type: Some(capture_request::Type::Init(init)),
        };
        self.sent.clear();
        self.sent.put_u8(0);
        self.sent.put_u32(request.encoded_len() as u32);
        self.sent.extend_from_slice(&request.encode_to_vec());
        self.sent.unsplit(rest);
    }

    /// Returns the request stream, starting from the first request.
    pub(super) fn requests(self) -> CaptureRequests {
        CaptureRequests::after(self.sent, self.body)
    }

    pub(super) fn share(self) -> SharedClient {
        SharedClient {
            half: Arc::new(Mutex::new(Half {
                sent: self.sent.freeze(),
                body: Some(self.body),
                turn: 0,
                has_more: false,
            })),
        }
    }
}

/// A request stream that can be offered to one node at a time.
#[derive(Clone, Debug)]
pub(super) struct SharedClient {
    half: Arc<Mutex<Half>>,
}

#[derive(Debug)]
struct Half {
    sent: Bytes,
    /// `None` once the stream is served locally.
    body: Option<Body>,
    /// Incremented on each offer. Only the latest offer may read.
    turn: u64,
    /// Data after `sent` has been forwarded.
    has_more: bool,
}

impl SharedClient {
    /// Returns a body for the next node, and ends the body of the previous offer.
    pub(super) fn offer(&self) -> OfferedBody {
        let mut half = self.lock();
        half.turn += 1;
        OfferedBody {
            turn: half.turn,
            client: self.clone(),
            has_started: false,
        }
    }

    /// Returns whether the stream can still be replayed to another node from the start.
    pub(super) fn is_replayable(&self) -> bool {
        let half = self.lock();
        !half.has_more && half.body.is_some()
    }

    /// Takes the stream back to serve it locally. Returns `None` on later calls.
    pub(super) fn take(&self) -> Option<Client> {
        let mut half = self.lock();
        half.turn += 1;
        let body = half.body.take()?;
        Some(Client {
            sent: BytesMut::from(&half.sent[..]),
            body,
        })
    }

    /// Ignores lock poisoning. Only the body can panic under the lock, and that ends the stream
    /// anyway.
    fn lock(&self) -> MutexGuard<'_, Half> {
        self.half.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The client's unmodified request bytes, as offered to one node.
#[derive(Debug)]
pub(super) struct OfferedBody {
    client: SharedClient,
    turn: u64,
    has_started: bool,
}

impl HttpBody for OfferedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let client = self.client.clone();
        let mut half = client.lock();
        if half.turn != self.turn {
            return Poll::Ready(None);
        }
        if !std::mem::replace(&mut self.has_started, true) {
            return Poll::Ready(Some(Ok(Frame::data(half.sent.clone()))));
        }
        let Some(body) = &mut half.body else {
            return Poll::Ready(None);
        };
        let frame = std::task::ready!(Pin::new(body).poll_frame(cx));
        half.has_more = true;
        Poll::Ready(frame)
    }
}

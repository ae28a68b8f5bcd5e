//! Streams the rows of one dump range from the node that reads it.
//!
//! Responses are decoded by [`super::frames`], so data that arrives in one chunk is passed on
//! without a copy. Credit is returned only after a batch has been passed on. A stalled consumer
//! therefore holds at most one window on this node, and back-pressure pauses the read from the dump
//! source. A broken stream is reported as a failure of the reading node, so that another node reads
//! the range.

use std::future::poll_fn;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{HeaderValue, Method, Uri, Version, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use pgcapture_actors::dump::{
    DumpError, OpenedRange, ROW_BATCHES_WAITING_MAX, RangeMemory, ReadRequest, RowEvent, send_rows,
};
use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::peer::v1::{
    OpenRange, OpenRangeRequest, open_range_answer, open_range_request,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::TaskTracker;
use tonic::{Status, body::Body};
use tower::Service as _;

use super::{
    context::RangesContext,
    frames::{self, OPEN_PATH, RangeResponse, ReceiveBuffer},
    wire,
};
use crate::{
    peer_log::credit::{OwedCredit, READ_WINDOW_BYTES},
    peers::PeerChannel,
};

/// The capacity of the queue of outgoing credits.
const REQUESTS_WAITING_MAX: usize = 8;

/// Opens a range on the node that its ticket names. That node waits if its dump source lags.
/// `calls` owns the task that receives the rows, which ends with the range.
pub(super) async fn open(
    context: &RangesContext,
    order: ReadRequest,
    calls: &TaskTracker,
) -> Result<OpenedRange, DumpError> {
    let node = order.ticket.node.clone();
    let unavailable = |why: &str| wire::reader_unavailable(&node, why);
    let channel = context.peers.channel(&order.ticket.address);
    let channel = channel.map_err(|error| unavailable(&error.to_string()))?;
    let (requests, outbound) = mpsc::channel(REQUESTS_WAITING_MAX);
    let open = request(open_range_request::Kind::Open(OpenRange {
        cluster: context.cluster.clone(),
        ticket: Some(wire::ticket(&order.ticket)),
        at_least: order.at_least.0,
        credit: READ_WINDOW_BYTES,
    }));
    if requests.try_send(open).is_err() {
        return Err(wire::unavailable("the newly created request queue is full"));
    }
    let body = call(channel, outbound)
        .await
        .map_err(|why| unavailable(&why))?;
    let mut responses = ResponseStream {
        node,
        body,
        received: ReceiveBuffer::default(),
    };
    let at = match responses.next().await? {
        RangeResponse::Other(open_range_answer::Kind::OpenedAt(at)) => Lsn(at),
        RangeResponse::Other(open_range_answer::Kind::Failure(failure)) => {
            return Err(wire::to_error(&failure));
        }
        RangeResponse::Rows(_) | RangeResponse::Other(_) => {
            return Err(wire::unavailable(wire::MALFORMED));
        }
    };
    let (events, rows) = mpsc::channel(ROW_BATCHES_WAITING_MAX);
    let memory = RangeMemory::new(context.memory.clone());
    calls.spawn(forward_rows(responses, requests, events, order, memory));
    Ok(OpenedRange { at, rows })
}

/// Forwards rows until the range ends, the receiver is dropped or the ticket becomes invalid. In
/// the last case the channel closes without an end marker.
async fn forward_rows(
    mut responses: ResponseStream,
    requests: mpsc::Sender<Bytes>,
    events: mpsc::Sender<RowEvent>,
    order: ReadRequest,
    memory: RangeMemory,
) {
    let ReadRequest { stop, on_read, .. } = order;
    let mut owed = OwedCredit::default();
    loop {
        let response = tokio::select! {
            response = responses.next() => response,
            () = events.closed() => return,
            () = stop.cancelled() => return,
        };
        let batch = match response {
            Ok(RangeResponse::Rows(batch)) => batch,
            Ok(RangeResponse::Other(open_range_answer::Kind::End(_))) => {
                // Run both concurrently, because the consumer may be slow and the leader may be
                // unreachable.
                let (reported, ()) = tokio::join!(events.send(RowEvent::End), on_read);
                return drop(reported);
            }
            Ok(RangeResponse::Other(open_range_answer::Kind::Failure(failure))) => {
                let failed = RowEvent::Failed(wire::to_error(&failure));
                return drop(events.send(failed).await);
            }
            Ok(RangeResponse::Other(_)) => continue,
            Err(error) => return drop(events.send(RowEvent::Failed(error)).await),
        };
        let length = batch.bytes.len();
        let sent = tokio::select! {
            sent = send_rows(&events, batch, &memory) => sent,
            () = stop.cancelled() => false,
        };
        if !sent {
            return;
        }
        owed.take(length);
        if let Some(portion) = owed.portion() {
            let credit = request(open_range_request::Kind::Credit(portion));
            if requests.try_send(credit).is_ok() {
                owed.granted(portion);
            }
        }
    }
}

fn request(kind: open_range_request::Kind) -> Bytes {
    frames::message(&OpenRangeRequest { kind: Some(kind) })
}

/// Starts the gRPC call and waits for the response headers.
async fn call(mut channel: PeerChannel, requests: mpsc::Receiver<Bytes>) -> Result<Body, String> {
    let sent = ReceiverStream::new(requests).map(|bytes| Ok::<_, Status>(Frame::data(bytes)));
    let mut request = http::Request::new(Body::new(StreamBody::new(sent)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(OPEN_PATH);
    *request.version_mut() = Version::HTTP_2;
    let headers = request.headers_mut();
    let grpc = HeaderValue::from_static("application/grpc");
    headers.insert(header::CONTENT_TYPE, grpc);
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    let response = async {
        poll_fn(|cx| channel.poll_ready(cx)).await?;
        channel.call(request).await
    };
    let response = response.await.map_err(|error| error.to_string())?;
    let (head, body) = response.into_parts();
    match Status::from_header_map(&head.headers) {
        Some(status) => Err(status.message().to_owned()),
        None => Ok(Body::new(body)),
    }
}

/// The response stream from the node that reads a range.
struct ResponseStream {
    node: String,
    body: Body,
    received: ReceiveBuffer,
}

impl ResponseStream {
    /// Cancellation-safe.
    async fn next(&mut self) -> Result<RangeResponse, DumpError> {
        loop {
            match self.received.take() {
                Ok(Some(response)) => return Ok(response),
                Ok(None) => {}
                Err(frames::Malformed) => return Err(wire::unavailable(wire::MALFORMED)),
            }
            let why = match self.body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(piece) => {
                        self.received.push(piece);
                        continue;
                    }
                    Err(frame) => end_reason(frame.trailers_ref()),
                },
                Some(Err(status)) => status.message().to_owned(),
                None => end_reason(None),
            };
            return Err(wire::reader_unavailable(&self.node, &why));
        }
    }
}

/// Returns the reason why a stream ended, from its trailers.
fn end_reason(trailers: Option<&http::HeaderMap>) -> String {
    let status = trailers.and_then(Status::from_header_map);
    let message = status.map(|status| status.message().to_owned());
    let message = message.filter(|message| !message.is_empty());
    message.unwrap_or_else(|| "the node closed the row stream".to_owned())
}

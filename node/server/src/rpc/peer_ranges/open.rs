//! Zero-copy implementation of `PeerRanges/Open`, without generated code.
//!
//! Each batch is sent as a header followed by the reader's shared buffer. All other methods go to
//! the generated server.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{Stream, future::BoxFuture, stream};
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use pgcapture_cluster::peer_ranges::{OPEN_PATH, frames as encoded, wire};
use pgcapture_proto::peer::v1::{
    OpenRangeAnswer, OpenRangeRequest, open_range_answer::Kind,
    peer_ranges_server::PeerRangesServer,
};
use tonic::{Status, Streaming, body::Body, server::NamedService};
use tower::Service;

use super::{
    PeerRangesService, SERVICE_NAME,
    controller::Controller,
    reading::{RangeItem, Reading},
};
use crate::rpc::{codec::decode_requests, trailers};

/// The `PeerRanges` server with the custom `Open` method. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RangesServer {
    controller: Arc<Controller>,
    others: PeerRangesServer<PeerRangesService>,
}

impl RangesServer {
    #[must_use]
    pub fn new(service: PeerRangesService) -> Self {
        Self {
            controller: Arc::clone(&service.controller),
            others: PeerRangesServer::new(service),
        }
    }
}

impl NamedService for RangesServer {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<http::Request<Body>> for RangesServer {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != OPEN_PATH {
            return self.others.call(request);
        }
        let controller = Arc::clone(&self.controller);
        Box::pin(async move {
            let requests = decode_requests(request.into_body());
            let body = Body::new(StreamBody::new(frames(&controller, requests).await));
            let mut response = http::Response::new(body);
            let grpc = HeaderValue::from_static("application/grpc");
            response.headers_mut().insert(header::CONTENT_TYPE, grpc);
            Ok(response)
        })
    }
}

/// Opens a range and returns the response frames, which start once the range is open.
async fn frames(
    controller: &Controller,
    requests: Streaming<OpenRangeRequest>,
) -> impl Stream<Item = Result<Frame<Bytes>, Infallible>> + Send + use<> {
    let (first, reading) = match Reading::open(controller, requests).await {
        Ok(reading) => (Kind::OpenedAt(reading.at().0), Some(reading)),
        Err(error) => (Kind::Failure(wire::failure(&error)), None),
    };
    let stage = Stage::Sending(other(first), reading.map(Box::new));
    stream::unfold(stage, |stage| async move {
        let (frame, rest) = stage.next().await?;
        Some((Ok(frame), rest))
    })
}

fn other(kind: Kind) -> Bytes {
    encoded::message(&OpenRangeAnswer { kind: Some(kind) })
}

/// State of the response stream.
enum Stage {
    /// Send these bytes, then continue with the range if there is one.
    Sending(Bytes, Option<Box<Reading>>),
    Reading(Box<Reading>),
    /// Send the trailers.
    Trailers,
    Ended,
}

impl Stage {
    async fn next(self) -> Option<(Frame<Bytes>, Self)> {
        let after = |reading: Option<Box<Reading>>| reading.map_or(Self::Trailers, Self::Reading);
        match self {
            Self::Sending(bytes, reading) => Some((Frame::data(bytes), after(reading))),
            Self::Reading(mut reading) => match reading.next().await {
                Some(RangeItem::Rows(batch)) => {
                    let [head, bytes] = encoded::rows(batch);
                    Some((Frame::data(head), Self::Sending(bytes, Some(reading))))
                }
                Some(RangeItem::Last(kind)) => Some((Frame::data(other(kind)), Self::Trailers)),
                None => Some((end(), Self::Ended)),
            },
            Self::Trailers => Some((end(), Self::Ended)),
            Self::Ended => None,
        }
    }
}

fn end() -> Frame<Bytes> {
    Frame::trailers(trailers(&Status::ok("")))
}

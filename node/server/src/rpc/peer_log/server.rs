//! Serves `PeerLog`, and sends the batches of `ReadLog` without a copy.
//!
//! A batch therefore counts against the memory budget until the connection has written it. All
//! other methods go to the generated server.

use std::{
    convert::Infallible,
    task::{Context, Poll},
};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use http::{HeaderValue, header};
use http_body::Frame;
use http_body_util::StreamBody;
use pgcapture_cluster::peer_log::frames::{READ_PATH, encode};
use pgcapture_proto::peer::v1::peer_log_server::{self, PeerLog, PeerLogServer};
use tonic::{Request, Status, body::Body, server::NamedService};
use tower::Service;

use crate::rpc::{codec::decode_requests, trailers};

/// The `PeerLog` server with the custom `ReadLog` method. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LogServer<T> {
    service: T,
    others: PeerLogServer<T>,
}

impl<T: Clone> LogServer<T> {
    #[must_use]
    pub fn new(service: T) -> Self {
        Self {
            others: PeerLogServer::new(service.clone()),
            service,
        }
    }
}

impl<T> NamedService for LogServer<T> {
    const NAME: &'static str = peer_log_server::SERVICE_NAME;
}

impl<T: PeerLog + Clone> Service<http::Request<Body>> for LogServer<T> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path() != READ_PATH {
            return self.others.call(request);
        }
        let service = self.service.clone();
        Box::pin(async move {
            let requests = Request::new(decode_requests(request.into_body()));
            let responses = match service.read_log(requests).await {
                Ok(responses) => responses.into_inner(),
                Err(status) => return Ok(status.into_http()),
            };
            let frames = responses.flat_map(|response| {
                let (first, second) = match response.map(encode) {
                    Ok((head, entries)) => (Frame::data(head), entries.map(Frame::data)),
                    Err(status) => (Frame::trailers(trailers(&status)), None),
                };
                stream::iter([Some(first), second].into_iter().flatten())
            });
            let end = stream::iter([Frame::trailers(trailers(&Status::ok("")))]);
            let body = StreamBody::new(frames.chain(end).map(Ok::<_, Infallible>));
            let mut response = http::Response::new(Body::new(body));
            let grpc = HeaderValue::from_static("application/grpc");
            response.headers_mut().insert(header::CONTENT_TYPE, grpc);
            Ok(response)
        })
    }
}

//! Middleware that authorizes each call, and terminates it when its grant is revoked.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, header::AUTHORIZATION};
use http_body::{Body as HttpBody, Frame, SizeHint};
use pgcapture_engine::codes;
use pgcapture_proto::status::status;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;

use super::{Admitted, Guard, InProcess};
use crate::{acceptor::Caller, rpc::trailers};

/// A service wrapped by the guard.
#[derive(Clone, Debug)]
pub(crate) struct Guarded<S> {
    service: S,
    guard: Guard,
}

impl Guard {
    /// Wraps `service` with this guard.
    pub(crate) fn wrap<S>(&self, service: S) -> Guarded<S> {
        Guarded {
            service,
            guard: self.clone(),
        }
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let unknown = Caller::default();
        let caller = request.extensions().get::<Caller>().unwrap_or(&unknown);
        let token = request.headers().get(AUTHORIZATION);
        let path = request.uri().path();
        let admitted = match request.extensions().get::<InProcess>() {
            None => self.guard.admit(path, caller, token),
            Some(InProcess::Client(token)) => self.guard.admit_hashed(path, caller, *token),
            Some(InProcess::Node) => Ok(Admitted::fully(false)),
        };
        let admitted = match admitted {
            Ok(admitted) => admitted,
            Err(rejection) => return Box::pin(std::future::ready(Ok(rejection.into_http()))),
        };
        let revoked = admitted.revoked.clone();
        request.extensions_mut().insert(admitted);
        // Services see only the headers, but some need the host name that the client dialled.
        if let Some(authority) = request.uri().authority().cloned() {
            request.extensions_mut().insert(authority);
        }
        let response = self.service.call(request);
        let Some(revoked) = revoked else {
            return Box::pin(response);
        };
        Box::pin(async move {
            let until = revoked.clone();
            tokio::select! {
                response = response => response.map(|it| it.map(|body| Body::new(Revocable::new(body, until)))),
                () = revoked.cancelled() => Ok(revoked_status().into_http()),
            }
        })
    }
}

fn revoked_status() -> Status {
    let denied = &codes::node::DENIED;
    let what = "the authorization for this call was revoked or has expired";
    status(denied.code, what, denied.next)
}

/// A response body that ends when the caller's grant is revoked.
struct Revocable {
    body: Body,
    revoked: CancellationToken,
    /// Wakes the task that is waiting for the next frame.
    waiting: Pin<Box<WaitForCancellationFutureOwned>>,
    has_ended: bool,
}

impl Revocable {
    fn new(body: Body, revoked: CancellationToken) -> Self {
        Self {
            body,
            waiting: Box::pin(revoked.clone().cancelled_owned()),
            revoked,
            has_ended: false,
        }
    }

    fn end(&mut self) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.has_ended = true;
        // Dropping the inner body stops the call's handler.
        self.body = Body::empty();
        let trailers: HeaderMap = trailers(&revoked_status());
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}

impl HttpBody for Revocable {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if self.revoked.is_cancelled() {
            return self.end();
        }
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(frame) => Poll::Ready(frame),
            Poll::Pending if self.waiting.as_mut().poll(cx).is_ready() => self.end(),
            Poll::Pending => Poll::Pending,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.body.is_end_stream()
    }

    // The response may end before the inner body does, so its size is unknown.
    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

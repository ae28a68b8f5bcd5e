//! Forwards a Capture stream to the node that owns its subscription.
//!
//! Bytes pass through unchanged in both directions. The owner enforces deadlines and produces
//! errors.
//!
//! If the owner fails or loses ownership before anything was delivered, the stream switches to the
//! new owner transparently. After a delivery, the client holds messages that the next owner does
//! not know about. The stream then ends with UNAVAILABLE (`PGC-G19`) and the client reconnects.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use http_body::{Body as HttpBody, Frame};
use pgcapture_actors::cursors::SubscriptionId;
use pgcapture_cluster::{owners::OwnerError, peers::Peers};
use pgcapture_engine::{backoff::Backoff, codes};
use pgcapture_proto::status::{CODE_KEY, status};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Status, body::Body};
use tower::Service as _;

use super::{
    call::{CAPTURE_PATH, FORWARDED_KEY, TIMEOUT_KEY},
    client::SharedClient,
};
use crate::rpc::trailers;

/// Initial back-off before retrying the owner.
const RETRY_FIRST: Duration = Duration::from_millis(20);

/// Maximum back-off.
const RETRY_MAX: Duration = Duration::from_millis(250);

/// Attempts on an owner that is unreachable but has not refused the connection, about two seconds
/// in total. After that, the owner is considered down.
const UNREACHABLE_ATTEMPTS_MAX: u32 = 6;

/// Maximum attempts across all nodes, after which the client must reconnect. With the back-off,
/// they outlast the time that an owner needs to release its subscriptions at shutdown.
const ATTEMPTS_MAX: u32 = 20;

/// Timeout for response headers. A node sends them before doing any work, so a node that misses
/// this timeout on a live connection is not serving.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a node failed to serve a stream before anything was delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rpc) enum ForwardFailure {
    /// The node refuses connections, so its process is down.
    Refused,
    /// The node is unreachable, or the connection broke.
    Unreachable,
    /// The node reports that it is not the owner, or is about to release the subscription.
    NotOwner,
}

/// The action to take after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::rpc) enum RetryAction {
    /// Claim ownership from the failed node.
    Replace,
    /// Back off, then look up the owner again.
    Pause(Duration),
    /// Return an error to the client.
    Fail,
}

/// Retry state of one stream.
#[derive(Debug)]
pub(in crate::rpc) struct Attempts {
    backoff: Backoff,
    count: u32,
    unreachable: u32,
}

impl Attempts {
    pub(in crate::rpc) const fn new() -> Self {
        Self {
            backoff: Backoff::new(RETRY_FIRST, RETRY_MAX),
            count: 0,
            unreachable: 0,
        }
    }

    pub(in crate::rpc) fn on_lost(&mut self, lost: ForwardFailure, jitter: f64) -> RetryAction {
        self.count += 1;
        if self.count > ATTEMPTS_MAX {
            return RetryAction::Fail;
        }
        match lost {
            ForwardFailure::Refused => return RetryAction::Replace,
            ForwardFailure::Unreachable => self.unreachable += 1,
            ForwardFailure::NotOwner => self.unreachable = 0,
        }
        if self.unreachable >= UNREACHABLE_ATTEMPTS_MAX {
            self.unreachable = 0;
            return RetryAction::Replace;
        }
        RetryAction::Pause(self.backoff.next_delay(jitter))
    }
}

/// A stream that another node serves.
pub(super) struct Forwarded {
    pub(super) node: String,
    pub(super) id: SubscriptionId,
    pub(super) client: SharedClient,
    pub(super) attempts: Attempts,
    body: Body,
    /// The status of a trailers-only response.
    trailers_only: Option<HeaderMap>,
    has_delivered: bool,
    stopping: Pin<Box<WaitForCancellationFutureOwned>>,
}

/// The next event of a forwarded stream.
pub(super) enum Event {
    Frame(Frame<Bytes>),
    /// The trailers that end the stream.
    End(HeaderMap),
    /// The stream must be offered to another node.
    Lost(ForwardFailure),
}

/// Opens the stream on the subscription owner.
pub(super) async fn open(
    peers: &Peers,
    address: &str,
    me: &str,
    timeout: Option<&HeaderValue>,
    client: &SharedClient,
) -> Result<http::Response<Body>, ForwardFailure> {
    let mut channel = peers
        .channel(address)
        .map_err(|_| ForwardFailure::Unreachable)?;
    let mut request = http::Request::new(Body::new(client.offer()));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = http::Uri::from_static(CAPTURE_PATH);
    *request.version_mut() = http::Version::HTTP_2;
    let sent = request.headers_mut();
    sent.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    sent.insert(header::TE, HeaderValue::from_static("trailers"));
    if let Some(timeout) = timeout {
        sent.insert(TIMEOUT_KEY, timeout.clone());
    }
    if let Ok(me) = HeaderValue::from_str(me) {
        sent.insert(FORWARDED_KEY, me);
    }
    let opened = tokio::time::timeout(HEADERS_TIMEOUT, async {
        poll_fn(|cx| channel.poll_ready(cx)).await?;
        channel.call(request).await
    });
    let response = opened.await.map_err(|_| ForwardFailure::Unreachable)?;
    let response = response.map_err(|error| classify_failure(&error))?;
    Ok(response.map(Body::new))
}

/// Classifies a transport error as a refused connection or an unreachable node.
pub(in crate::rpc) fn classify_failure(
    error: &(dyn std::error::Error + 'static),
) -> ForwardFailure {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<io::Error>()
            && error.kind() == io::ErrorKind::ConnectionRefused
        {
            return ForwardFailure::Refused;
        }
        cause = error.source();
    }
    ForwardFailure::Unreachable
}

impl Forwarded {
    pub(super) fn new(
        id: SubscriptionId,
        node: String,
        client: SharedClient,
        attempts: Attempts,
        response: http::Response<Body>,
        stopping: WaitForCancellationFutureOwned,
    ) -> Self {
        let (head, body) = response.into_parts();
        let is_rejection = head.headers.contains_key(Status::GRPC_STATUS);
        Self {
            node,
            id,
            client,
            attempts,
            body,
            trailers_only: is_rejection.then_some(head.headers),
            has_delivered: false,
            stopping: Box::pin(stopping),
        }
    }

    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        if self.stopping.as_mut().poll(cx).is_ready() {
            let draining = &codes::gateway::DRAINING;
            let reported = status(draining.code, "node is draining", draining.next);
            return Poll::Ready(Event::End(trailers(&reported)));
        }
        if let Some(rejection) = self.trailers_only.take() {
            return Poll::Ready(self.ended(rejection));
        }
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(match frame {
            Some(Ok(frame)) => match frame.into_trailers() {
                Ok(trailers) => self.ended(trailers),
                Err(frame) => {
                    self.has_delivered |= frame.data_ref().is_some_and(|data| !data.is_empty());
                    Event::Frame(frame)
                }
            },
            Some(Err(error)) => self.broken(error.message()),
            None => self.broken("the node closed the stream"),
        })
    }

    fn can_move(&self) -> bool {
        !self.has_delivered && self.client.is_replayable()
    }

    fn ended(&self, trailers: HeaderMap) -> Event {
        if self.can_move() && is_not_owner(&trailers) {
            return Event::Lost(ForwardFailure::NotOwner);
        }
        Event::End(trailers)
    }

    fn broken(&self, why: &str) -> Event {
        if self.can_move() {
            return Event::Lost(ForwardFailure::Unreachable);
        }
        Event::End(trailers(&owner_lost(&self.node, why)))
    }
}

/// Returns whether the node reports that it is not the owner, or that it is draining. A draining
/// node releases its subscriptions once its sessions have ended.
fn is_not_owner(trailers: &HeaderMap) -> bool {
    let code = trailers.get(CODE_KEY).map(HeaderValue::as_bytes);
    [&codes::gateway::OWNER_CHANGED, &codes::gateway::DRAINING]
        .iter()
        .any(|it| code == Some(it.code.as_bytes()))
}

/// The status for a stream whose subscription owner was lost.
pub(super) fn owner_lost(node: &str, why: &str) -> Status {
    let lost = &codes::gateway::OWNER_LOST;
    let what = format!("subscription owner {node} is unavailable: {why}");
    status(lost.code, what, lost.next)
}

/// The status for a subscription whose owner could not be determined or changed.
pub(in crate::rpc) fn ownership_status(error: &OwnerError) -> Status {
    let (error_code, text) = match error {
        OwnerError::Propose(error) => (error.error_code(), error.text()),
        OwnerError::Unsettled => (&codes::gateway::STREAM_UNAVAILABLE, error.to_string()),
        OwnerError::Draining => (&codes::gateway::DRAINING, error.to_string()),
    };
    status(error_code.code, text, error_code.next)
}

/// The status for a stream that was forwarded to a node that does not own the subscription.
pub(super) fn not_owner_status() -> Status {
    let elsewhere = &codes::gateway::OWNER_CHANGED;
    let what = "this node is not the subscription owner";
    status(elsewhere.code, what, elsewhere.next)
}

#[cfg(test)]
mod tests {
    use pgcapture_actors::consensus::ProposeError;
    use tonic::Code;

    use super::*;

    #[test]
    fn the_status_reports_quorum_loss_once() {
        let reason = "no leader is known".to_owned();
        let error = OwnerError::Propose(ProposeError::Unavailable { reason });
        let status = ownership_status(&error);
        assert_eq!(status.code(), Code::Unavailable);
        let text = "PGC-R01: timed out waiting for a quorum: no leader is known; next: ";
        assert!(status.message().starts_with(text), "{}", status.message());
        let unsettled = ownership_status(&OwnerError::Unsettled);
        assert!(unsettled.message().starts_with("PGC-G10"));
        let draining = ownership_status(&OwnerError::Draining);
        assert!(draining.message().starts_with("PGC-G09"));
    }

    #[test]
    fn a_draining_owner_is_treated_as_no_longer_the_owner() {
        let has_code = |error_code: &codes::ErrorCode| {
            trailers(&status(error_code.code, "it says so", error_code.next))
        };
        assert!(is_not_owner(&has_code(&codes::gateway::DRAINING)));
        assert!(is_not_owner(&has_code(&codes::gateway::OWNER_CHANGED)));
        assert!(!is_not_owner(&has_code(
            &codes::gateway::STREAM_UNAVAILABLE
        )));
        // The retries must last until a draining owner has released its subscriptions.
        let mut attempts = Attempts::new();
        let pauses =
            (0..ATTEMPTS_MAX).map(|_| match attempts.on_lost(ForwardFailure::NotOwner, 0.0) {
                RetryAction::Pause(pause) => pause,
                next @ (RetryAction::Replace | RetryAction::Fail) => panic!("{next:?}"),
            });
        let grace = pgcapture_actors::gateway::GatewayLimits::default().drain_grace;
        assert!(pauses.sum::<Duration>() > grace * 2);
    }

    #[test]
    fn an_owner_is_replaced_after_one_refused_connection_or_repeated_timeouts() {
        let mut attempts = Attempts::new();
        assert_eq!(
            attempts.on_lost(ForwardFailure::Refused, 0.0),
            RetryAction::Replace
        );
        for _ in 1..UNREACHABLE_ATTEMPTS_MAX {
            let next = attempts.on_lost(ForwardFailure::Unreachable, 1.0);
            assert!(matches!(next, RetryAction::Pause(pause) if pause <= RETRY_MAX));
        }
        assert_eq!(
            attempts.on_lost(ForwardFailure::Unreachable, 0.0),
            RetryAction::Replace
        );
    }

    #[test]
    fn forwarding_fails_after_too_many_owner_changes() {
        let mut attempts = Attempts::new();
        for _ in 0..ATTEMPTS_MAX {
            let next = attempts.on_lost(ForwardFailure::NotOwner, 0.0);
            assert!(matches!(next, RetryAction::Pause(_)));
        }
        assert_eq!(
            attempts.on_lost(ForwardFailure::NotOwner, 0.0),
            RetryAction::Fail
        );
    }

    #[test]
    fn a_refused_connection_is_found_in_the_error_chain() {
        let rejected = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert_eq!(classify_failure(&rejected), ForwardFailure::Refused);
        let wrapped = pgcapture_actors::log::LogError::Io {
            action: "reach",
            path: "b".into(),
            source: rejected,
        };
        assert_eq!(classify_failure(&wrapped), ForwardFailure::Refused);
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert_eq!(classify_failure(&reset), ForwardFailure::Unreachable);
    }
}

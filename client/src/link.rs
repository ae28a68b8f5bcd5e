//! One open `Capture` call: receives messages and sends the client's own requests.
//!
//! A link splits batches into messages. It sends the requests that the client generates itself
//! (automatic acknowledgements and credits) in order with the consumer's requests. It is driven by
//! polling and never blocks.

use std::{
    collections::VecDeque,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::Stream as _;
use pgcapture_proto::{
    pgcapture::{CaptureInit, CaptureRequest, capture_request::Type},
    status::{NODE_KEY, reason_for_failure},
};
use tokio_util::sync::PollSender;
use tonic::{Streaming, codegen::http::uri::PathAndQuery, transport::Endpoint};

use crate::{
    checkpoint::Checkpoint,
    codec::CaptureCodec,
    error::Error,
    session::{Session, Shared, Ticket, credit},
    settings::{Settings, connect},
    trust,
    wire::{self, Body, Parsed},
};

const CAPTURE: &str = "/pgcapture.DBLogGateway/Capture";

/// The parameters for opening a link, reused for every attempt.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) settings: Arc<Settings>,
    pub(crate) init: CaptureInit,
    pub(crate) shared: Arc<Shared>,
    /// Whether acknowledgements may be combined into cumulative ones. Requires an ordered session
    /// with batches.
    pub(crate) combines_acks: bool,
    pub(crate) credits: Option<u32>,
}

pub(crate) struct Link {
    /// Whether the gateway has identified itself as a pgcapture node.
    pub(crate) is_node: bool,
    incoming: Streaming<Bytes>,
    session: Arc<Session>,
    batch: Bytes,
    own: PollSender<CaptureRequest>,
    pending: VecDeque<CaptureRequest>,
    credits: Option<u32>,
    used_credits: u32,
    /// The highest checkpoint of a change delivered in this session.
    last: Option<Checkpoint>,
}

impl Plan {
    /// Connects and opens the call.
    pub(crate) async fn open(self, endpoint: Endpoint) -> Result<Link, Error> {
        let channel = connect(&endpoint).await?;
        let (session, outgoing) = Session::new(Arc::clone(&self.shared), self.combines_acks);
        let init = CaptureRequest {
            r#type: Some(Type::Init(self.init)),
        };
        session
            .requests()
            .try_send(init)
            .map_err(|_| Error::Closed)?;
        let request = self.settings.authorized(outgoing)?;
        let mut grpc = tonic::client::Grpc::new(channel)
            .max_decoding_message_size(self.settings.max_message_bytes);
        let failed = |source| trust::connect_error(&endpoint, source);
        grpc.ready().await.map_err(failed)?;
        let path = PathAndQuery::from_static(CAPTURE);
        let response = grpc
            .streaming(request, path, CaptureCodec)
            .await
            .map_err(|status| trust::open_error(&endpoint, status))?;
        let own = PollSender::new(session.requests().clone());
        Ok(Link {
            is_node: response.metadata().contains_key(NODE_KEY),
            incoming: response.into_inner(),
            session,
            batch: Bytes::new(),
            own,
            pending: VecDeque::new(),
            credits: self.credits,
            used_credits: 0,
            last: None,
        })
    }
}

impl Link {
    pub(crate) fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// Registers a received message; see [`Session::deliver`].
    pub(crate) fn deliver(&mut self, checkpoint: Checkpoint, ends_batch: bool) -> (Ticket, bool) {
        let last = self.last.as_ref();
        let is_highest = !checkpoint.is_dump() && last.is_none_or(|last| checkpoint > *last);
        let highest = is_highest.then(|| checkpoint.clone());
        let delivered = self.session.deliver(checkpoint, last, ends_batch);
        self.last = highest.or(self.last.take());
        delivered
    }

    /// Queues requests that the client generates itself. They are sent before the next message is
    /// read.
    pub(crate) fn queue(&mut self, requests: impl IntoIterator<Item = CaptureRequest>) {
        self.pending.extend(requests);
    }

    pub(crate) fn take_pending(&mut self) -> VecDeque<CaptureRequest> {
        std::mem::take(&mut self.pending)
    }

    /// Polls for the next message and whether it ends its batch. Returns `None` at the end of the
    /// stream.
    pub(crate) fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<(Parsed, bool)>, Error>> {
        ready!(self.poll_pending(cx));
        loop {
            if let Some(parsed) = wire::next_of_batch(&mut self.batch)? {
                self.count();
                let ends_batch = self.batch.is_empty();
                return Poll::Ready(Ok(Some((parsed, ends_batch))));
            }
            let bytes = match ready!(std::pin::Pin::new(&mut self.incoming).poll_next(cx)) {
                None => return Poll::Ready(Ok(None)),
                Some(response) => {
                    response.map_err(|error| reason_for_failure(&mut self.incoming, error))?
                }
            };
            let parsed = wire::parse(&bytes)?;
            if let Body::Batch(batch) = parsed.body {
                self.batch = batch;
            } else {
                self.count();
                return Poll::Ready(Ok(Some((parsed, true))));
            }
        }
    }

    fn poll_pending(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while !self.pending.is_empty() {
            let reserved = ready!(self.own.poll_reserve(cx)).is_ok();
            if let Some(request) = self.pending.pop_front()
                && !(reserved && self.own.send_item(request).is_ok())
            {
                // The connection is closed. The incoming stream will report that next.
                self.pending.clear();
            }
        }
        Poll::Ready(())
    }

    /// Counts a received message, and replenishes the credits once half of them are used.
    fn count(&mut self) {
        let Some(credits) = self.credits else { return };
        self.used_credits += 1;
        if self.used_credits.saturating_mul(2) >= credits {
            self.pending.push_back(credit(self.used_credits));
            self.used_credits = 0;
        }
    }
}

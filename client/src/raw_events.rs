//! The raw message stream, on which all other streams are built.
//!
//! It owns a subscription's connection and reconnects to the next node with jittered exponential
//! back-off. There is no background task: the stream works only while it is polled, and HTTP/2 flow
//! control throttles the gateway if the consumer stops polling. All state is kept in the stream, so
//! dropping the future of `next` at any point loses nothing.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use futures_util::Stream;
use pgcapture_proto::pgcapture as proto;
use pgcapture_values::calendar::UNIX_TO_POSTGRES_SECONDS;
use prost::Message as _;
use tokio::time::{Instant, Sleep};
use tonic::{Code, transport::Endpoint};

use crate::{
    backoff::Attempts,
    checkpoint::Checkpoint,
    confirm::until_subscribed,
    error::{Error, Gap},
    link::{Link, Plan},
    lsn::Lsn,
    raw::RawChange,
    session::Ticket,
    wire::{Body, Parsed},
};

/// Maximum number of messages processed in one poll before yielding to other tasks.
const POLL_BUDGET: usize = 256;
/// How long `stop` waits for the gateway to receive the last acknowledgements.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `subscribe` waits for the gateway's first response before it returns anyway. Some
/// gateways send nothing until there is a change.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The content of a message.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum RawMessage {
    /// One change of one row.
    Change(RawChange),
    /// The start of a transaction. Requires `boundaries`.
    Begin {
        /// The transaction's commit LSN.
        commit_lsn: Lsn,
        /// The transaction id on the source.
        xid: u32,
    },
    /// The end of a transaction. Requires `boundaries`.
    Commit {
        /// The transaction's commit LSN.
        commit_lsn: Lsn,
        /// The end of the commit record.
        end_lsn: Lsn,
    },
    /// Truncated tables, as `(schema, table)` pairs. Requires `truncates`.
    Truncate(Vec<(String, String)>),
    /// A message written with `pg_logical_emit_message`. Requires `logical_messages`.
    Logical {
        /// The message's prefix.
        prefix: String,
        /// The message's content.
        content: Bytes,
    },
    /// A gap, in which changes may be lost. Requires `gaps`.
    Gap(Gap),
}

/// A delivered message.
///
/// If it is dropped without `ack` or `nack`, it is redelivered after the gateway's acknowledgement
/// timeout or on the next connection.
#[derive(Debug)]
#[must_use = "a message that is not acknowledged is delivered again"]
pub struct RawEvent {
    pub(crate) message: RawMessage,
    pub(crate) ticket: Ticket,
    pub(crate) commit_micros: u64,
}

impl RawEvent {
    /// The message's content.
    #[must_use]
    pub fn message(&self) -> &RawMessage {
        &self.message
    }

    /// The message's position in the stream.
    #[must_use]
    pub fn checkpoint(&self) -> &Checkpoint {
        self.ticket.checkpoint()
    }

    /// Whether this is a dumped row rather than a change; see
    /// [`Event::is_existing_row`](crate::Event::is_existing_row).
    #[must_use]
    pub fn is_existing_row(&self) -> bool {
        self.checkpoint().is_dump()
    }

    /// The transaction's commit time, if `commit_time` or `boundaries` is enabled. Always `None`
    /// for dumped rows.
    #[must_use]
    pub fn commit_time(&self) -> Option<SystemTime> {
        commit_time(self.commit_micros)
    }

    /// Acknowledges the message; see [`Event::ack`](crate::Event::ack).
    ///
    /// # Errors
    /// The stream was stopped or dropped.
    pub async fn ack(self) -> Result<(), Error> {
        self.ticket.ack().await
    }

    /// Requeues the message; see [`Event::nack`](crate::Event::nack).
    ///
    /// # Errors
    /// The stream was stopped or dropped.
    pub async fn nack(self, reason: impl AsRef<str>) -> Result<(), Error> {
        self.ticket.nack(reason.as_ref()).await
    }
}

pub(crate) fn commit_time(micros: u64) -> Option<SystemTime> {
    let since = Duration::from_secs(UNIX_TO_POSTGRES_SECONDS) + Duration::from_micros(micros);
    (micros != 0)
        .then(|| UNIX_EPOCH.checked_add(since))
        .flatten()
}

type Opening = Pin<Box<dyn Future<Output = Result<Link, Error>> + Send>>;

enum State {
    Disconnected,
    Opening(Opening),
    Open(Box<Link>),
    Pausing(Pin<Box<Sleep>>),
    /// No more messages are delivered. Acknowledgements are still sent until the stream is stopped
    /// or dropped.
    Halted(Box<Link>),
    Done,
}

/// A stream of the untyped messages of all subscribed tables.
#[must_use = "a stream does nothing unless it is polled"]
pub struct RawEvents {
    state: State,
    plan: Plan,
    endpoints: Vec<Endpoint>,
    /// Round-robin counter, so that each attempt goes to the next node.
    node: usize,
    attempts: Attempts,
    transaction_micros: u64,
}

impl fmt::Debug for RawEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RawEvents")
            .field("uri", &self.plan.init.uri)
            .finish_non_exhaustive()
    }
}

impl RawEvents {
    /// Opens the stream on the first node that accepts it.
    pub(crate) async fn open(plan: Plan) -> Result<Self, Error> {
        let endpoints = plan.settings.endpoints()?;
        // Start at a random configured address. A discovered address may be reachable only by other
        // nodes.
        let node = rand::random_range(0..plan.settings.configured_count().max(1));
        let mut events = Self {
            state: State::Disconnected,
            plan,
            endpoints,
            node,
            attempts: Attempts::default(),
            transaction_micros: 0,
        };
        let mut last = Error::Closed;
        for _ in 0..events.endpoints.len() {
            let node = events.node;
            let mut opening = events.opening();
            match tokio::time::timeout(FIRST_RESPONSE_TIMEOUT, &mut opening).await {
                Ok(Ok(link)) => {
                    let endpoint = events.endpoint(node).filter(|_| link.is_node);
                    if let Some(endpoint) = endpoint {
                        until_subscribed(&events.plan, &endpoint).await;
                    }
                    events.state = State::Open(Box::new(link));
                    return Ok(events);
                }
                Ok(Err(error)) if error.is_retryable() => last = error,
                Ok(Err(error)) => return Err(error),
                Err(_) => {
                    events.state = State::Opening(opening);
                    return Ok(events);
                }
            }
        }
        Err(last)
    }

    /// Returns the next message, or `None` once the stream has ended. Cancellation-safe.
    pub async fn next(&mut self) -> Option<Result<RawEvent, Error>> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Like `next`, with the `Result` outside the `Option`. Cancellation-safe.
    ///
    /// # Errors
    /// The gateway rejected the subscription permanently. The stream has then ended.
    pub async fn try_next(&mut self) -> Result<Option<RawEvent>, Error> {
        self.next().await.transpose()
    }

    /// Ends the stream once the gateway has received all acknowledgements made so far.
    ///
    /// # Errors
    /// The gateway did not end the stream in time. It may then redeliver some changes.
    pub async fn stop(mut self) -> Result<(), Error> {
        self.plan.shared.closed.store(true, Ordering::Release);
        let (State::Open(link) | State::Halted(link)) =
            std::mem::replace(&mut self.state, State::Done)
        else {
            return Ok(());
        };
        let late = |_| Error::Timeout {
            what: "the end of the stream",
            after: STOP_TIMEOUT,
        };
        tokio::time::timeout(STOP_TIMEOUT, finish(*link))
            .await
            .map_err(late)?
    }

    /// Acknowledges a message that is not passed to the consumer, without waiting.
    pub(crate) fn skip(&mut self, ticket: &Ticket) {
        let requests = ticket.requests().into_iter().flatten();
        if let State::Open(link) = &mut self.state
            && ticket.is_of(link.session())
        {
            link.queue(requests);
        }
    }

    /// Hides redeliveries of acknowledged changes from now on.
    pub(crate) fn start_dedup(&self) {
        self.plan.shared.start_dedup();
    }

    /// Stops delivering messages, because the consumer must not continue past this point.
    pub(crate) fn halt(&mut self) {
        if let State::Open(link) = std::mem::replace(&mut self.state, State::Done) {
            self.state = State::Halted(link);
        }
    }

    fn end(&mut self) {
        self.state = State::Done;
        self.plan.shared.closed.store(true, Ordering::Release);
    }

    fn endpoint(&self, node: usize) -> Option<Endpoint> {
        let index = node % self.endpoints.len().max(1);
        self.endpoints.get(index).cloned()
    }

    fn opening(&mut self) -> Opening {
        // Certificates can be rotated while a stream is open. A half-written certificate or key file must
        // not end the stream.
        match self.plan.settings.endpoints() {
            Ok(endpoints) => self.endpoints = endpoints,
            Err(error) => {
                tracing::warn!(%error, "cannot reload the certificates; using the previous ones");
            }
        }
        let endpoint = self.endpoint(self.node);
        self.node = self.node.wrapping_add(1);
        self.attempts.begin(Instant::now());
        let plan = self.plan.clone();
        Box::pin(async move { plan.open(endpoint.ok_or(Error::Closed)?).await })
    }

    pub(crate) fn poll_event(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<RawEvent, Error>>> {
        for _ in 0..POLL_BUDGET {
            let step = match &mut self.state {
                State::Halted(_) | State::Done => return Poll::Ready(None),
                State::Disconnected => {
                    self.state = State::Opening(self.opening());
                    continue;
                }
                State::Pausing(pause) => {
                    ready!(pause.as_mut().poll(cx));
                    self.state = State::Disconnected;
                    continue;
                }
                State::Opening(opening) => match ready!(opening.as_mut().poll(cx)) {
                    Ok(link) => {
                        self.state = State::Open(Box::new(link));
                        continue;
                    }
                    Err(error) => Err(error),
                },
                State::Open(link) => ready!(link.poll_message(cx)).and_then(|message| {
                    message.ok_or_else(|| tonic::Status::unavailable("the stream ended").into())
                }),
            };
            match step.and_then(|(parsed, ends_batch)| self.accept(parsed, ends_batch)) {
                Ok(Some(event)) => return Poll::Ready(Some(Ok(event))),
                Ok(None) => {}
                Err(error) => {
                    if let Some(error) = self.failed(error) {
                        return Poll::Ready(Some(Err(error)));
                    }
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Schedules the next connection attempt, or returns the error if there will be none.
    fn failed(&mut self, error: Error) -> Option<Error> {
        let limit = self.plan.settings.give_up_after;
        let pause = self
            .attempts
            .failed(Instant::now(), limit, rand::random())
            .filter(|_| error.is_retryable());
        let Some(pause) = pause else {
            self.end();
            return Some(error);
        };
        if error.code() == Some(Code::Aborted) {
            self.plan.shared.moved();
        }
        let uri = &self.plan.init.uri;
        tracing::warn!(%uri, error = %error, ?pause, "stream interrupted; reconnecting");
        self.state = State::Pausing(Box::pin(tokio::time::sleep(pause)));
        None
    }

    fn accept(&mut self, parsed: Parsed, ends_batch: bool) -> Result<Option<RawEvent>, Error> {
        self.attempts.succeeded();
        let State::Open(link) = &mut self.state else {
            return Ok(None);
        };
        let (ticket, is_repeated) = link.deliver(parsed.checkpoint, ends_batch);
        let mut commit_micros = parsed.commit_time;
        let message = match parsed.body {
            Body::Change(change) => Some(RawMessage::Change(change)),
            Body::Begin(bytes) => {
                let begin = proto::Begin::decode(bytes).map_err(|_| UNREADABLE)?;
                self.transaction_micros = begin.commit_time;
                let commit_lsn = Lsn::new(begin.final_lsn);
                Some(RawMessage::Begin {
                    commit_lsn,
                    xid: begin.remote_xid,
                })
            }
            body @ (Body::Commit(_)
            | Body::Truncate(_)
            | Body::Logical(_)
            | Body::Gap(_)
            | Body::Batch(_)
            | Body::Unknown) => decode_uncommon(body)?,
        };
        if commit_micros == 0 && !ticket.checkpoint().is_dump() {
            commit_micros = self.transaction_micros;
        }
        match message {
            Some(message) if !is_repeated => Ok(Some(RawEvent {
                message,
                ticket,
                commit_micros,
            })),
            Some(_) | None => {
                link.queue(ticket.requests().into_iter().flatten());
                Ok(None)
            }
        }
    }
}

const UNREADABLE: Error = Error::Protocol("a message cannot be parsed");

/// Decodes the message kinds that need no fast path. Returns `None` for kinds added by a later
/// version.
fn decode_uncommon(body: Body) -> Result<Option<RawMessage>, Error> {
    Ok(Some(match body {
        Body::Commit(bytes) => {
            let commit = proto::Commit::decode(bytes).map_err(|_| UNREADABLE)?;
            RawMessage::Commit {
                commit_lsn: Lsn::new(commit.commit_lsn),
                end_lsn: Lsn::new(commit.end_lsn),
            }
        }
        Body::Truncate(bytes) => {
            let truncate = proto::Truncate::decode(bytes).map_err(|_| UNREADABLE)?;
            let pair = |relation: proto::Relation| (relation.schema, relation.table);
            RawMessage::Truncate(truncate.relations.into_iter().map(pair).collect())
        }
        Body::Logical(bytes) => {
            let logical = proto::LogicalMessage::decode(bytes).map_err(|_| UNREADABLE)?;
            RawMessage::Logical {
                prefix: logical.prefix,
                content: logical.content,
            }
        }
        Body::Gap(bytes) => {
            let gap = proto::Gap::decode(bytes).map_err(|_| UNREADABLE)?;
            RawMessage::Gap(Gap {
                from: Lsn::new(gap.from_lsn),
                to: (gap.to_lsn != 0).then(|| Lsn::new(gap.to_lsn)),
                reason: gap.reason,
                detail: gap.detail,
                undone_transactions: gap.undone_transactions,
            })
        }
        Body::Change(_) | Body::Begin(_) | Body::Batch(_) | Body::Unknown => return Ok(None),
    }))
}

/// Sends the pending requests, half-closes the call, and reads until the gateway ends the stream.
async fn finish(mut link: Link) -> Result<(), Error> {
    let session = Arc::clone(link.session());
    for request in link.take_pending().into_iter().chain(session.flush()) {
        session.send(request).await.or_else(ignore_closed)?;
    }
    session.close();
    // Discard messages that still arrive. They are redelivered to the next session.
    while let Ok(Some(_)) = std::future::poll_fn(|cx| link.poll_message(cx)).await {}
    Ok(())
}

/// A closed connection cannot carry acknowledgements, which `stop` does not treat as an error.
fn ignore_closed(error: Error) -> Result<(), Error> {
    if matches!(error, Error::Closed) {
        Ok(())
    } else {
        Err(error)
    }
}

impl Stream for RawEvents {
    type Item = Result<RawEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(cx)
    }
}

impl Drop for RawEvents {
    fn drop(&mut self) {
        self.plan.shared.closed.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_reports_how_many_transactions_the_server_lost() {
        let gap = proto::Gap {
            reason: "history_diverged".to_owned(),
            undone_transactions: Some(7),
            ..proto::Gap::default()
        };
        let read = decode_uncommon(Body::Gap(gap.encode_to_vec().into())).unwrap();
        let Some(RawMessage::Gap(gap)) = read else {
            panic!("{read:?}")
        };
        assert_eq!(gap.undone_transactions, Some(7));
    }
}

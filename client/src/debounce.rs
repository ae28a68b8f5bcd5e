//! Debouncing: delivers only the latest change of each key, one interval after the first change
//! that it supersedes.
//!
//! A hot row produces one change per interval. Superseded changes are acknowledged only when the
//! consumer acknowledges the latest one. While a key's change is being processed, newer changes of
//! that key wait. A key is therefore never processed concurrently or out of order.
//!
//! A nack or a drop is not sent to the gateway. The gateway would redeliver the change after newer
//! changes of its key, and the superseded changes would be lost if acknowledged and late if not.
//! Instead the change stays unacknowledged and is redelivered locally after another interval,
//! merged with any newer changes. If this process dies, the gateway redelivers all of them.

pub(crate) mod group;
mod pending;

use std::{
    fmt,
    hash::Hash,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::Stream;
use tokio::time::{Instant, Sleep};

use crate::{
    change::Change,
    decode::DecodeError,
    error::Error,
    event::{AckRoute, Event},
    hooks::{Hooks, settle_gap, settle_undecodable},
    raw::{Operation, RawChange, RawRow},
    raw_events::{RawEvent, RawEvents, RawMessage},
    row::Row,
    session::Ticket,
};

use group::{Changes, Group, OutcomeQueue};
use pending::Pending;

/// Maximum number of buffered changes. At this limit, the oldest are delivered early. A gateway
/// normally stops sooner, at the consumer's in-flight limit.
const BUFFERED_CHANGES_MAX: usize = 100_000;

type KeyOf<K> = Box<dyn Fn(&RawRow) -> Result<K, DecodeError> + Send + Sync>;

/// A stream of the latest change per key, created by [`Events::debounce`](crate::Events::debounce).
///
/// Columns that the latest change omits (unchanged TOAST values) are filled in from the changes
/// that it superseded. Treat inserts, updates and dumped rows alike, as upserts.
///
/// `ack` also acknowledges the superseded changes. After `nack` or a drop, the change is
/// redelivered after the interval.
///
/// If an update changes a row's key, the pending change of the old key is delivered first. Only
/// further updates of the row are merged into the key change. A later delete is delivered
/// separately.
///
/// Debouncing implies `dedup`.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Debounced<T, K> {
    raw: RawEvents,
    hooks: Hooks,
    key: KeyOf<K>,
    pending: Pending<K, Changes>,
    returns: Arc<Mutex<OutcomeQueue>>,
    timer: Pin<Box<Sleep>>,
    /// A truncate that is held until all earlier changes have been delivered.
    barrier: Option<Box<Event<T>>>,
    ended: bool,
}

impl<T, K> fmt::Debug for Debounced<T, K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Debounced").field(&self.raw).finish()
    }
}

impl<T: Row, K: Clone + Eq + Hash> Debounced<T, K> {
    pub(crate) fn new(raw: RawEvents, hooks: Hooks, interval: Duration, key: KeyOf<K>) -> Self {
        raw.start_dedup();
        Self {
            raw,
            hooks,
            key,
            pending: Pending::new(interval),
            returns: Arc::default(),
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            barrier: None,
            ended: false,
        }
    }

    /// Returns the next change, or `None` once the stream has ended. Cancellation-safe.
    pub async fn next(&mut self) -> Option<Result<Event<T>, Error>> {
        std::future::poll_fn(|cx| self.poll_event(cx)).await
    }

    /// Like `next`, with the `Result` outside the `Option`. Cancellation-safe.
    ///
    /// # Errors
    /// The gateway rejected the subscription permanently or reported a gap, or a row cannot be
    /// decoded as `T`. The stream has then ended.
    pub async fn try_next(&mut self) -> Result<Option<Event<T>>, Error> {
        self.next().await.transpose()
    }

    /// The number of changes that could not be decoded as `T`; see
    /// [`Events::skipped`](crate::Events::skipped).
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.hooks.skipped()
    }

    /// Ends the stream. Pending changes are delivered to the next session.
    ///
    /// # Errors
    /// As for [`Events::stop`](crate::Events::stop).
    pub async fn stop(self) -> Result<(), Error> {
        self.raw.stop().await
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Event<T>, Error>>> {
        loop {
            self.take_returns(cx);
            if self.ended {
                return Poll::Ready(None);
            }
            if let Some(event) = self.due().transpose() {
                self.ended = event.is_err();
                return Poll::Ready(Some(event));
            }
            let is_full = self.pending.held() >= BUFFERED_CHANGES_MAX;
            if self.barrier.is_none() && !is_full {
                match self.raw.poll_event(cx) {
                    Poll::Ready(Some(Ok(raw))) => {
                        if let Err(error) = self.take(raw) {
                            self.ended = true;
                            return Poll::Ready(Some(Err(error)));
                        }
                        continue;
                    }
                    Poll::Ready(Some(Err(error))) => {
                        self.ended = true;
                        return Poll::Ready(Some(Err(error)));
                    }
                    Poll::Ready(None) => return Poll::Ready(None),
                    Poll::Pending => {}
                }
            }
            let Some(deadline) = self.pending.deadline() else {
                return Poll::Pending;
            };
            self.timer.as_mut().reset(deadline);
            if self.timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
        }
    }

    fn take_returns(&mut self, cx: &Context<'_>) {
        let mut returns = self.returns.lock().unwrap_or_else(PoisonError::into_inner);
        for (id, changes) in returns.outcomes.drain(..) {
            self.pending.complete(id, changes, Instant::now());
        }
        if !returns
            .waker
            .as_ref()
            .is_some_and(|waker| waker.will_wake(cx.waker()))
        {
            returns.waker = Some(cx.waker().clone());
        }
    }

    /// Returns the next event that is due, if any.
    fn due(&mut self) -> Result<Option<Event<T>>, Error> {
        if self.pending.held() >= BUFFERED_CHANGES_MAX {
            self.pending.release_all();
        }
        while let Some((id, changes)) = self.pending.next_due(Instant::now()) {
            let ticket = changes.newest_ticket.clone();
            let decoded = Change::decode(changes.newest.clone(), ticket.checkpoint().is_dump());
            let micros = changes.commit_micros;
            match decoded {
                Ok(change) => {
                    let returns = Arc::clone(&self.returns);
                    let group = Group {
                        id,
                        changes: Some(changes),
                        returns,
                    };
                    let checkpoint = ticket.checkpoint().clone();
                    return Ok(Some(Event::new(
                        change,
                        checkpoint,
                        micros,
                        AckRoute::Group(Box::new(group)),
                    )));
                }
                Err(error) => {
                    settle_undecodable(&mut self.raw, &self.hooks, &changes.tickets, error)?;
                    self.pending.complete(id, None, Instant::now());
                }
            }
        }
        Ok(if self.pending.is_idle() {
            self.barrier.take().map(|event| *event)
        } else {
            None
        })
    }

    fn take(&mut self, raw: RawEvent) -> Result<(), Error> {
        let RawEvent {
            message,
            ticket,
            commit_micros,
        } = raw;
        match message {
            RawMessage::Change(change) if change.new_row().is_of(T::SCHEMA, T::TABLE) => {
                return self.take_change(change, ticket, commit_micros);
            }
            RawMessage::Truncate(tables)
                if tables.iter().any(|(s, t)| s == T::SCHEMA && t == T::TABLE) =>
            {
                let checkpoint = ticket.checkpoint().clone();
                let response = AckRoute::One(ticket);
                self.pending.release_all();
                let event = Event::new(Change::Truncate, checkpoint, commit_micros, response);
                self.barrier = Some(Box::new(event));
            }
            RawMessage::Gap(gap) => {
                return settle_gap(&mut self.raw, &self.hooks, &ticket, gap);
            }
            RawMessage::Change(_)
            | RawMessage::Truncate(_)
            | RawMessage::Begin { .. }
            | RawMessage::Commit { .. }
            | RawMessage::Logical { .. } => self.raw.skip(&ticket),
        }
        Ok(())
    }

    fn take_change(
        &mut self,
        change: RawChange,
        ticket: Ticket,
        commit_micros: u64,
    ) -> Result<(), Error> {
        let key = match (self.key)(change.identity()) {
            Ok(key) => key,
            Err(error) => {
                return settle_undecodable(&mut self.raw, &self.hooks, [&ticket], error);
            }
        };
        let mut is_moved = false;
        if change.operation() == Operation::Update
            && let Ok(old_key) = (self.key)(change.old_row())
            && old_key != key
        {
            self.pending.release(&old_key);
            is_moved = true;
        }
        let changes = Changes {
            newest: change,
            commit_micros,
            tickets: vec![ticket.clone()],
            last_position: (!ticket.checkpoint().is_dump()).then(|| ticket.checkpoint().clone()),
            newest_ticket: ticket,
            is_moved,
        };
        self.pending.add(key, changes, Instant::now());
        Ok(())
    }
}

impl<T: Row, K: Clone + Eq + Hash + Unpin> Stream for Debounced<T, K> {
    type Item = Result<Event<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(cx)
    }
}

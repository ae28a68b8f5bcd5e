//! Typed events: changes that the consumer must acknowledge or requeue.

use std::{
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::SystemTime,
};

use crate::{
    change::Change,
    checkpoint::Checkpoint,
    debounce::group::Group,
    decode::DecodeError,
    error::Error,
    raw_events::{RawEvent, RawMessage, commit_time},
    row::Row,
    session::Ticket,
};

/// A change of `T`'s table. Acknowledge it once it is processed.
///
/// If it is dropped without `ack` or `nack`, it is redelivered after the gateway's acknowledgement
/// timeout or on the next connection.
#[derive(Debug)]
#[must_use = "a change that is not acknowledged is delivered again"]
pub struct Event<T> {
    change: Change<T>,
    checkpoint: Checkpoint,
    commit_micros: u64,
    ack_route: AckRoute,
    row: PhantomData<fn() -> T>,
}

/// How an event's acknowledgement is routed.
#[derive(Debug)]
pub(crate) enum AckRoute {
    One(Ticket),
    /// The handler runner acknowledges according to the handler's return value, unless the flag
    /// shows that the handler already called `ack` or `nack`.
    Handler(Ticket, Arc<AtomicBool>),
    /// A debounced change together with the changes that it superseded.
    Group(Box<Group>),
}

impl<T: Row> Event<T> {
    pub(crate) fn new(
        change: Change<T>,
        checkpoint: Checkpoint,
        commit_micros: u64,
        ack_route: AckRoute,
    ) -> Self {
        Self {
            change,
            checkpoint,
            commit_micros,
            ack_route,
            row: PhantomData,
        }
    }

    /// The change.
    #[must_use]
    pub fn change(&self) -> &Change<T> {
        &self.change
    }

    /// The schema of the table.
    #[must_use]
    pub fn schema(&self) -> &'static str {
        T::SCHEMA
    }

    /// The table name, without its schema.
    #[must_use]
    pub fn table(&self) -> &'static str {
        T::TABLE
    }

    /// The change's position in the stream.
    #[must_use]
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Whether this is a dumped row ([`Change::Snapshot`]) rather than a change.
    ///
    /// A dumped row follows every change visible in its snapshot and precedes every later change,
    /// so it can safely overwrite the consumer's row. It is not in the change log and therefore has
    /// no LSN.
    #[must_use]
    pub fn is_existing_row(&self) -> bool {
        self.checkpoint.is_dump()
    }

    /// The transaction's commit time, if `commit_time` or `boundaries` is enabled. Always `None`
    /// for dumped rows.
    #[must_use]
    pub fn commit_time(&self) -> Option<SystemTime> {
        commit_time(self.commit_micros)
    }

    /// Splits the event into the change and a handle to acknowledge it, so that the change can be
    /// moved elsewhere for processing.
    pub fn split(self) -> (Change<T>, Unanswered) {
        (self.change, Unanswered(self.ack_route))
    }

    /// Acknowledges the change, so that the gateway need not deliver it again.
    ///
    /// Returns once the acknowledgement is queued, and waits only if the queue is full. The
    /// acknowledgement is durable once the gateway has stored it; [`stop`](crate::Events::stop)
    /// waits for that.
    ///
    /// Also returns `Ok` while disconnected. The change is then redelivered or, with `dedup`,
    /// acknowledged automatically by the stream. If the future is dropped before it completes, the
    /// change may not be acknowledged.
    ///
    /// # Errors
    /// The stream was stopped or dropped.
    pub async fn ack(self) -> Result<(), Error> {
        Unanswered(self.ack_route).ack().await
    }

    /// Requeues the change and reports the reason to the gateway.
    ///
    /// The change is redelivered later, after newer changes. A debounced change stays in the stream
    /// and is redelivered merged with newer changes of its key. For a dumped row, the whole range
    /// is read and delivered again, including rows that were already acknowledged.
    ///
    /// # Errors
    /// The stream was stopped or dropped.
    pub async fn nack(self, reason: impl AsRef<str>) -> Result<(), Error> {
        Unanswered(self.ack_route).nack(reason).await
    }
}

/// The handle to acknowledge or requeue a change after [split](Event::split).
#[derive(Debug)]
#[must_use = "a change that is not acknowledged is delivered again"]
pub struct Unanswered(AckRoute);

impl Unanswered {
    /// Acknowledges the change; see [`Event::ack`].
    ///
    /// # Errors
    /// The stream was stopped or dropped.
    pub async fn ack(self) -> Result<(), Error> {
        match self.0 {
            AckRoute::One(ticket) => ticket.ack().await,
            AckRoute::Handler(ticket, is_settled) => {
                is_settled.store(true, Ordering::Release);
                ticket.ack().await
            }
            AckRoute::Group(group) => group.ack().await,
        }
    }

    /// Requeues the change; see [`Event::nack`].
    ///
    /// # Errors
    /// The stream was stopped or dropped.
    pub async fn nack(self, reason: impl AsRef<str>) -> Result<(), Error> {
        match self.0 {
            AckRoute::One(ticket) => ticket.nack(reason.as_ref()).await,
            AckRoute::Handler(ticket, is_settled) => {
                is_settled.store(true, Ordering::Release);
                ticket.nack(reason.as_ref()).await
            }
            AckRoute::Group(group) => {
                tracing::debug!(reason = reason.as_ref(), "requeued a debounced change");
                drop(group);
                Ok(())
            }
        }
    }
}

/// A raw message, classified for a consumer of `T`.
pub(crate) enum Typed<T> {
    Event(Event<T>),
    /// A message of another table, or of a kind that has no typed form.
    Unwanted(Ticket),
    Bad(Ticket, DecodeError),
    Gap(Ticket, crate::Gap),
}

/// Decodes a raw message for `T`. `response` builds the event's acknowledgement route.
pub(crate) fn typed<T: Row>(raw: RawEvent, response: impl FnOnce(Ticket) -> AckRoute) -> Typed<T> {
    let RawEvent {
        message,
        ticket,
        commit_micros,
    } = raw;
    let event = |change, ticket: Ticket| {
        let checkpoint = ticket.checkpoint().clone();
        Typed::Event(Event::new(
            change,
            checkpoint,
            commit_micros,
            response(ticket),
        ))
    };
    match message {
        RawMessage::Change(change) if change.new_row().is_of(T::SCHEMA, T::TABLE) => {
            match Change::decode(change, ticket.checkpoint().is_dump()) {
                Ok(change) => event(change, ticket),
                Err(error) => Typed::Bad(ticket, error),
            }
        }
        RawMessage::Truncate(tables)
            if tables
                .iter()
                .any(|(schema, table)| schema == T::SCHEMA && table == T::TABLE) =>
        {
            event(Change::Truncate, ticket)
        }
        RawMessage::Gap(gap) => Typed::Gap(ticket, gap),
        RawMessage::Change(_)
        | RawMessage::Truncate(_)
        | RawMessage::Begin { .. }
        | RawMessage::Commit { .. }
        | RawMessage::Logical { .. } => Typed::Unwanted(ticket),
    }
}

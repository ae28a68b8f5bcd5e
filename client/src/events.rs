//! The typed stream, which yields the changes of one table as `Event<T>`.
//!
//! Messages without a typed form, such as changes of other tables and transaction boundaries, are
//! acknowledged automatically.
//!
//! An undecodable row or a gap is never skipped silently. Unless the consumer chose to continue, it
//! ends the stream with an error and is redelivered to the next stream.

use std::{
    fmt,
    hash::Hash,
    marker::PhantomData,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::Stream;

use crate::{
    debounce::Debounced,
    decode::DecodeError,
    error::Error,
    event::{AckRoute, Event, Typed, typed},
    hooks::{Hooks, settle_gap, settle_undecodable},
    raw::RawRow,
    raw_events::RawEvents,
    row::Row,
};

/// A `Stream` of the changes of `T`'s table. `next` and `try_next` need no trait in scope.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Events<T> {
    raw: RawEvents,
    hooks: Hooks,
    row: PhantomData<fn() -> T>,
}

impl<T> fmt::Debug for Events<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Events").field(&self.raw).finish()
    }
}

impl<T: Row> Events<T> {
    pub(crate) fn new(raw: RawEvents, hooks: Hooks) -> Self {
        Self {
            raw,
            hooks,
            row: PhantomData,
        }
    }

    /// Returns the next change, or `None` once the stream has ended. Keeps waiting across
    /// reconnects.
    ///
    /// Cancellation-safe: no change is lost if the future is dropped, for example by `select!`.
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

    /// The number of rows that were acknowledged although they could not be decoded as `T`. Always
    /// 0 without [`skip_undecodable`](crate::Subscribe::skip_undecodable).
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.hooks.skipped()
    }

    /// Ends the stream once the gateway has received all acknowledgements made so far.
    /// Unacknowledged changes are delivered to the next session.
    ///
    /// # Errors
    /// The gateway did not end the stream in time. It may then redeliver some changes.
    pub async fn stop(self) -> Result<(), Error> {
        self.raw.stop().await
    }

    /// Delivers only the latest change of each key, `interval` after the first change that it
    /// supersedes.
    ///
    /// `key` extracts the key from the new row, or from the old row for a delete. See [`Debounced`]
    /// for how changes are merged and acknowledged.
    pub fn debounce<K, F>(self, interval: Duration, key: F) -> Debounced<T, K>
    where
        K: Clone + Eq + Hash,
        F: Fn(&RawRow) -> Result<K, DecodeError> + Send + Sync + 'static,
    {
        Debounced::new(self.raw, self.hooks, interval, Box::new(key))
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Event<T>, Error>>> {
        loop {
            let raw = match ready!(self.raw.poll_event(cx)) {
                Some(Ok(raw)) => raw,
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            };
            match typed::<T>(raw, AckRoute::One) {
                Typed::Event(event) => return Poll::Ready(Some(Ok(event))),
                other @ (Typed::Unwanted(_) | Typed::Bad(..) | Typed::Gap(..)) => {
                    if let Err(error) = self.settle(other) {
                        return Poll::Ready(Some(Err(error)));
                    }
                }
            }
        }
    }

    fn settle(&mut self, other: Typed<T>) -> Result<(), Error> {
        match other {
            Typed::Event(_) => Ok(()),
            Typed::Unwanted(ticket) => {
                self.raw.skip(&ticket);
                Ok(())
            }
            Typed::Bad(ticket, error) => {
                settle_undecodable(&mut self.raw, &self.hooks, [&ticket], error)
            }
            Typed::Gap(ticket, gap) => settle_gap(&mut self.raw, &self.hooks, &ticket, gap),
        }
    }
}

impl<T: Row> Stream for Events<T> {
    type Item = Result<Event<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(cx)
    }
}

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
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::Stream;

use crate::{
    debounce::Debounced,
    decode::DecodeError,
    error::{Error, Gap},
    event::{AckRoute, Event, Typed, typed},
    raw::RawRow,
    raw_events::RawEvents,
    row::Row,
    session::Ticket,
};

/// How to handle a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnGap {
    /// Acknowledge the gap and continue after it.
    Continue,
    /// End the stream with [`Error::Gap`]. The gap is reported again to the next session.
    Stop,
}

type OnDecodeError = Arc<dyn Fn(&DecodeError) + Send + Sync>;
type GapHook = Arc<dyn Fn(&Gap) -> OnGap + Send + Sync>;

/// A subscription's callbacks for undecodable rows and gaps.
#[derive(Clone)]
pub(crate) struct Hooks {
    /// Called for each undecodable row. If `None`, the first such row ends the stream.
    pub(crate) on_decode_error: Option<OnDecodeError>,
    pub(crate) on_gap: GapHook,
    skipped: Arc<AtomicU64>,
}

impl Default for Hooks {
    fn default() -> Self {
        Self {
            on_decode_error: None,
            on_gap: Arc::new(|_| OnGap::Stop),
            skipped: Arc::default(),
        }
    }
}

impl Hooks {
    /// Counts and reports an undecodable row, if skipping such rows is enabled.
    ///
    /// Only the 1st, 2nd, 4th, 8th and so on are logged, so that a table full of them does not
    /// flood the log.
    ///
    /// # Errors
    /// Skipping is not enabled. The stream must then end, and the row must not be acknowledged.
    pub(crate) fn skip(&self, error: DecodeError) -> Result<(), Error> {
        let Some(see) = &self.on_decode_error else {
            return Err(error.into());
        };
        let skipped = self.skipped.fetch_add(1, Ordering::Relaxed) + 1;
        if skipped.is_power_of_two() {
            tracing::warn!(%error, skipped, "acknowledged a row that could not be decoded");
        }
        see(&error);
        Ok(())
    }

    pub(crate) fn skipped(&self) -> u64 {
        self.skipped.load(Ordering::Relaxed)
    }
}

impl fmt::Debug for Hooks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hooks")
    }
}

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

/// Acknowledges an undecodable row if skipping is enabled. Otherwise ends the stream without
/// acknowledging it.
pub(crate) fn settle_undecodable<'a>(
    raw: &mut RawEvents,
    hooks: &Hooks,
    tickets: impl IntoIterator<Item = &'a Ticket>,
    error: DecodeError,
) -> Result<(), Error> {
    let skipped = hooks.skip(error);
    if skipped.is_ok() {
        tickets.into_iter().for_each(|ticket| raw.skip(ticket));
    } else {
        raw.halt();
    }
    skipped
}

pub(crate) fn settle_gap(
    raw: &mut RawEvents,
    hooks: &Hooks,
    ticket: &Ticket,
    gap: Gap,
) -> Result<(), Error> {
    match (hooks.on_gap)(&gap) {
        OnGap::Continue => {
            raw.skip(ticket);
            Ok(())
        }
        OnGap::Stop => {
            raw.halt();
            Err(Error::Gap(gap))
        }
    }
}

impl<T: Row> Stream for Events<T> {
    type Item = Result<Event<T>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(cx)
    }
}

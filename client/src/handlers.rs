//! Runs per-table handlers, preserving order per key.
//!
//! The runner reads and decodes the stream, sends each change to the lane of its key, and
//! acknowledges or requeues it according to the handler's return value. An undecodable row ends the
//! run before any later change starts.
//!
//! Lanes are owned tasks with bounded queues, so a full lane applies back-pressure to the stream. A
//! change that may involve several lanes (a key change, a TRUNCATE, or a change without its key)
//! runs alone: after all earlier changes and before all later ones.

mod lanes;

use std::{
    collections::HashMap,
    fmt,
    future::Future,
    hash::{DefaultHasher, Hash, Hasher},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::{
    decode::DecodeError,
    error::Error,
    event::{AckRoute, Event, Typed, typed},
    hooks::{Hooks, settle_gap},
    raw::{Operation, RawChange, RawRow, Value},
    raw_events::{RawEvent, RawEvents, RawMessage},
    row::Row,
    session::Ticket,
    subscribe::Subscribe,
};

use lanes::{Lanes, Running};

/// The value that a handler returns to acknowledge a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ack;

/// A handler's return type: `Ack`, `()` or a `Result`. An `Err` requeues the change, and its
/// message is reported to the gateway.
pub trait IntoAnswer {
    /// Returns the reason to requeue the change, or `None` to acknowledge it.
    fn requeue_reason(self) -> Option<String>;
}

impl IntoAnswer for Ack {
    fn requeue_reason(self) -> Option<String> {
        None
    }
}

impl IntoAnswer for () {
    fn requeue_reason(self) -> Option<String> {
        None
    }
}

impl<A: IntoAnswer, E: fmt::Display> IntoAnswer for Result<A, E> {
    fn requeue_reason(self) -> Option<String> {
        match self {
            Ok(response) => response.requeue_reason(),
            Err(error) => Some(error.to_string()),
        }
    }
}

/// Decodes a change and returns the future that handles it. No handler code runs until that future
/// is polled.
type Call = Arc<dyn Fn(RawEvent) -> Result<Running, Undecoded> + Send + Sync>;
/// A change that could not be decoded.
type Undecoded = (Ticket, DecodeError);

#[derive(Clone)]
struct Handler {
    call: Call,
    key: &'static [&'static str],
}

/// A set of handlers, one per table. Changes of tables without a handler are acknowledged
/// automatically.
#[must_use = "call run_until"]
pub struct Handlers {
    subscribe: Subscribe,
    asks_for_tables: bool,
    handlers: HashMap<(&'static str, &'static str), Handler>,
    lanes: usize,
}

impl fmt::Debug for Handlers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handlers")
            .field("tables", &self.handlers.keys().collect::<Vec<_>>())
            .field("lanes", &self.lanes)
            .finish_non_exhaustive()
    }
}

impl Subscribe {
    /// Starts a set of handlers with this handler for `T`'s table.
    pub fn on<T, F, R>(self, handler: F) -> Handlers
    where
        T: Row + Send + 'static,
        F: Fn(Event<T>) -> R + Send + Sync + 'static,
        R: Future + Send + 'static,
        R::Output: IntoAnswer,
    {
        Handlers::new(self).on(handler)
    }
}

impl Handlers {
    fn new(subscribe: Subscribe) -> Self {
        let asks_for_tables = subscribe.is_open_to_all();
        Self {
            subscribe,
            asks_for_tables,
            handlers: HashMap::new(),
            lanes: 1,
        }
    }

    /// Adds a handler for `T`'s table, replacing any previous handler for that table.
    ///
    /// The handler's return value acknowledges or requeues the change. If the handler calls the
    /// event's `ack` or `nack` itself, its return value is ignored.
    pub fn on<T, F, R>(mut self, handler: F) -> Self
    where
        T: Row + Send + 'static,
        F: Fn(Event<T>) -> R + Send + Sync + 'static,
        R: Future + Send + 'static,
        R::Output: IntoAnswer,
    {
        if self.asks_for_tables {
            self.subscribe.want(T::SCHEMA, T::TABLE);
        }
        let handler = Arc::new(handler);
        let call: Call = Arc::new(move |raw| begin::<T, _, _>(raw, &handler));
        self.handlers
            .insert((T::SCHEMA, T::TABLE), Handler { call, key: T::KEY });
        self
    }

    /// Runs up to `lanes` handlers concurrently. Changes of one key stay in order.
    ///
    /// The key consists of the fields marked `#[pgcapture(key)]`. Changes of a table without such
    /// fields run sequentially. A requeued change is redelivered after newer changes of its key.
    pub fn parallel_by_key(mut self, lanes: usize) -> Self {
        self.lanes = lanes.max(1);
        self
    }

    /// Opens the stream and runs the handlers until `shutdown` completes. Then finishes the changes
    /// that were already dispatched and sends their acknowledgements.
    ///
    /// # Errors
    /// The stream could not be opened or failed, a gap was reported and not accepted, a row could
    /// not be decoded, or a handler panicked. Unacknowledged changes are delivered to the next
    /// session.
    pub async fn run_until(self, shutdown: impl Future<Output = ()>) -> Result<(), Error> {
        let hooks = self.subscribe.hooks().clone();
        let mut raw = self.subscribe.clone().gaps().subscribe_raw().await?;
        let mut lanes = Lanes::start(self.lanes);
        let mut shutdown = std::pin::pin!(shutdown);
        let ended = loop {
            let event = tokio::select! {
                biased;
                () = &mut shutdown => break Ok(()),
                error = lanes.failed() => break Err(error),
                event = raw.next() => event,
            };
            let step = match event {
                Some(Ok(event)) => self.dispatch(event, &mut raw, &mut lanes, &hooks).await,
                Some(Err(error)) => Err(error),
                None => break Ok(()),
            };
            if let Err(error) = step {
                break Err(error);
            }
        };
        let finished = lanes.finish().await;
        let stopped = raw.stop().await;
        ended.and(finished).and(stopped)
    }

    async fn dispatch(
        &self,
        event: RawEvent,
        raw: &mut RawEvents,
        lanes: &mut Lanes,
        hooks: &Hooks,
    ) -> Result<(), Error> {
        let change = match event.message() {
            RawMessage::Change(change) => change,
            RawMessage::Truncate(tables) => {
                let wanted = tables
                    .iter()
                    .filter_map(|(s, t)| self.handlers.get(&(&**s, &**t)));
                let calls: Vec<_> = wanted.map(|handler| Arc::clone(&handler.call)).collect();
                return truncate(event, &calls, raw, lanes).await;
            }
            RawMessage::Gap(gap) => {
                let gap = gap.clone();
                lanes.barrier().await?;
                return settle_gap(raw, hooks, &event.ticket, gap);
            }
            RawMessage::Begin { .. } | RawMessage::Commit { .. } | RawMessage::Logical { .. } => {
                raw.skip(&event.ticket);
                return Ok(());
            }
        };
        let Some(handler) = self.handlers.get(&(change.schema(), change.table())) else {
            raw.skip(&event.ticket);
            return Ok(());
        };
        let (lane, call) = (lane_of(change, handler.key), Arc::clone(&handler.call));
        let running = match call(event) {
            Ok(running) => running,
            Err((ticket, error)) => {
                hooks.skip(error)?;
                raw.skip(&ticket);
                return Ok(());
            }
        };
        match lane {
            Some(hash) => lanes.send(hash, running).await,
            None => {
                lanes.barrier().await?;
                lanes.send(0, running).await?;
                lanes.barrier().await
            }
        }
    }
}

/// Returns the hash of the change's key, or `None` if the change must run alone.
fn lane_of(change: &RawChange, key: &[&str]) -> Option<u64> {
    let hash = |row: &RawRow| {
        let mut hasher = DefaultHasher::new();
        (row.schema(), row.table()).hash(&mut hasher);
        for column in key {
            match row.value(column)? {
                Value::Null => 0u8.hash(&mut hasher),
                Value::Binary { bytes, .. } => bytes.hash(&mut hasher),
                Value::Text { text, .. } => text.hash(&mut hasher),
            }
        }
        Some(hasher.finish())
    };
    let now = hash(change.identity())?;
    let may_move = change.operation() == Operation::Update && !change.old_row().is_empty();
    // If the replica identity lacks the key columns, the previous key is unknown, so the change
    // runs alone.
    if may_move && hash(change.old_row())? != now {
        None
    } else {
        Some(now)
    }
}

/// Runs the handler of each truncated table in isolation, then acknowledges once.
async fn truncate(
    event: RawEvent,
    calls: &[Call],
    raw: &mut RawEvents,
    lanes: &mut Lanes,
) -> Result<(), Error> {
    let [first @ .., last] = calls else {
        raw.skip(&event.ticket);
        return Ok(());
    };
    lanes.barrier().await?;
    let requeue_reason = Arc::new(OnceLock::new());
    for call in first {
        // Only the last handler's acknowledgement is sent, so a disconnect between handlers repeats
        // all of them.
        let copy = RawEvent {
            message: event.message.clone(),
            ticket: event.ticket.deferred(&requeue_reason),
            commit_micros: event.commit_micros,
        };
        run_alone(call, copy, lanes).await?;
        lanes.barrier().await?;
        if let Some(reason) = requeue_reason.get() {
            return event.ticket.nack(reason).await;
        }
    }
    run_alone(last, event, lanes).await?;
    lanes.barrier().await
}

/// Runs a handler for a message that has no row.
async fn run_alone(call: &Call, event: RawEvent, lanes: &mut Lanes) -> Result<(), Error> {
    let running = call(event).map_err(|(_, error)| error)?;
    lanes.send(0, running).await
}

fn begin<T, F, R>(raw: RawEvent, handler: &Arc<F>) -> Result<Running, Undecoded>
where
    T: Row + Send + 'static,
    F: Fn(Event<T>) -> R + Send + Sync + 'static,
    R: Future + Send + 'static,
    R::Output: IntoAnswer,
{
    let is_settled = Arc::new(AtomicBool::new(false));
    let keep = |ticket| AckRoute::Handler(ticket, Arc::clone(&is_settled));
    let ticket: Ticket = raw.ticket.clone();
    let event = match typed::<T>(raw, keep) {
        Typed::Event(event) => event,
        Typed::Bad(ticket, error) => return Err((ticket, error)),
        Typed::Unwanted(ticket) | Typed::Gap(ticket, _) => return Ok(Box::pin(ticket.ack())),
    };
    let handler = Arc::clone(handler);
    Ok(Box::pin(async move {
        let reason = handler(event).await.requeue_reason();
        match reason {
            _ if is_settled.load(Ordering::Acquire) => Ok(()),
            None => ticket.ack().await,
            Some(reason) => ticket.nack(&reason).await,
        }
    }))
}

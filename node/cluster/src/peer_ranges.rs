//! Fetches dump ranges for this node's sessions from the dump controller on the current leader.
//!
//! A task keeps this node registered as a member of the leader's controller: directly if this node
//! is the leader, otherwise over the peer API. A ticket belongs to the membership that pulled it.
//! When that membership ends, the ticket's row stream closes without an end marker, finishing the
//! ticket is rejected, and the next controller assigns the range again.
//!
//! Tickets are renumbered locally, because two controllers may issue the same number. Rows come
//! directly from the node that the ticket names, regardless of the leader.

pub mod frames;

mod context;

mod link;

mod rows;

pub mod wire;

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use async_trait::async_trait;
use pgcapture_actors::{
    cursors::SubscriptionId,
    dump::{
        Delivered, DumpError, GiveUpReason, OpenedRange, RangeSource, RangeTicket, ReadRequest,
    },
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::lsn::Lsn;
use tokio::sync::{oneshot, watch};
use tokio_util::task::TaskTracker;

use self::link::{LeaderTracker, Link, follow, watch_dumps};
pub use self::{context::RangesContext, frames::OPEN_PATH};

/// A `RangeSource` backed by the leader's dump controller.
#[derive(Debug)]
pub struct PeerRanges {
    inner: Arc<Inner>,
    _tasks: Vec<Task<()>>,
}

#[derive(Debug)]
struct Inner {
    tracker: Arc<LeaderTracker>,
    taken: Mutex<HashMap<u64, HeldTicket>>,
    number: AtomicU64,
    /// Calls that must run to completion even if the caller is cancelled.
    calls: TaskTracker,
}

/// A ticket with the controller's original number, and the membership that pulled it.
#[derive(Clone, Debug)]
struct HeldTicket {
    link: Link,
    ticket: RangeTicket,
}

impl PeerRanges {
    /// Starts the tasks that track the leader.
    #[must_use]
    pub fn start(leadership: RangesContext) -> Self {
        let node = leadership.node.clone();
        let tracker = Arc::new(LeaderTracker::new(leadership));
        let following = follow(Arc::clone(&tracker));
        let mut tasks = vec![spawn(TaskKind::PeerRanges, &node, following)];
        if let Some(state) = tracker.context.state.clone() {
            let watching = watch_dumps(Arc::clone(&tracker), state);
            tasks.push(spawn(TaskKind::PeerRanges, "dumps", watching));
        }
        let inner = Arc::new(Inner {
            tracker,
            taken: Mutex::default(),
            number: AtomicU64::new(0),
            calls: TaskTracker::new(),
        });
        Self {
            inner,
            _tasks: tasks,
        }
    }
}

impl Inner {
    /// Ignores lock poisoning, because a panic leaves the map consistent.
    fn taken(&self) -> MutexGuard<'_, HashMap<u64, HeldTicket>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, ticket: &RangeTicket) -> Result<HeldTicket, DumpError> {
        let found = self.taken().get(&ticket.number).cloned();
        found.ok_or_else(|| wire::unavailable("the range has already ended"))
    }

    fn should_pull(&self, id: &SubscriptionId) -> bool {
        self.tracker.context.state.as_ref().is_none_or(|state| {
            let state = state.borrow();
            let mut dumps = state.dumps.values();
            dumps.any(|dump| {
                !dump.has_ended() && dump.stream == id.stream && dump.consumer == id.consumer
            })
        })
    }

    /// Pulls a range and gives its ticket a local number.
    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        let Some(link) = self.tracker.link.borrow().clone() else {
            return Ok(None);
        };
        let Some(ticket) = link.pull(id).await? else {
            return Ok(None);
        };
        let number = self.number.fetch_add(1, Ordering::Relaxed) + 1;
        let local_ticket = RangeTicket {
            number,
            ..ticket.clone()
        };
        self.taken().insert(number, HeldTicket { link, ticket });
        Ok(Some(local_ticket))
    }

    /// Reports a range as finished. The ticket is discarded whatever the response is. A controller
    /// that rejects the call assigns the range again. If the controller does not respond, the
    /// membership ends and all its ranges are given up.
    async fn finish(&self, ticket: &RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        let HeldTicket {
            link,
            ticket: taken,
        } = self.find(ticket)?;
        let finished = link.finish(taken, delivered).await;
        self.taken().remove(&ticket.number);
        finished
    }

    async fn give_up(&self, ticket: &RangeTicket, reason: GiveUpReason) {
        let taken = self.taken().remove(&ticket.number);
        if let Some(HeldTicket { link, ticket }) = taken {
            link.give_up(ticket, reason).await;
        }
    }
}

#[async_trait]
impl RangeSource for PeerRanges {
    fn changes(&self) -> watch::Receiver<u64> {
        self.inner.tracker.changes.subscribe()
    }

    /// Runs to completion even if the caller is cancelled. In that case the ticket is returned to
    /// the controller.
    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        if !self.inner.should_pull(id) {
            return Ok(None);
        }
        let (response, pulled) = oneshot::channel();
        let (inner, id) = (Arc::clone(&self.inner), id.clone());
        self.inner.calls.spawn(async move {
            let pulled = inner.pull(&id).await;
            if let Err(Ok(Some(ticket))) = response.send(pulled) {
                inner.give_up(&ticket, GiveUpReason::Disconnected).await;
            }
        });
        let shutting_down = |_| Err(wire::unavailable("the node is shutting down"));
        pulled.await.unwrap_or_else(shutting_down)
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        let HeldTicket { link, ticket } = self.inner.find(ticket)?;
        let leadership = &self.inner.tracker.context;
        let is_here = ticket.node.is_empty() || ticket.node == leadership.node;
        let (reported, taken) = (link.clone(), ticket.clone());
        let order = ReadRequest {
            ticket,
            at_least,
            stop: link.closed,
            on_read: Box::pin(async move { reported.was_read(&taken).await }),
        };
        let closed = order.stop.clone();
        let opening = async {
            if is_here {
                return leadership.reader.read(order).await;
            }
            rows::open(leadership, order, &self.inner.calls).await
        };
        let opened = closed.run_until_cancelled(opening).await;
        opened.unwrap_or_else(|| Err(wire::unavailable("another node is now the leader")))
    }

    /// Like [`Self::pull`], runs to completion even if the caller is cancelled.
    async fn finish(&self, ticket: RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        let inner = Arc::clone(&self.inner);
        let finishing = async move { inner.finish(&ticket, delivered).await };
        let finished = self.inner.calls.spawn(finishing).await;
        finished.unwrap_or_else(|_| Err(wire::unavailable("the node is shutting down")))
    }

    /// Runs to completion even if the caller is cancelled.
    async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        let inner = Arc::clone(&self.inner);
        let giving = async move { inner.give_up(&ticket, reason).await };
        if self.inner.calls.spawn(giving).await.is_err() {
            tracing::debug!("a dump range was released while the node was shutting down");
        }
    }
}

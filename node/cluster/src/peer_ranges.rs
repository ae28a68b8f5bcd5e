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

mod leadership;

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
    dump::{Delivered, DumpError, GivenUp, OpenedRange, RangeSource, RangeTicket, ReadOrder},
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::lsn::Lsn;
use tokio::sync::{oneshot, watch};
use tokio_util::task::TaskTracker;

use self::link::{Follower, Link, follow, hear_of_dumps};
pub use self::{frames::OPEN_PATH, leadership::Leadership};

/// A `RangeSource` backed by the leader's dump controller.
#[derive(Debug)]
pub struct PeerRanges {
    inner: Arc<Inner>,
    _tasks: Vec<Task<()>>,
}

#[derive(Debug)]
struct Inner {
    follower: Arc<Follower>,
    taken: Mutex<HashMap<u64, Taken>>,
    number: AtomicU64,
    /// Calls that must run to completion even if the caller is cancelled.
    calls: TaskTracker,
}

/// A ticket with the controller's original number, and the membership that pulled it.
#[derive(Clone, Debug)]
struct Taken {
    link: Link,
    ticket: RangeTicket,
}

impl PeerRanges {
    /// Starts the tasks that track the leader.
    #[must_use]
    pub fn start(leadership: Leadership) -> Self {
        let node = leadership.node.clone();
        let follower = Arc::new(Follower::new(leadership));
        let following = follow(Arc::clone(&follower));
        let mut tasks = vec![spawn(TaskKind::PeerRanges, &node, following)];
        if let Some(state) = follower.leadership.state.clone() {
            let hearing = hear_of_dumps(Arc::clone(&follower), state);
            tasks.push(spawn(TaskKind::PeerRanges, "dumps", hearing));
        }
        let inner = Arc::new(Inner {
            follower,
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
    fn taken(&self) -> MutexGuard<'_, HashMap<u64, Taken>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, ticket: &RangeTicket) -> Result<Taken, DumpError> {
        let found = self.taken().get(&ticket.number).cloned();
        found.ok_or_else(|| wire::away("the range has already ended"))
    }

    fn is_asking(&self, id: &SubscriptionId) -> bool {
        self.follower.leadership.state.as_ref().is_none_or(|state| {
            let state = state.borrow();
            let mut dumps = state.dumps.values();
            dumps.any(|dump| {
                !dump.is_over() && dump.stream == id.stream && dump.consumer == id.consumer
            })
        })
    }

    /// Pulls a range and gives its ticket a local number.
    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        let Some(link) = self.follower.link.borrow().clone() else {
            return Ok(None);
        };
        let Some(ticket) = link.pull(id).await? else {
            return Ok(None);
        };
        let number = self.number.fetch_add(1, Ordering::Relaxed) + 1;
        let shown = RangeTicket {
            number,
            ..ticket.clone()
        };
        self.taken().insert(number, Taken { link, ticket });
        Ok(Some(shown))
    }

    /// Reports a range as finished. The ticket is discarded whatever the response is. A controller
    /// that rejects the call assigns the range again. If the controller does not respond, the
    /// membership ends and all its ranges are given up.
    async fn finish(&self, ticket: &RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        let Taken {
            link,
            ticket: taken,
        } = self.find(ticket)?;
        let finished = link.finish(taken, delivered).await;
        self.taken().remove(&ticket.number);
        finished
    }

    async fn give_up(&self, ticket: &RangeTicket, reason: GivenUp) {
        let taken = self.taken().remove(&ticket.number);
        if let Some(Taken { link, ticket }) = taken {
            link.give_up(ticket, reason).await;
        }
    }
}

#[async_trait]
impl RangeSource for PeerRanges {
    fn changes(&self) -> watch::Receiver<u64> {
        self.inner.follower.changes.subscribe()
    }

    /// Runs to completion even if the caller is cancelled. In that case the ticket is returned to
    /// the controller.
    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        if !self.inner.is_asking(id) {
            return Ok(None);
        }
        let (answer, pulled) = oneshot::channel();
        let (inner, id) = (Arc::clone(&self.inner), id.clone());
        self.inner.calls.spawn(async move {
            let pulled = inner.pull(&id).await;
            if let Err(Ok(Some(ticket))) = answer.send(pulled) {
                inner.give_up(&ticket, GivenUp::Disconnected).await;
            }
        });
        let gone = |_| Err(wire::away("the node is shutting down"));
        pulled.await.unwrap_or_else(gone)
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        let Taken { link, ticket } = self.inner.find(ticket)?;
        let leadership = &self.inner.follower.leadership;
        let is_here = ticket.node.is_empty() || ticket.node == leadership.node;
        let (told, taken) = (link.clone(), ticket.clone());
        let order = ReadOrder {
            ticket,
            at_least,
            stop: link.gone,
            on_read: Box::pin(async move { told.was_read(&taken).await }),
        };
        let gone = order.stop.clone();
        let opening = async {
            if is_here {
                return leadership.reader.read(order).await;
            }
            let Leadership { peers, cluster, .. } = leadership;
            rows::open(peers, cluster, order, &self.inner.calls).await
        };
        let opened = gone.run_until_cancelled(opening).await;
        opened.unwrap_or_else(|| Err(wire::away("another node is now the leader")))
    }

    /// Like [`Self::pull`], runs to completion even if the caller is cancelled.
    async fn finish(&self, ticket: RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        let inner = Arc::clone(&self.inner);
        let finishing = async move { inner.finish(&ticket, delivered).await };
        let finished = self.inner.calls.spawn(finishing).await;
        finished.unwrap_or_else(|_| Err(wire::away("the node is shutting down")))
    }

    /// Runs to completion even if the caller is cancelled.
    async fn give_up(&self, ticket: RangeTicket, reason: GivenUp) {
        let inner = Arc::clone(&self.inner);
        let giving = async move { inner.give_up(&ticket, reason).await };
        if self.inner.calls.spawn(giving).await.is_err() {
            tracing::debug!("a dump range was released while the node was shutting down");
        }
    }
}

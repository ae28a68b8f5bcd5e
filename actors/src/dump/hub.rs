//! State shared by the dump controller, the worker and their handles. It survives actor restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pgcapture_engine::{
    cluster::State,
    codes,
    dump::schedule::{NODE_RANGES_MAX, NodeReach, RangeFailure},
};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{DumpError, GiveUpReason, RangeRetryPolicy, RowReader};
use crate::{
    consensus::{Consensus, ProposeError},
    cursors::SubscriptionId,
    memory::MemoryBudget,
};

/// The dump sources that each other node can read, by node name.
pub type OtherNodes = Arc<BTreeMap<String, NodeReach>>;

/// A node's identity and capacity for reading dumps.
#[derive(Clone, Debug)]
pub struct ReaderNode {
    /// The node's name. Empty on a single node.
    pub name: String,
    /// Maximum number of ranges that the node reads concurrently.
    pub permits: u32,
    pub memory: MemoryBudget,
    /// The dump sources that other nodes can read. Maintained while this node is the leader.
    pub others: watch::Receiver<OtherNodes>,
}

impl ReaderNode {
    /// Returns the configuration for a single node.
    #[must_use]
    pub fn single_node() -> Self {
        Self {
            name: String::new(),
            permits: NODE_RANGES_MAX,
            memory: MemoryBudget::default(),
            // The channel is already closed, so callers do not wait.
            others: watch::channel(OtherNodes::default()).1,
        }
    }
}

#[derive(Debug)]
pub(super) struct Hub {
    pub(super) node: ReaderNode,
    pub(super) consensus: Arc<dyn Consensus>,
    pub(super) reader: Arc<dyn RowReader>,
    /// Changes whenever a range may be available to pull.
    changes: watch::Sender<u64>,
    /// Subscriptions with an active dump. Other subscriptions need not query the controller.
    active_subscriptions: watch::Sender<Arc<BTreeSet<SubscriptionId>>>,
    /// Dump sources that this node may currently read from.
    readable: watch::Sender<Arc<BTreeSet<String>>>,
    /// The highest ticket number issued, across controller restarts.
    last_ticket: AtomicU64,
    /// Tickets whose requester left before the response arrived. Bounded by the number of ranges
    /// that may run.
    lost: Mutex<Vec<u64>>,
    began: Instant,
    stopping: CancellationToken,
}

impl Hub {
    pub(super) fn new(
        node: ReaderNode,
        consensus: Arc<dyn Consensus>,
        reader: Arc<dyn RowReader>,
    ) -> Self {
        Self {
            node,
            consensus,
            reader,
            changes: watch::Sender::new(0),
            active_subscriptions: watch::Sender::default(),
            readable: watch::Sender::default(),
            last_ticket: AtomicU64::new(0),
            lost: Mutex::default(),
            began: Instant::now(),
            stopping: CancellationToken::new(),
        }
    }

    /// Returns the time since the hub was created, which is the schedule's clock.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    pub(super) fn stopping(&self) -> CancellationToken {
        self.stopping.clone()
    }

    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Notifies all watchers that a range may be available to pull.
    pub(super) fn wake(&self) {
        self.changes.send_modify(|number| *number += 1);
    }

    pub(super) fn has_active_dump(&self, id: &SubscriptionId) -> bool {
        self.active_subscriptions.borrow().contains(id)
    }

    pub(super) fn set_active_subscriptions(&self, subscriptions: BTreeSet<SubscriptionId>) {
        self.active_subscriptions.send_if_modified(|known| {
            let is_new = **known != subscriptions;
            if is_new {
                *known = Arc::new(subscriptions);
            }
            is_new
        });
    }

    pub(super) fn readable(&self) -> watch::Receiver<Arc<BTreeSet<String>>> {
        self.readable.subscribe()
    }

    /// Records whether this node may read from a dump source.
    pub(super) fn set_readable(&self, replica: &str, may_read: bool) {
        self.readable.send_if_modified(|known| {
            let is_new = known.contains(replica) != may_read;
            if is_new && may_read {
                Arc::make_mut(known).insert(replica.to_owned());
            } else if is_new {
                Arc::make_mut(known).remove(replica);
            }
            is_new
        });
    }

    /// Removes dump sources that are no longer in the cluster state.
    pub(super) fn forget_replicas(&self, state: &State) {
        self.readable.send_if_modified(|known| {
            let is_known = |name: &String| state.dump_source(name).is_some();
            let is_new = !known.iter().all(is_known);
            if is_new {
                Arc::make_mut(known).retain(is_known);
            }
            is_new
        });
    }

    pub(super) fn last_ticket(&self) -> u64 {
        self.last_ticket.load(Ordering::Relaxed)
    }

    pub(super) fn set_last_ticket(&self, number: u64) {
        self.last_ticket.fetch_max(number, Ordering::Relaxed);
    }

    /// Takes back a ticket that never reached its requester.
    pub(super) fn return_lost_ticket(&self, number: u64) {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        lost.push(number);
        drop(lost);
        self.wake();
    }

    pub(super) fn take_lost(&self) -> Vec<u64> {
        let mut lost = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *lost)
    }
}

/// Returns the error for an unavailable controller.
pub(super) fn unavailable() -> DumpError {
    DumpError {
        error_code: &codes::dump::CONTROLLER_UNAVAILABLE,
        message: "this node's dump controller is restarting, or the node is shutting down"
            .to_owned(),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

impl From<ProposeError> for DumpError {
    fn from(error: ProposeError) -> Self {
        use pgcapture_engine::cluster::Rejection;
        let message = error.to_string();
        let (error_code, retry_policy) = match &error {
            ProposeError::Store { .. } | ProposeError::Unavailable { .. } => {
                (&codes::dump::PROGRESS_NOT_SAVED, RangeRetryPolicy::Retry)
            }
            ProposeError::TooLarge { .. } | ProposeError::StateFull { .. } => {
                (error.error_code(), RangeRetryPolicy::Fail)
            }
            ProposeError::Rejected(rejection) => {
                let error_code = match rejection {
                    Rejection::Dump(rejection) => rejection.error_code(),
                    Rejection::Replica(rejection) => rejection.error_code(),
                    Rejection::Upgrade(rejection) => rejection.error_code(),
                    Rejection::UnknownSource { .. }
                    | Rejection::SourceExists { .. }
                    | Rejection::StreamTaken { .. }
                    | Rejection::SlotTaken { .. }
                    | Rejection::InvalidName(_)
                    | Rejection::EpochMoved { .. }
                    | Rejection::NodeExists { .. }
                    | Rejection::NodeNumber { .. }
                    | Rejection::TooManyNodes
                    | Rejection::TooManySources
                    | Rejection::OptionLimit { .. }
                    | Rejection::JobOfOtherSource { .. }
                    | Rejection::Protocol { .. }
                    | Rejection::LogTaken { .. } => &codes::dump::BAD_REQUEST,
                };
                (error_code, RangeRetryPolicy::Fail)
            }
        };
        Self {
            error_code,
            message,
            retry_policy,
        }
    }
}

impl GiveUpReason {
    /// Returns the stable lower-case name.
    pub(crate) const fn as_str(&self) -> &'static str {
        match self {
            Self::Disconnected => "disconnected",
            Self::Requeued(_) => "requeued",
            Self::Stalled => "stalled",
            Self::TooOld => "too_old",
            Self::Failed(_) => "failed",
        }
    }
}

impl From<GiveUpReason> for RangeFailure {
    fn from(reason: GiveUpReason) -> Self {
        match reason {
            GiveUpReason::Disconnected => Self::Disconnected,
            GiveUpReason::TooOld => {
                Self::TooOld("timed out waiting for a recent enough snapshot".to_owned())
            }
            GiveUpReason::Requeued(reason) => Self::Consumer(format!("requeued: {reason}")),
            GiveUpReason::Stalled => Self::Consumer(
                "timed out waiting for the consumer to receive or acknowledge rows".to_owned(),
            ),
            GiveUpReason::Failed(error) => match error.retry_policy {
                RangeRetryPolicy::Retry if is_late(&error) => {
                    Self::TooOld(format!("{}: {error}", error.error_code.code))
                }
                RangeRetryPolicy::Retry => Self::ReadError(error.into()),
                RangeRetryPolicy::OtherNode => Self::NodeLost(error.to_string()),
                RangeRetryPolicy::Replan => Self::Rewritten(error.message),
                RangeRetryPolicy::Fail => Self::Permanent(error.into()),
            },
        }
    }
}

/// Returns whether the error means that the dump source has no recent enough snapshot. That affects
/// every range, not just this one.
fn is_late(error: &DumpError) -> bool {
    let late = [
        &codes::dump_source::REPLICA_LAGGING,
        &codes::dump_source::SNAPSHOT_WAITS,
    ];
    late.iter().any(|late| late.code == error.error_code.code)
}

impl From<DumpError> for pgcapture_engine::cluster::TableFailure {
    fn from(error: DumpError) -> Self {
        Self {
            code: error.error_code.code.to_owned(),
            text: error.message,
        }
    }
}

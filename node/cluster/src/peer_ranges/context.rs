//! The current leader and the other dependencies that a node needs to take part in dumps.

use std::sync::Arc;

use pgcapture_actors::{
    dump::{RangeReader, RangeSource},
    memory::MemoryBudget,
};
use pgcapture_engine::cluster::State;
use tokio::sync::watch;

use crate::peers::Peers;

/// The dependencies of `PeerRanges`.
#[derive(Debug)]
pub struct RangesContext {
    /// This node's name.
    pub node: String,
    /// This node's address.
    pub address: String,
    /// The cluster that this node belongs to.
    pub cluster: String,
    /// The leader's address, or `None` while there is no leader.
    pub leader: watch::Receiver<Option<String>>,
    /// This node's dump controller, used while this node is the leader.
    pub local: Arc<dyn RangeSource>,
    /// Reads ranges on this node, regardless of the leader.
    pub reader: Arc<dyn RangeReader>,
    pub peers: Peers,
    /// The budget to which rows from other nodes are charged.
    pub memory: MemoryBudget,
    /// The cluster state. If set, only subscriptions with an unfinished dump pull ranges. If
    /// `None`, all subscriptions do.
    pub state: Option<watch::Receiver<Arc<State>>>,
}

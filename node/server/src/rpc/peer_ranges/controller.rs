//! Dependencies of the `PeerRanges` service.

use std::sync::Arc;

use pgcapture_actors::dump::{RangeReader, RangeSource};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Dependencies of the `PeerRanges` service.
#[derive(Debug)]
pub struct Controller {
    /// The cluster ID.
    pub cluster: String,
    /// This node's address.
    pub address: String,
    /// The leader's address; only the leader hands out ranges.
    pub leader: watch::Receiver<Option<String>>,
    /// This node's dump controller.
    pub ranges: Arc<dyn RangeSource>,
    /// Reads ranges on this node.
    pub reader: Arc<dyn RangeReader>,
    /// Pending `Finish` and `GiveUp` operations. Shutdown waits for them.
    pub operations: TaskTracker,
    /// Ends the streams when the node stops.
    pub stop: CancellationToken,
}

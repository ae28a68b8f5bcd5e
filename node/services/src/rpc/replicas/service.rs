//! What the service stands on.

use std::sync::Arc;

use pgcapture_actors::dump::DumpControllerHandle;
use pgcapture_proto::admin::v1::Replica;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{followers::Followers, replicas::Replicas};

/// The word for a replica that follows, among those for the others.
pub(in crate::rpc) const FOLLOWER: &str = "follower";

/// The service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ReplicasService {
    /// The node's replicas.
    pub replicas: Arc<Replicas>,
    /// Those that follow.
    pub followers: Arc<Followers>,
    /// Who knows how they are.
    pub dumps: DumpControllerHandle,
    /// Orders under way; awaited when the node stops.
    pub orders: TaskTracker,
    /// Ends comparisons: the node stops.
    pub stop: CancellationToken,
}

/// Returns the name of a replica.
pub(in crate::rpc) fn name_of(replica: &Replica) -> &str {
    let definition = replica.definition.as_ref();
    definition.map_or("", |definition| &definition.name)
}

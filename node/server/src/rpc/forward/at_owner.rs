//! Forwards an operation to a subscription's owner, and takes over the subscription if the owner is
//! down.
//!
//! The rule is the same as for Capture streams: a node that refuses connections is down, and a node
//! that does not respond is considered down after several attempts. This node then becomes the
//! owner and runs the operation.

use pgcapture_cluster::owners::{OwnerGuard, SubscriptionOwners};
use pgcapture_engine::cluster::SubscriptionId;
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{Forward, deadline, is_unreachable};
use crate::rpc::capture::forward::{Attempts, RetryAction, classify_failure, ownership_status};

/// The result of routing an operation to the owner of a subscription.
pub(in crate::rpc) enum AtOwner<R> {
    /// The owner has run the operation.
    Remote(Response<R>),
    /// This node must run the operation. If it took over the subscription, it remains the owner
    /// while the guard is held.
    Local(Option<OwnerGuard>),
}

impl Forward {
    /// Runs an operation on the subscription's owner.
    ///
    /// If the owner is down, this node takes over for a mutating operation. For a read-only
    /// operation, it responds from the cluster state.
    pub(in crate::rpc) async fn at_owner<T: Message + Clone, R: Message + Default>(
        &self,
        owners: &SubscriptionOwners,
        method: &str,
        request: &Request<T>,
        id: &SubscriptionId,
        will_change: bool,
    ) -> Result<AtOwner<R>, Status> {
        let (started, left) = (Instant::now(), deadline::of(request.metadata()));
        let mut attempts = Attempts::new();
        let mut has_replaced = false;
        while let Some(owner) = self.subscription_owner(request, id) {
            let mut forwarded = Request::new(request.get_ref().clone());
            if let Some(left) = left {
                forwarded.set_timeout(left.saturating_sub(started.elapsed()));
            }
            let failure = match self.send(&owner, method, &forwarded).await {
                Err(status) if is_unreachable(&status) => status,
                response => return response.map(AtOwner::Remote),
            };
            if !will_change {
                return Ok(AtOwner::Local(None));
            }
            match attempts.on_lost(classify_failure(&failure), rand::random()) {
                RetryAction::Replace => {
                    let (node, subscription) = (&owner.name, &id.consumer);
                    tracing::info!(
                        node,
                        subscription,
                        "taking over a subscription whose owner is down"
                    );
                    let replaced = owners.replace(id, &owner.name).await;
                    replaced.map_err(|error| ownership_status(&error))?;
                    has_replaced = true;
                }
                RetryAction::Pause(pause) => tokio::time::sleep(pause).await,
                RetryAction::Fail => return Err(failure),
            }
        }
        let held = if has_replaced {
            owners.place_forwarded(id).await
        } else {
            None
        };
        Ok(AtOwner::Local(held))
    }
}

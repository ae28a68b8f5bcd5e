//! Forwards an operation to a subscription's owner, and takes over the subscription if the owner is
//! down.
//!
//! The rule is the same as for Capture streams: a node that refuses connections is down, and a node
//! that does not respond is considered down after several attempts. This node then becomes the
//! owner and runs the operation.

use pgcapture_cluster::homes::{Held, Homes};
use pgcapture_engine::cluster::SubscriptionId;
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{Forward, deadline, is_away};
use crate::rpc::capture::forward::{Attempts, Next, lost_of, unplaced};

/// Where an operation runs.
pub(in crate::rpc) enum AtHome<R> {
    /// The owner has run the operation.
    Answered(Response<R>),
    /// This node must run the operation. If it took over the subscription, it remains the owner
    /// while the guard is held.
    Here(Option<Held>),
}

impl Forward {
    /// Runs an operation on the subscription's owner.
    ///
    /// If the owner is down, this node takes over for a mutating operation. For a read-only
    /// operation, it responds from the cluster state.
    pub(in crate::rpc) async fn at_home<T: Message + Clone, R: Message + Default>(
        &self,
        homes: &Homes,
        (method, request): (&str, &Request<T>),
        (id, will_change): (&SubscriptionId, bool),
    ) -> Result<AtHome<R>, Status> {
        let (began, left) = (Instant::now(), deadline::of(request.metadata()));
        let mut attempts = Attempts::new();
        let mut has_replaced = false;
        while let Some(home) = self.home(request, id) {
            let mut asked = Request::new(request.get_ref().clone());
            if let Some(left) = left {
                asked.set_timeout(left.saturating_sub(began.elapsed()));
            }
            let away = match self.ask(&home, method, &asked).await {
                Err(status) if is_away(&status) => status,
                answer => return answer.map(AtHome::Answered),
            };
            if !will_change {
                return Ok(AtHome::Here(None));
            }
            match attempts.on_lost(lost_of(&away), rand::random()) {
                Next::Replace => {
                    let (node, subscription) = (&home.name, &id.consumer);
                    tracing::info!(
                        node,
                        subscription,
                        "taking over a subscription whose owner is down"
                    );
                    let replaced = homes.replace(id, &home.name).await;
                    replaced.map_err(|error| unplaced(&error))?;
                    has_replaced = true;
                }
                Next::Pause(pause) => tokio::time::sleep(pause).await,
                Next::Fail => return Err(away),
            }
        }
        let held = if has_replaced {
            homes.place_forwarded(id).await
        } else {
            None
        };
        Ok(AtHome::Here(held))
    }
}

//! Orders to the node that keeps a subscription, also when that node is gone.
//!
//! The rule is that of streams: a node that refuses connections is gone, and one that is silent is taken
//! for gone after a while. Then this node becomes the home instead and does what was ordered.

use pgcapture_agreed::homes::{Held, Homes};
use pgcapture_engine::cluster::SubscriptionId;
use prost::Message;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{Forward, deadline, is_away};
use crate::rpc::capture::forward::{Attempts, Next, lost_of, unplaced};

/// Where an order was, or is to be, done.
pub(in crate::rpc) enum AtHome<R> {
    /// The home has done it.
    Answered(Response<R>),
    /// This node does it; what it took over from another node stays here while this is kept.
    Here(Option<Held>),
}

impl Forward {
    /// Has the home of a subscription do what is ordered. One that is gone is replaced by this node if the
    /// order will change something; else this node answers from what is agreed on.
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
                    tracing::info!(node, subscription, "replaces a home that is gone");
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

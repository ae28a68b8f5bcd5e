//! Routes a Capture stream to this node or to the owner of its subscription.

use std::{sync::Arc, time::Duration};

use http::HeaderValue;
use pgcapture_actors::{
    clock,
    cursors::SubscriptionId,
    gateway::{CaptureError, Deliveries, GatewayHandle, GatewayLimits},
};
use pgcapture_cluster::{
    owners::{OwnerGuard, SessionPlacement, SubscriptionOwners},
    resolver::subscription_of,
};
use pgcapture_engine::delivery::capture_options::CaptureOptions;
use pgcapture_proto::pgcapture::CaptureInit;
use tonic::Status;

use super::{
    call::capture_status,
    client::{Client, SharedClient},
    forward::{
        self, Attempts, ForwardFailure, Forwarded, RetryAction, not_owner_status, owner_lost,
        ownership_status,
    },
};
use crate::{
    rpc::{
        auth::{no_stream, roles::Streams},
        router::UriRouter,
    },
    sinks::check_not_reserved,
};

/// The parameter that gives a new subscription's first position.
const START: &str = "Start";

/// The parameter of a session that has no subscription.
const PEEK: &str = "Peek";

/// The context needed to open a stream. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Opening {
    pub(super) gateway: GatewayHandle,
    pub(super) owners: SubscriptionOwners,
    pub(super) uris: Arc<UriRouter>,
    /// The client's `grpc-timeout` header.
    pub(super) timeout: Option<HeaderValue>,
}

/// An open stream, served locally or forwarded.
pub(super) enum Opened {
    Local(Deliveries, Option<OwnerGuard>),
    Remote(Box<Forwarded>),
}

impl Opening {
    /// Reads the init message and opens the stream on the node that must serve it.
    pub(super) async fn open(
        self,
        mut client: Client,
        streams: Streams,
        is_forwarded: bool,
    ) -> Result<Opened, Status> {
        let deadline: Duration = GatewayLimits::default().init_deadline;
        let init = tokio::time::timeout(deadline, client.init()).await;
        let mut init = init.map_err(|_| capture_status(&CaptureError::InitTimeout(deadline)))?;
        // The forwarding node has already resolved the uri.
        if let Some(init) = init.as_mut().filter(|_| !is_forwarded) {
            let resolved = self.uris.resolve(&init.uri, &streams).await?;
            if resolved != init.uri {
                init.uri = resolved;
                client.replace_init(init.clone());
            }
        }
        let uri = init.as_ref().map_or("", |init| &init.uri);
        if !streams.allows_uri(uri) {
            return Err(no_stream(uri));
        }
        let Some(id) = self.subscription(init.as_ref()) else {
            return self.open_local(client, None).await;
        };
        check_not_reserved(&self.owners.state(), &id)?;
        self.gateway
            .check_name(&id)
            .await
            .map_err(|error| capture_status(&error))?;
        if is_forwarded {
            let held = self.owners.place_forwarded(&id).await;
            return self
                .open_local(client, Some(held.ok_or_else(not_owner_status)?))
                .await;
        }
        if let Some(init) = init.and_then(|init| self.after_restore(init, &id)) {
            client.replace_init(init);
        }
        self.find(id, client.share(), Attempts::new()).await
    }

    /// Rewrites an init message to start at the earliest change instead of the latest, if a restore may have lost the
    /// client's committed position. Otherwise returns `None`.
    ///
    /// A subscription that still has its committed position ignores the start parameter.
    fn after_restore(&self, mut init: CaptureInit, id: &SubscriptionId) -> Option<CaptureInit> {
        let state = self.owners.state();
        let parameters = &mut init.parameters.get_or_insert_default().fields;
        let is_latest = parameters
            .get(START)
            .is_none_or(|it| *it == "latest".into());
        if !is_latest
            || parameters.get(PEEK) == Some(&true.into())
            || !state.may_have_lost_consumers(&id.stream, clock::now())
        {
            return None;
        }
        parameters.insert(START.to_owned(), "earliest".into());
        Some(init)
    }

    /// Reopens a stream that was lost before anything was delivered.
    pub(super) async fn reopen(
        self,
        forwarded: Forwarded,
        lost: ForwardFailure,
    ) -> Result<Opened, Status> {
        let Forwarded {
            node,
            id,
            client,
            mut attempts,
            ..
        } = forwarded;
        self.handle_failure(&id, &node, lost, &mut attempts).await?;
        self.find(id, client, attempts).await
    }

    /// Returns the subscription whose owner must serve the stream, or `None` if any node can.
    ///
    /// Any node can serve a peek, which stores no state. An invalid request is rejected by the
    /// local gateway.
    fn subscription(&self, init: Option<&CaptureInit>) -> Option<SubscriptionId> {
        let init = init?;
        let parameters = init.parameters.clone().unwrap_or_default();
        let (options, _) = CaptureOptions::parse(&parameters).ok()?;
        let id = subscription_of(&init.uri);
        (!options.peek && self.owners.has_stream(&id)).then_some(id)
    }

    async fn open_local(&self, client: Client, held: Option<OwnerGuard>) -> Result<Opened, Status> {
        let requests = Box::new(client.requests());
        let deliveries = self.gateway.capture(requests).await;
        let deliveries = deliveries.map_err(|error| capture_status(&error))?;
        Ok(Opened::Local(deliveries, held))
    }

    async fn find(
        self,
        id: SubscriptionId,
        client: SharedClient,
        mut attempts: Attempts,
    ) -> Result<Opened, Status> {
        loop {
            let placed = self.owners.place(&id).await;
            let (node, address) = match placed.map_err(|error| ownership_status(&error))? {
                SessionPlacement::Local(held) => {
                    let client = client.take().ok_or_else(not_owner_status)?;
                    return self.open_local(client, Some(held)).await;
                }
                SessionPlacement::Remote { node, address } => (node, address),
            };
            let (peers, me) = (self.owners.peers(), self.owners.node());
            match forward::open(peers, &address, me, self.timeout.as_ref(), &client).await {
                Ok(response) => {
                    let stopping = self.owners.stop().clone().cancelled_owned();
                    let forwarded = Forwarded::new(id, node, client, attempts, response, stopping);
                    return Ok(Opened::Remote(Box::new(forwarded)));
                }
                Err(_) if !client.is_replayable() => {
                    return Err(owner_lost(&node, "the node is unreachable"));
                }
                Err(lost) => {
                    self.handle_failure(&id, &node, lost, &mut attempts).await?;
                }
            }
        }
    }

    /// Handles a failed attempt: replaces the owner, backs off, or gives up.
    async fn handle_failure(
        &self,
        id: &SubscriptionId,
        node: &str,
        lost: ForwardFailure,
        attempts: &mut Attempts,
    ) -> Result<(), Status> {
        match attempts.on_lost(lost, rand::random()) {
            RetryAction::Replace => {
                tracing::info!(
                    node,
                    subscription = id.consumer,
                    "replacing a subscription owner that is down"
                );
                let replaced = self.owners.replace(id, node).await;
                replaced.map_err(|error| ownership_status(&error))
            }
            RetryAction::Pause(pause) => {
                tokio::time::sleep(pause).await;
                Ok(())
            }
            RetryAction::Fail => Err(owner_lost(node, "all retries failed")),
        }
    }
}

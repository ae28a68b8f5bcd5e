//! The gateway: serves consumer sessions, their subscriptions and their acknowledgements.
//!
//! [`GatewayHandle`] is the entry point. One `Gateway` actor per node handles commands (join, end,
//! drain) and starts one `GatewaySession` actor per Capture stream.
//!
//! A session *pulls* batches from its subscription while its consumer has capacity. A slow or stuck
//! consumer therefore has nothing queued, blocks no other consumer and uses no extra memory.
//!
//! This module is independent of gRPC: requests arrive through [`RequestSource`], and framed
//! messages leave through [`Deliveries`]. An acknowledgement goes from `session` to the engine's
//! `ledger`, and `hub` saves it in [`crate::cursors`]. A consumer in the same process uses
//! [`LocalSession`].
//!
//! The modules are listed in dependency order. Each uses only those above it.
//!
//! # Invariants
//!
//! - Dump rows are merged into the stream at their exact position: after every earlier change, and
//!   before every change at or after that position ([`pgcapture_engine::delivery::subscription`]).
//! - An acknowledgement is committed once its cursor is durable. Cursors are saved together, every
//!   [`CURSOR_SAVE_INTERVAL`] and when a session ends.
//! - A position that retention has removed is an error. A session never silently starts later.

mod limits;

mod resolve;

mod metadata;

mod error;

mod meters;

mod feed;

mod delivery;

mod writer;

mod subscription;

mod too_long;

mod oldest_pending;

mod presence;

mod hub;

mod annotate;

mod report;

mod intake;

mod flow;

mod membership;

mod transport;

mod session;

mod peek;

mod feeders;

mod local;

mod actor;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

pub use pgcapture_engine::delivery::subscription::{LastSeen, SubscriptionStatus};
use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::capture_options::{OptionError, StartAt},
    delivery::ledger::Capacity,
};
use pgcapture_proto::pgcapture::CaptureInit;

use self::{
    actor::{ActorHandle, EndSessions, StartSession},
    hub::Hub,
    limits::CONSUMER_NAME_BYTES_MAX,
};
pub use self::{
    error::{CaptureError, EndReason, GatewayError, RequestError},
    limits::GatewayLimits,
    local::{LocalSession, SessionEnded},
    metadata::StreamMetadata,
    resolve::{ResolveError, Resolved, UriResolver},
    transport::{Deliveries, RequestSource, SessionRequest},
    writer::Chunk,
};
pub use crate::cursors::CURSOR_SAVE_INTERVAL;
use crate::{
    cursors::{Cursor, CursorStore, SubscriptionId},
    dump::RangeSource,
};

/// A handle to the gateway of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct GatewayHandle {
    hub: Arc<Hub>,
    actor: ActorHandle,
}

impl GatewayHandle {
    /// Starts the gateway. It runs until [`Self::drain`] returns.
    ///
    /// # Panics
    ///
    /// Panics if called outside an actix `System` on a tokio runtime.
    #[must_use]
    pub fn start(
        resolver: Arc<dyn UriResolver>,
        cursors: Arc<dyn CursorStore>,
        ranges: Arc<dyn RangeSource>,
        limits: GatewayLimits,
    ) -> Self {
        let hub = Arc::new(Hub::new(resolver, cursors, ranges, limits));
        let actor = actor::start(&hub);
        Self { hub, actor }
    }

    /// Enables the options `Schemas` and `DumpMarks`. Only the first call has an effect.
    pub fn set_metadata(&self, metadata: Arc<dyn StreamMetadata>) {
        self.hub.metadata.get_or_init(|| metadata);
    }

    /// Opens a session. The returned `Deliveries` yields the session's messages and the reason why
    /// it ended. Dropping it ends the session.
    ///
    /// # Errors
    ///
    /// [`CaptureError`] if the node accepts no more sessions. Errors in the requests themselves are
    /// reported through `Deliveries`.
    pub async fn capture(
        &self,
        requests: Box<dyn RequestSource>,
    ) -> Result<Deliveries, CaptureError> {
        let (session, deliveries) = transport::pair(requests);
        self.actor.send(StartSession(session)).await??;
        Ok(deliveries)
    }

    /// Opens a session for a consumer in this process. `init` is the same as for a Capture stream.
    ///
    /// # Errors
    ///
    /// [`CaptureError`] if a parameter is invalid or the node accepts no more sessions. Later
    /// errors, such as an unknown uri, are reported by [`LocalSession::next_batch`].
    pub async fn subscribe(&self, init: CaptureInit) -> Result<LocalSession, CaptureError> {
        let (session, local) = LocalSession::pair(init, None)?;
        self.actor.send(StartSession(session)).await??;
        Ok(local)
    }

    /// Like [`Self::subscribe`], for a consumer that writes large batches. The session may leave
    /// `window` unacknowledged for any time, instead of its share of `limits.in_flight`.
    ///
    /// The gateway keeps no copy of the unacknowledged changes. The session therefore waits until it
    /// has the subscription to itself, and ends if it requeues a change.
    ///
    /// # Errors
    ///
    /// See [`Self::subscribe`].
    pub async fn subscribe_with_window(
        &self,
        init: CaptureInit,
        window: Capacity,
    ) -> Result<LocalSession, CaptureError> {
        let (session, local) = LocalSession::pair(init, Some(window))?;
        self.actor.send(StartSession(session)).await??;
        Ok(local)
    }

    /// Rejects a consumer name that is too long, unless its subscription already exists from an earlier release.
    pub async fn check_name(&self, id: &SubscriptionId) -> Result<(), CaptureError> {
        let length = id.consumer.len();
        if length <= CONSUMER_NAME_BYTES_MAX || self.hub.cursors.load(id).await?.is_some() {
            return Ok(());
        }
        let reason = format!(
            "the consumer's name has {length} bytes; use at most {CONSUMER_NAME_BYTES_MAX}"
        );
        Err(OptionError {
            name: "uri".to_owned(),
            reason,
        }
        .into())
    }

    /// Returns every subscription, connected or not, ordered by name.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Cursors`] if the store cannot be read.
    pub async fn subscriptions(&self) -> Result<Vec<SubscriptionStatus>, GatewayError> {
        report::all(&self.hub).await
    }

    /// Like [`Self::subscriptions`], but needs no quorum. A committed position may be outdated.
    pub async fn subscriptions_known_here(&self) -> Vec<SubscriptionStatus> {
        report::all_known_here(&self.hub).await
    }

    /// Returns when this node last served each subscription, since it started.
    #[must_use]
    pub fn last_seen(&self) -> BTreeMap<SubscriptionId, LastSeen> {
        self.hub.presence.last_seen()
    }

    /// Frees this node's records of removed subscriptions, and returns the existing subscriptions.
    /// Call it periodically, because any node may remove a subscription.
    #[must_use]
    pub fn forget_removed(&self) -> BTreeSet<SubscriptionId> {
        let positions = self.hub.cursors.local_positions().into_iter();
        let existing = positions.map(|(id, _)| id).collect();
        self.hub.presence.retain(&existing);
        self.hub.oldest_pending.retain(&existing);
        existing
    }

    /// Returns the current low watermark of a subscription that this node holds in memory.
    #[must_use]
    pub fn low_watermark(&self, id: &SubscriptionId) -> Option<Checkpoint> {
        let mut statuses = self
            .hub
            .subscriptions()
            .into_iter()
            .filter_map(|it| it.status(self.hub.now()));
        statuses.find(|it| it.id == *id).map(|it| it.low_watermark)
    }

    /// Updates the gauges of all subscriptions, including those without sessions.
    pub async fn report_metrics(&self) {
        report::gauges(&self.hub).await;
    }

    /// Moves a subscription to `start`, creating the subscription if necessary. The new position is
    /// durable on return.
    ///
    /// Connected sessions are first ended with ABORTED, so that acknowledgements for the old
    /// position cannot affect the new one. Consumers that reconnect continue at the new position.
    ///
    /// # Errors
    ///
    /// [`GatewayError`] if the stream is unknown, the position is not in the change log, or another
    /// node owns the subscription. The subscription has not moved in these cases. After
    /// [`GatewayError::Cursors`] it may have moved, and retrying is safe.
    pub async fn seek(&self, id: &SubscriptionId, start: StartAt) -> Result<(), GatewayError> {
        let resolved = self.hub.resolve_id(id).await?;
        let (log, memory) = (&resolved.log, &self.hub.limits.memory);
        let mut position = feed::find_position(log, start, memory).await?;
        // Keep an older position that is still readable: an earlier owner of the source may have those changes.
        if start == StartAt::Earliest
            && let Some(Cursor { low_watermark, .. }) = self.hub.cursors.load(id).await?
            && low_watermark < position.low_watermark
            && memory
                .limit_searches(feed::is_readable(log, low_watermark))
                .await?
        {
            position.low_watermark = low_watermark;
        }
        self.move_to(id, position).await
    }

    /// Moves a subscription to the oldest change in the owner's change log, even if older changes are still readable
    /// from an earlier owner.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::seek`].
    pub async fn skip_removed(&self, id: &SubscriptionId) -> Result<(), GatewayError> {
        let resolved = self.hub.resolve_id(id).await?;
        let position =
            feed::find_position(&resolved.log, StartAt::Earliest, &self.hub.limits.memory).await?;
        self.move_to(id, position).await
    }

    async fn move_to(&self, id: &SubscriptionId, position: Cursor) -> Result<(), GatewayError> {
        self.end_sessions(Some(id), EndReason::Moved).await?;
        self.hub.seek(id, position).await
    }

    /// Creates a subscription at `start`, and returns whether it is new. An existing subscription
    /// keeps its position and its sessions.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::seek`].
    pub async fn create(&self, id: &SubscriptionId, start: StartAt) -> Result<bool, GatewayError> {
        let resolved = self.hub.resolve_id(id).await?;
        let position = feed::find_position(&resolved.log, start, &self.hub.limits.memory).await?;
        self.hub.create(id, position).await
    }

    /// Removes a subscription and its cursor. Idempotent. Connected sessions are ended with
    /// ABORTED, and a consumer that reconnects starts a new subscription.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Cursors`] if the store cannot be written.
    pub async fn remove(&self, id: &SubscriptionId) -> Result<(), GatewayError> {
        self.end_sessions(Some(id), EndReason::Removed).await?;
        self.hub.remove_subscription(id).await
    }

    /// Waits until the subscriptions have no sessions, saves their cursors together and releases
    /// them, so that another node may load them. The caller must reject new sessions in the
    /// meantime.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Cursors`] if the cursors cannot be saved. The subscriptions then stay on
    /// this node.
    pub async fn release(&self, ids: &BTreeSet<SubscriptionId>) -> Result<(), GatewayError> {
        let is_one = |id: Option<&SubscriptionId>| id.is_some_and(|id| ids.contains(id));
        self.hub.wait_until_left(is_one).await;
        self.hub.save_cursors().await?;
        for id in ids {
            self.hub.evict(id);
        }
        Ok(())
    }

    /// Abandons a subscription that another node has taken over. Its cursor is no longer saved, and
    /// its sessions end with UNAVAILABLE.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Stopped`] if the gateway has stopped.
    pub async fn give_up(&self, id: &SubscriptionId) -> Result<(), GatewayError> {
        self.hub.disown(id);
        self.end_sessions(Some(id), EndReason::OwnerChanged).await?;
        self.hub.evict(id);
        Ok(())
    }

    /// Call this when this node becomes the owner of subscriptions that another node may have owned
    /// in the meantime.
    ///
    /// In-memory state that does not continue from the saved cursor is discarded, and the sessions
    /// that use it end with UNAVAILABLE.
    pub async fn renew(&self, ids: &[SubscriptionId]) {
        self.hub.renew(ids).await;
    }

    /// Shuts down gracefully: rejects new sessions, lets connected sessions finish processing their
    /// acknowledgements, ends them with UNAVAILABLE and saves every cursor. A second call waits for
    /// the same shutdown.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Cursors`] if the final cursors cannot be saved. The messages that they cover
    /// are then delivered again.
    pub async fn drain(&self) -> Result<(), GatewayError> {
        self.hub.reject_sessions();
        self.end_sessions(None, EndReason::Draining).await?;
        self.hub.wait_for_intakes().await;
        self.hub.save_cursors().await?;
        self.hub.stop();
        Ok(())
    }

    /// Ends sessions and waits until they have left.
    async fn end_sessions(
        &self,
        id: Option<&SubscriptionId>,
        reason: EndReason,
    ) -> Result<(), GatewayError> {
        let order = EndSessions {
            id: id.cloned(),
            reason,
        };
        self.actor
            .send(order)
            .await
            .map_err(|_| GatewayError::Stopped)?;
        self.hub
            .wait_until_left(|of| id.is_none() || of == id)
            .await;
        Ok(())
    }
}

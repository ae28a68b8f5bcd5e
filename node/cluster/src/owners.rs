//! Subscription ownership: finds the node that serves a subscription, and claims and releases the
//! subscriptions that this node serves.
//!
//! Each session is placed on the subscription's owner, which is this node or another one. A
//! background task reconciles the cluster state with this node's sessions:
//!
//! - A subscription without sessions is released after a short delay, so that a consumer that
//!   reconnects finds its in-flight state still in memory.
//! - A subscription is abandoned if another node has taken it over or its stream was removed.
//! - A subscription that has sessions but no owner is claimed.
//!
//! A standalone node claims nothing.
//!
//! # Invariants
//!
//! - After a new claim, in-memory subscription state is reused only if it continues from the saved
//!   state.
//! - A subscription is released only after its committed position is durable and its state is
//!   removed from memory.
//! - No session is placed on this node during a release.
//! - A node that is shutting down makes no new claims, so the subscriptions it released stay
//!   available to other nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pgcapture_actors::{
    consensus::{Consensus, ProposeError},
    cursors::SubscriptionId,
    gateway::GatewayHandle,
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_engine::cluster::{
    Command, OwnershipClaim, OwnershipCommand, State, SubscriptionOwner,
};
use tokio::sync::{Notify, RwLock, watch};
use tokio_util::sync::CancellationToken;

use crate::{peers::Peers, tcp_probe::tcp_probe};

/// The minimum interval between reconciliations. A subscription is released when two consecutive
/// reconciliations find it without sessions.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(250);

/// The maximum number of claims in one proposal.
const CLAIM_BATCH_MAX: usize = 1_000;

/// The maximum number of claim attempts. A retry is needed when another node wins the claim and
/// releases it again in the meantime.
const CLAIM_TRIES: usize = 5;

/// How long a forwarded session waits for this node's cluster state to show that this node is the
/// owner.
const FORWARDED_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long [`SubscriptionOwners::take`] waits for the current owner to save the committed position and release the
/// subscription. A release takes two reconciliations.
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(2);

/// This node's subscription ownership manager. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SubscriptionOwners {
    inner: Arc<Inner>,
    _task: Arc<Task<()>>,
}

#[derive(Debug)]
struct Inner {
    node: String,
    consensus: Arc<dyn Consensus>,
    gateway: GatewayHandle,
    peers: Peers,
    /// The number of sessions on this node for each subscription.
    session_counts: Mutex<BTreeMap<SubscriptionId, usize>>,
    /// Write-locked during a release, which blocks session placement and claims.
    gate: RwLock<()>,
    claims: Mutex<Vec<OwnershipClaim>>,
    proposing: tokio::sync::Mutex<()>,
    /// Claims that were proposed and have no response yet.
    pending_claims: Mutex<BTreeSet<SubscriptionId>>,
    became_idle: Notify,
    /// Cancelled at shutdown. Ends the sessions that this node forwarded, and prevents new
    /// placements.
    stop: CancellationToken,
}

/// The node that serves a session.
#[derive(Debug)]
pub enum SessionPlacement {
    /// This node serves the session, as long as the guard is held.
    Local(OwnerGuard),
    /// Another node owns the subscription.
    Remote { node: String, address: String },
}

/// A session's guard on this node's ownership of a subscription. The subscription can be released
/// after the last guard is dropped.
#[derive(Debug)]
pub struct OwnerGuard {
    inner: Arc<Inner>,
    id: SubscriptionId,
}

/// An error in finding or claiming a subscription's owner.
#[derive(Debug, thiserror::Error)]
pub enum OwnerError {
    /// The proposal to change the cluster state failed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// On every attempt, another node claimed the subscription and released it again.
    #[error("the subscription owner keeps changing")]
    Unsettled,
    /// This node is shutting down and no longer accepts subscriptions.
    #[error("node is draining")]
    Draining,
}

impl SubscriptionOwners {
    /// Starts the reconciliation task for `node`.
    #[must_use]
    pub fn start(
        node: &str,
        consensus: Arc<dyn Consensus>,
        gateway: GatewayHandle,
        peers: Peers,
    ) -> Self {
        let inner = Arc::new(Inner {
            node: node.to_owned(),
            consensus,
            gateway,
            peers,
            session_counts: Mutex::default(),
            gate: RwLock::default(),
            claims: Mutex::default(),
            proposing: tokio::sync::Mutex::default(),
            pending_claims: Mutex::default(),
            became_idle: Notify::new(),
            stop: CancellationToken::new(),
        });
        let (looking, stop) = (reconcile_loop(Arc::clone(&inner)), inner.stop.clone());
        let task = spawn(TaskKind::SubscriptionOwners, node, async move {
            stop.run_until_cancelled(looking).await;
        });
        Self {
            inner,
            _task: Arc::new(task),
        }
    }

    /// Returns this node's name.
    #[must_use]
    pub fn node(&self) -> &str {
        &self.inner.node
    }

    #[must_use]
    pub fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    /// Returns the shutdown token. Cancelling it ends forwarded sessions and all pending claims.
    #[must_use]
    pub fn stop(&self) -> &CancellationToken {
        &self.inner.stop
    }

    /// Returns whether the subscription's stream exists in the cluster state. A subscription of an
    /// unknown stream has no owner.
    #[must_use]
    pub fn has_stream(&self, id: &SubscriptionId) -> bool {
        self.inner.has_stream(id)
    }

    /// Returns this node's view of the cluster state.
    #[must_use]
    pub fn state(&self) -> Arc<State> {
        self.inner.state()
    }

    /// Makes this node the owner of a subscription that only this node may serve, such as a sink's.
    /// Replaces another owner at once if it is down, and otherwise after a short wait.
    pub async fn take(&self, id: &SubscriptionId) -> Result<OwnerGuard, OwnerError> {
        for _ in 0..CLAIM_TRIES {
            let (node, address) = match self.place(id).await? {
                SessionPlacement::Local(held) => return Ok(held),
                SessionPlacement::Remote { node, address } => (node, address),
            };
            let is_released = tokio::time::timeout(RELEASE_WAIT_MAX, async {
                if tcp_probe(&address, RELEASE_WAIT_MAX).await.is_refused() {
                    return false;
                }
                let mut state = self.inner.consensus.state();
                let released = state.wait_for(|it| it.subscription_owners.get(id) != Some(&node));
                released.await.is_ok()
            });
            if is_released.await != Ok(true) {
                let subscription = &id.consumer;
                tracing::info!(node, subscription, "taking over a subscription");
                self.replace(id, &node).await?;
            }
        }
        Err(OwnerError::Unsettled)
    }

    /// Finds the node that must serve a session, and claims the subscription if it has no owner.
    pub async fn place(&self, id: &SubscriptionId) -> Result<SessionPlacement, OwnerError> {
        let placed = self.inner.stop.run_until_cancelled(self.find_place(id));
        placed.await.unwrap_or(Err(OwnerError::Draining))
    }

    async fn find_place(&self, id: &SubscriptionId) -> Result<SessionPlacement, OwnerError> {
        for _ in 0..CLAIM_TRIES {
            let _open = self.inner.gate.read().await;
            match self.inner.owner(id) {
                SubscriptionOwner::SingleNode | SubscriptionOwner::Local => {
                    return Ok(SessionPlacement::Local(self.hold(id)));
                }
                SubscriptionOwner::Remote { node, address } => {
                    return Ok(SessionPlacement::Remote { node, address });
                }
                SubscriptionOwner::Unclaimed => {
                    // Take the guard before claiming, so that the subscription is not immediately
                    // released as idle.
                    let held = self.hold(id);
                    self.inner.claim(id, None).await?;
                    if matches!(
                        self.inner.owner(id),
                        SubscriptionOwner::SingleNode | SubscriptionOwner::Local
                    ) {
                        return Ok(SessionPlacement::Local(held));
                    }
                }
            }
        }
        Err(OwnerError::Unsettled)
    }

    /// Places a session that another node forwarded, or returns `None` if this node is not the
    /// owner. Waits briefly, because the forwarding node may have newer cluster state.
    pub async fn place_forwarded(&self, id: &SubscriptionId) -> Option<OwnerGuard> {
        let mut state = self.inner.consensus.state();
        let node = &self.inner.node;
        let is_here = |state: &Arc<State>| {
            matches!(
                state.subscription_owner(id, node),
                SubscriptionOwner::SingleNode | SubscriptionOwner::Local
            )
        };
        let known = tokio::time::timeout(FORWARDED_WAIT_MAX, state.wait_for(is_here));
        let known = self.inner.stop.run_until_cancelled(known).await?;
        drop(known.ok()?.ok()?);
        let _open = self.inner.gate.read().await;
        is_here(&self.inner.state()).then(|| self.hold(id))
    }

    /// Claims a subscription whose owner is proven to be down. Call `place` again afterwards.
    pub async fn replace(&self, id: &SubscriptionId, dead: &str) -> Result<(), OwnerError> {
        let claimed = async {
            let _open = self.inner.gate.read().await;
            self.inner.claim(id, Some(dead)).await
        };
        let claimed = self.inner.stop.run_until_cancelled(claimed).await;
        Ok(claimed.ok_or(OwnerError::Draining)??)
    }

    /// Releases all subscriptions, so that other nodes can claim them. Call it after the gateway
    /// has drained and [`Self::stop`] has been cancelled.
    ///
    /// # Errors
    ///
    /// Fails if the release cannot be committed. The other nodes then detect the missing owner on
    /// their own.
    pub async fn drain(&self) -> Result<(), OwnerError> {
        // Pending claims were cancelled, but their proposals may still commit, so release those
        // subscriptions too.
        let _closed = self.inner.gate.write().await;
        let mut ids: BTreeSet<_> = self.inner.claimed().into_iter().collect();
        ids.append(&mut self.inner.pending_claims());
        Ok(self
            .inner
            .propose_release(ids.into_iter().collect())
            .await?)
    }

    fn hold(&self, id: &SubscriptionId) -> OwnerGuard {
        *self.inner.session_counts().entry(id.clone()).or_default() += 1;
        OwnerGuard {
            inner: Arc::clone(&self.inner),
            id: id.clone(),
        }
    }
}

impl Drop for OwnerGuard {
    fn drop(&mut self) {
        let mut held = self.inner.session_counts();
        if let Some(count) = held.get_mut(&self.id) {
            *count -= 1;
            if *count == 0 {
                held.remove(&self.id);
                self.inner.became_idle.notify_one();
            }
        }
    }
}

impl Inner {
    fn state(&self) -> Arc<State> {
        Arc::clone(&self.consensus.state().borrow())
    }

    fn has_stream(&self, id: &SubscriptionId) -> bool {
        self.state().source_of_stream(&id.stream).is_some()
    }

    fn owner(&self, id: &SubscriptionId) -> SubscriptionOwner {
        self.state().subscription_owner(id, &self.node)
    }

    /// Ignores lock poisoning, because a panic leaves the map consistent.
    fn session_counts(&self) -> MutexGuard<'_, BTreeMap<SubscriptionId, usize>> {
        self.session_counts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the set of claims that have no response yet. Ignores lock poisoning, because a panic
    /// leaves the set consistent.
    fn pending_claims(&self) -> MutexGuard<'_, BTreeSet<SubscriptionId>> {
        self.pending_claims
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the subscriptions that this node owns.
    fn claimed(&self) -> Vec<SubscriptionId> {
        let state = self.state();
        let mine = state
            .subscription_owners
            .iter()
            .filter(|(_, owner)| **owner == self.node);
        mine.map(|(id, _)| id.clone()).collect()
    }

    /// Proposes a claim, batched with concurrent claims. The cluster state then shows whether the
    /// claim succeeded.
    async fn claim(
        &self,
        id: &SubscriptionId,
        instead_of: Option<&str>,
    ) -> Result<(), ProposeError> {
        let claims = || self.claims.lock().unwrap_or_else(PoisonError::into_inner);
        claims().push(OwnershipClaim {
            id: id.clone(),
            instead_of: instead_of.map(str::to_owned),
        });
        let turn = self.proposing.lock().await;
        let claims: Vec<_> = {
            let mut waiting = claims();
            let count = waiting.len().min(CLAIM_BATCH_MAX);
            waiting.drain(..count).collect()
        };
        // If the queue is empty, the previous holder of the lock has already proposed this claim.
        if !claims.is_empty() {
            self.propose_claims(claims).await?;
        }
        drop(turn);
        if self.owner(id) == SubscriptionOwner::Local {
            // Another node may have served the subscription since this node last did, so the
            // in-memory state may be stale.
            self.gateway.renew(std::slice::from_ref(id)).await;
        }
        Ok(())
    }

    /// Claims subscriptions that have sessions on this node but no longer have an owner.
    async fn claim_all(&self, ids: &[SubscriptionId]) -> Result<(), ProposeError> {
        for ids in ids.chunks(CLAIM_BATCH_MAX) {
            let _open = self.gate.read().await;
            let claims = ids.iter().map(|id| OwnershipClaim {
                id: id.clone(),
                instead_of: None,
            });
            self.propose_claims(claims.collect()).await?;
            let won = ids
                .iter()
                .filter(|id| self.owner(id) == SubscriptionOwner::Local);
            let won: Vec<_> = won.cloned().collect();
            self.gateway.renew(&won).await;
        }
        Ok(())
    }

    /// Proposes claims and tracks them as pending until the response arrives. If the caller is
    /// cancelled in the meantime, the claims may still commit.
    async fn propose_claims(&self, claims: Vec<OwnershipClaim>) -> Result<(), ProposeError> {
        let ids: BTreeSet<_> = claims.iter().map(|claim| claim.id.clone()).collect();
        self.pending_claims().extend(ids.iter().cloned());
        let node = self.node.clone();
        let command = OwnershipCommand::Claim { node, claims };
        let response = self.consensus.propose(Command::Ownership(command)).await;
        self.pending_claims().retain(|id| !ids.contains(id));
        response.map(drop)
    }

    async fn propose_release(&self, ids: Vec<SubscriptionId>) -> Result<(), ProposeError> {
        for ids in ids.chunks(CLAIM_BATCH_MAX) {
            let (node, ids) = (self.node.clone(), ids.to_vec());
            let command = OwnershipCommand::Release { node, ids };
            self.consensus.propose(Command::Ownership(command)).await?;
        }
        Ok(())
    }

    /// Reconciles ownership with this node's sessions. Returns the owned subscriptions that have no
    /// sessions.
    async fn reconcile(&self, idle_before: &BTreeSet<SubscriptionId>) -> BTreeSet<SubscriptionId> {
        let held: Vec<_> = self.session_counts().keys().cloned().collect();
        let state = self.state();
        let streams = state.sources.values().map(|source| source.stream.as_str());
        let streams: BTreeSet<&str> = streams.collect();
        let mut unclaimed = Vec::new();
        for id in held {
            let subscription = &id.consumer;
            if !streams.contains(id.stream.as_str()) {
                // A new stream with the same name would have different positions, so discard the
                // state.
                tracing::info!(subscription, "the subscription's stream no longer exists");
                self.give_up(&id).await;
                continue;
            }
            match self.owner(&id) {
                SubscriptionOwner::SingleNode | SubscriptionOwner::Local => {}
                SubscriptionOwner::Remote { node, .. } => {
                    tracing::info!(subscription, node, "another node now owns the subscription");
                    self.give_up(&id).await;
                }
                SubscriptionOwner::Unclaimed => unclaimed.push(id),
            }
        }
        if let Err(error) = self.claim_all(&unclaimed).await {
            tracing::warn!(%error, "cannot claim ownership of subscriptions");
        }
        let idle = |inner: &Self| {
            let held = inner.session_counts();
            let mut idle = inner.claimed();
            idle.retain(|id| !held.contains_key(id));
            idle.into_iter().collect::<BTreeSet<_>>()
        };
        let found = idle(self);
        let again: BTreeSet<_> = found.intersection(idle_before).cloned().collect();
        if !again.is_empty() {
            let _closed = self.gate.write().await;
            // The write lock blocks new placements. Check again, to keep subscriptions that got a
            // session before the lock was taken.
            let going = idle(self).intersection(&again).cloned().collect();
            if let Err(error) = self.release(going).await {
                tracing::warn!(error, "cannot release ownership of subscriptions");
            }
        }
        found
    }

    async fn give_up(&self, id: &SubscriptionId) {
        if let Err(error) = self.gateway.give_up(id).await {
            tracing::debug!(%error, "the gateway stopped");
        }
    }

    async fn release(&self, ids: BTreeSet<SubscriptionId>) -> Result<(), String> {
        let released = self.gateway.release(&ids).await;
        released.map_err(|error| error.to_string())?;
        let given = self.propose_release(ids.into_iter().collect()).await;
        given.map_err(|error| error.to_string())
    }
}

/// The reconciliation loop. Runs until its task is dropped.
async fn reconcile_loop(inner: Arc<Inner>) {
    let mut state = inner.consensus.state();
    let mut idle = BTreeSet::new();
    loop {
        idle = inner.reconcile(&idle).await;
        tokio::time::sleep(RECONCILE_INTERVAL).await;
        if idle.is_empty() && !changed(&mut state, &inner.became_idle).await {
            return;
        }
    }
}

async fn changed(state: &mut watch::Receiver<Arc<State>>, left: &Notify) -> bool {
    tokio::select! {
        changed = state.changed() => changed.is_ok(),
        () = left.notified() => true,
    }
}

//! State shared by all sessions of a node: subscriptions, limits and cursor saving.
//!
//! The hub owns no task or actor, and survives a restart of the `Gateway` actor. All changed
//! cursors are saved together in one write.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    future::pending,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use actix::{Message, Recipient};
use futures_util::StreamExt as _;
use tokio::{
    sync::{Notify, OnceCell},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    error::{CaptureError, EndReason, GatewayError},
    limits::GatewayLimits,
    metadata::StreamMetadata,
    oldest_pending::OldestPending,
    presence::Presence,
    resolve::{Resolved, UriResolver},
    subscription::SharedSubscription,
    too_long::OversizeDetector,
};
use crate::{
    cursors::{Cursor, CursorError, CursorStore, SubscriptionId},
    dump::RangeSource,
};

/// Maximum number of concurrent cursor loads when checking subscriptions for staleness, for example
/// after a rejected save. Concurrent loads share one response from the leader.
const CONCURRENT_LOADS_MAX: usize = 256;

/// The shared state of a gateway.
#[derive(Debug)]
pub(super) struct Hub {
    pub(super) resolver: Arc<dyn UriResolver>,
    pub(super) cursors: Arc<dyn CursorStore>,
    pub(super) ranges: Arc<dyn RangeSource>,
    /// Whether the range source can ever supply a range.
    pub(super) has_ranges: bool,
    pub(super) metadata: OnceLock<Arc<dyn StreamMetadata>>,
    pub(super) limits: GatewayLimits,
    pub(super) too_long: OversizeDetector,
    pub(super) oldest_pending: OldestPending,
    pub(super) presence: Presence,
    started: Instant,
    subscriptions: Mutex<BTreeMap<SubscriptionId, Arc<SharedSubscription>>>,
    /// Subscriptions whose gauges were set in the last report.
    pub(super) reported: Mutex<BTreeSet<SubscriptionId>>,
    sessions: Mutex<HashMap<u64, SessionEntry>>,
    session_count: AtomicUsize,
    session_number: AtomicUsize,
    is_draining: AtomicBool,
    /// Notified when a session leaves.
    session_left: Notify,
    saves_requested: AtomicU64,
    saving: tokio::sync::Mutex<Saves>,
    save_soon: Notify,
    stopped: CancellationToken,
    /// Number of cursors in the store.
    cursor_count: OnceCell<AtomicUsize>,
}

/// Command to a session: end the stream for this reason.
#[derive(Message)]
#[rtype(result = "()")]
pub(super) struct EndSession(pub(super) EndReason);

/// Progress of cursor saving. Locked while cursors are written.
#[derive(Debug)]
struct Saves {
    /// Save requests up to this number have been attempted, covering every cursor that changed
    /// before them.
    tried: u64,
    /// Result of the last attempt. A successful attempt also saves the cursors that earlier
    /// attempts failed to save.
    outcome: Result<(), CursorError>,
}

#[derive(Debug)]
struct SessionEntry {
    addr: Recipient<EndSession>,
    subscription: Option<Arc<SharedSubscription>>,
}

impl Hub {
    pub(super) fn new(
        resolver: Arc<dyn UriResolver>,
        cursors: Arc<dyn CursorStore>,
        ranges: Arc<dyn RangeSource>,
        limits: GatewayLimits,
    ) -> Self {
        Self {
            resolver,
            cursors,
            has_ranges: ranges.changes().has_changed().is_ok(),
            ranges,
            metadata: OnceLock::new(),
            oldest_pending: OldestPending::default(),
            presence: Presence::default(),
            limits,
            too_long: OversizeDetector::default(),
            started: Instant::now(),
            subscriptions: Mutex::default(),
            reported: Mutex::default(),
            sessions: Mutex::default(),
            session_count: AtomicUsize::new(0),
            session_number: AtomicUsize::new(0),
            is_draining: AtomicBool::new(false),
            session_left: Notify::new(),
            saves_requested: AtomicU64::new(0),
            saving: tokio::sync::Mutex::new(Saves {
                tried: 0,
                outcome: Ok(()),
            }),
            save_soon: Notify::new(),
            stopped: CancellationToken::new(),
            cursor_count: OnceCell::new(),
        }
    }

    /// Returns the time since the gateway started, which is the subscriptions' clock.
    pub(super) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Waits until `due` on the clock of `now`. Waits forever if `due` is `None`.
    pub(super) async fn sleep_until(&self, due: Option<Duration>) {
        match due {
            Some(due) => tokio::time::sleep_until(self.started + due).await,
            None => pending().await,
        }
    }

    pub(super) async fn resolve_id(&self, id: &SubscriptionId) -> Result<Resolved, GatewayError> {
        let uri = if id.consumer == id.stream {
            id.stream.clone()
        } else {
            format!("{}/{}", id.stream, id.consumer)
        };
        Ok(self.resolver.resolve(&uri).await?)
    }

    /// Returns the subscription, registering it on this node if necessary.
    pub(super) fn subscription(&self, resolved: Resolved) -> Arc<SharedSubscription> {
        let Resolved { subscription, log } = resolved;
        let mut all = lock(&self.subscriptions);
        if let Some(known) = all.get(&subscription) {
            known.use_log(log);
            return Arc::clone(known);
        }
        let new = Arc::new(SharedSubscription::new(subscription.clone(), log));
        all.insert(subscription, Arc::clone(&new));
        new
    }

    pub(super) fn subscriptions(&self) -> Vec<Arc<SharedSubscription>> {
        lock(&self.subscriptions).values().map(Arc::clone).collect()
    }

    /// Counts a subscription whose cursor is not in the store yet. Fails if the subscription limit
    /// is reached.
    pub(super) async fn count_new_subscription(&self) -> Result<(), CaptureError> {
        let cursors = &self.cursors;
        let count = self
            .cursor_count
            .get_or_try_init(|| async {
                let listed = cursors.list().await?;
                Ok::<_, CursorError>(AtomicUsize::new(listed.len()))
            })
            .await?;
        let most = self.limits.subscriptions_max;
        let admitted = count.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            (count < most).then_some(count + 1)
        });
        match admitted {
            Ok(_) => Ok(()),
            Err(count) => Err(CaptureError::TooMany {
                what: "subscriptions",
                count,
            }),
        }
    }

    /// Moves a subscription that has no sessions forwards or backwards. The new position is durable
    /// on return.
    pub(super) async fn seek(
        &self,
        id: &SubscriptionId,
        cursor: Cursor,
    ) -> Result<(), GatewayError> {
        let subscription = self.subscription(self.resolve_id(id).await?);
        let _opening = subscription.opening.lock().await;
        self.store_position(id, &subscription, cursor).await
    }

    /// Like [`Self::seek`], but returns false and changes nothing if the subscription exists.
    pub(super) async fn create(
        &self,
        id: &SubscriptionId,
        cursor: Cursor,
    ) -> Result<bool, GatewayError> {
        let subscription = self.subscription(self.resolve_id(id).await?);
        let _opening = subscription.opening.lock().await;
        let is_loaded = subscription
            .with(|state| state.tracker.is_open() || state.tracker.closed_cursor().is_some());
        if is_loaded || self.cursors.load(id).await?.is_some() {
            return Ok(false);
        }
        self.store_position(id, &subscription, cursor).await?;
        Ok(true)
    }

    /// The caller must hold the subscription's `opening` lock, which keeps sessions from joining.
    async fn store_position(
        &self,
        id: &SubscriptionId,
        subscription: &Arc<SharedSubscription>,
        cursor: Cursor,
    ) -> Result<(), GatewayError> {
        // This lock ensures that no save of an older cursor is in flight.
        let _saves = self.saving.lock().await;
        if subscription.with(|state| state.tracker.is_open()) {
            return Err(GatewayError::Busy);
        }
        let moved = self.cursors.seek(id, cursor.clone()).await;
        if let Ok(true) = moved {
            subscription.with(|state| state.tracker.move_to(cursor, true));
            return Ok(());
        }
        // After an error the cursor may have moved. Discard the in-memory state, so that the next
        // session reloads it.
        self.abandon(subscription);
        moved?;
        Err(GatewayError::Busy)
    }

    /// Discards the in-memory state of subscriptions unless it matches the store. This node has
    /// just become their owner, and another node may have owned them in the meantime.
    pub(super) async fn renew(&self, ids: &[SubscriptionId]) {
        let known: Vec<_> = {
            let all = lock(&self.subscriptions);
            ids.iter()
                .filter_map(|id| all.get(id).map(Arc::clone))
                .collect()
        };
        if known.is_empty() {
            return;
        }
        let _saves = self.saving.lock().await;
        for subscription in self.stale_of(known).await {
            self.abandon(&subscription);
        }
    }

    /// Returns whether the stored cursor may differ from the one that this node last saved.
    async fn is_stale(&self, subscription: &SharedSubscription) -> bool {
        let stored = self.cursors.load(&subscription.id).await;
        !stored.is_ok_and(|stored| {
            subscription.with(|state| state.tracker.continues_from(stored.as_ref()))
        })
    }

    /// Returns the subscriptions whose stored cursor may differ from the one that this node last
    /// saved.
    async fn stale_of(
        &self,
        subscriptions: Vec<Arc<SharedSubscription>>,
    ) -> Vec<Arc<SharedSubscription>> {
        let probes = subscriptions.into_iter().map(|subscription| async move {
            let is_stale = self.is_stale(&subscription).await;
            is_stale.then_some(subscription)
        });
        let probes = futures_util::stream::iter(probes).buffer_unordered(CONCURRENT_LOADS_MAX);
        probes.filter_map(std::future::ready).collect().await
    }

    /// Ends a subscription's sessions and discards its in-memory state, which is no longer
    /// authoritative. The next session reloads the subscription.
    pub(super) fn abandon(&self, subscription: &Arc<SharedSubscription>) {
        let id = &subscription.id;
        tracing::info!(subscription = %id.consumer, "discarding the subscription's in-memory state");
        subscription.with(|state| state.tracker.disown());
        let mut all = lock(&self.subscriptions);
        if all
            .get(id)
            .is_some_and(|known| Arc::ptr_eq(known, subscription))
        {
            all.remove(id);
        }
        drop(all);
        for session in self.session_addrs(Some(id)) {
            // A full mailbox already holds this command. A closed mailbox means that the session
            // has ended.
            if let Err(error) = session.try_send(EndSession(EndReason::OwnerChanged)) {
                tracing::debug!(%error, "a session has already ended or been asked to stop");
            }
        }
    }

    /// Evicts a subscription from memory. The next session reloads it.
    pub(super) fn evict(&self, id: &SubscriptionId) {
        lock(&self.subscriptions).remove(id);
    }

    /// Stops saving a subscription's cursor, because another node owns the subscription.
    pub(super) fn disown(&self, id: &SubscriptionId) {
        if let Some(subscription) = lock(&self.subscriptions).get(id) {
            subscription.with(|state| state.tracker.disown());
        }
    }

    /// Removes a subscription and its stored cursor.
    pub(super) async fn remove_subscription(
        &self,
        id: &SubscriptionId,
    ) -> Result<(), GatewayError> {
        // Block saves meanwhile, because a save would recreate the cursor.
        let saving = self.saving.lock().await;
        self.cursors.remove(id).await?;
        let known = lock(&self.subscriptions).get(id).map(Arc::clone);
        if let Some(subscription) = known {
            // A session that joined in the meantime is using the old state.
            self.abandon(&subscription);
        }
        if let Some(count) = self.cursor_count.get() {
            let listed = self.cursors.list().await?;
            count.store(listed.len(), Ordering::Relaxed);
        }
        drop(saving);
        self.resolver.removed(id).await;
        Ok(())
    }

    /// Durably saves every cursor that changed before the call.
    ///
    /// Callers that arrive during a write share the next write. Ten thousand subscriptions that
    /// open at once, or sessions that end at once, therefore cost only a few writes.
    pub(super) async fn save_cursors(&self) -> Result<(), CursorError> {
        let ticket = self.saves_requested.fetch_add(1, Ordering::SeqCst) + 1;
        let mut saves = self.saving.lock().await;
        if saves.tried < ticket {
            let tried = self.saves_requested.load(Ordering::SeqCst);
            saves.outcome = self.write_cursors().await;
            saves.tried = tried;
        }
        saves.outcome.clone()
    }

    /// Writes every changed cursor and evicts unused subscriptions from memory.
    async fn write_cursors(&self) -> Result<(), CursorError> {
        let mut moved = Vec::new();
        let mut cursors = Vec::new();
        for subscription in self.subscriptions() {
            if let Some((version, cursor)) = subscription.with(|state| state.tracker.unsaved()) {
                cursors.push((subscription.id.clone(), cursor.clone()));
                moved.push((subscription, version, cursor));
            }
        }
        if !cursors.is_empty() {
            let rejected = self.cursors.save(cursors).await?;
            let rejected: BTreeSet<_> = rejected.into_iter().collect();
            let mut unsaved = Vec::new();
            for (subscription, version, cursor) in moved {
                if rejected.contains(&subscription.id) {
                    subscription.with(|state| state.tracker.save_rejected());
                    unsaved.push(subscription);
                } else {
                    subscription.with(|state| state.tracker.saved(version, cursor));
                }
            }
            // If a subscription has sessions, this node may be about to become its owner, so
            // abandon it only if it is stale.
            let is_used = |it: &Arc<SharedSubscription>| it.with(|state| state.tracker.is_open());
            let (used, left): (Vec<_>, Vec<_>) = unsaved.into_iter().partition(is_used);
            for subscription in left.into_iter().chain(self.stale_of(used).await) {
                self.abandon(&subscription);
            }
        }
        // If the map holds the only reference, no session is about to join.
        lock(&self.subscriptions).retain(|_, subscription| {
            Arc::strong_count(subscription) > 1
                || !subscription.with(|state| state.tracker.is_idle())
        });
        Ok(())
    }

    pub(super) fn save_soon(&self) {
        self.save_soon.notify_one();
    }

    /// Waits until the next save is due. Returns `false` if the gateway has stopped.
    pub(super) async fn save_is_due(&self) -> bool {
        tokio::select! {
            () = tokio::time::sleep(self.cursors.save_interval()) => true,
            () = self.save_soon.notified() => true,
            () = self.stopped.cancelled() => false,
        }
    }

    pub(super) fn session_count(&self) -> usize {
        self.session_count.load(Ordering::Relaxed)
    }

    pub(super) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::SeqCst)
    }

    /// Waits until every dump range has been returned. Call this after all sessions have left.
    pub(super) async fn wait_for_intakes(&self) {
        for subscription in self.subscriptions() {
            if let Some(mut intake) = subscription.with(|state| state.intake.take())
                && let Err(error) = intake.join().await
            {
                tracing::error!(%error, "cannot return the subscription's dump ranges");
            }
        }
    }

    pub(super) fn reject_sessions(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
    }

    pub(super) fn stop(&self) {
        self.stopped.cancel();
    }

    pub(super) fn stopped(&self) -> CancellationToken {
        self.stopped.clone()
    }

    /// Checks that another session is allowed and returns its key.
    pub(super) fn admit_session(&self) -> Result<u64, CaptureError> {
        if self.is_draining() {
            return Err(CaptureError::Ended(EndReason::Draining));
        }
        let count = self.session_count();
        if count >= self.limits.sessions_max {
            return Err(CaptureError::TooMany {
                what: "sessions",
                count,
            });
        }
        Ok(self.session_number.fetch_add(1, Ordering::Relaxed) as u64)
    }

    /// Registers a session that has started.
    pub(super) fn register_session(
        self: &Arc<Self>,
        key: u64,
        addr: Recipient<EndSession>,
    ) -> SessionPermit {
        let entry = SessionEntry {
            addr,
            subscription: None,
        };
        let mut sessions = lock(&self.sessions);
        sessions.insert(key, entry);
        self.session_count.store(sessions.len(), Ordering::Relaxed);
        SessionPermit {
            hub: Arc::clone(self),
            key,
        }
    }

    /// Records which subscription a session uses.
    pub(super) fn bind_session(&self, key: u64, subscription: &Arc<SharedSubscription>) {
        if let Some(entry) = lock(&self.sessions).get_mut(&key) {
            entry.subscription = Some(Arc::clone(subscription));
        }
    }

    /// Returns the subscription that a session uses, once it has been resolved.
    pub(super) fn session_subscription(&self, key: u64) -> Option<Arc<SharedSubscription>> {
        let sessions = lock(&self.sessions);
        sessions.get(&key)?.subscription.as_ref().map(Arc::clone)
    }

    /// Returns the sessions of one subscription, or all sessions if `id` is `None`.
    pub(super) fn session_addrs(&self, id: Option<&SubscriptionId>) -> Vec<Recipient<EndSession>> {
        lock(&self.sessions)
            .values()
            .filter(|entry| {
                let subscription = entry.subscription.as_ref();
                id.is_none() || subscription.map(|subscription| &subscription.id) == id
            })
            .map(|entry| entry.addr.clone())
            .collect()
    }

    /// Waits until no session remains whose subscription matches `is_meant`. The predicate gets
    /// `None` for a session that has not resolved its subscription yet.
    pub(super) async fn wait_until_left(&self, is_meant: impl Fn(Option<&SubscriptionId>) -> bool) {
        let is_one = |entry: &SessionEntry| {
            let subscription = entry.subscription.as_ref();
            is_meant(subscription.map(|subscription| &subscription.id))
        };
        loop {
            let mut left = std::pin::pin!(self.session_left.notified());
            left.as_mut().enable();
            if !lock(&self.sessions).values().any(is_one) {
                return;
            }
            left.await;
        }
    }
}

/// A session's registration on the node. Released on drop.
#[derive(Debug)]
pub(super) struct SessionPermit {
    hub: Arc<Hub>,
    key: u64,
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut sessions = lock(&self.hub.sessions);
        sessions.remove(&self.key);
        self.hub
            .session_count
            .store(sessions.len(), Ordering::Relaxed);
        drop(sessions);
        self.hub.session_left.notify_waiters();
    }
}

/// Ignores poisoning: each map is changed by single calls, so a panic elsewhere leaves it
/// consistent.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

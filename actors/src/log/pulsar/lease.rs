//! Subscription leases: independent gateways share the subscriptions of a followed topic, one
//! gateway at a time.
//!
//! A gateway that serves a consumer stays connected to its subscription as the exclusive consumer.
//! Other gateways, including those of the Go implementation, are rejected until it has advanced the
//! subscription and disconnected.
//!
//! A TTL or a quota also advances a subscription, and continuing from there would hide the loss. A
//! gateway therefore prefers the broker's position to its own only after it has seen another
//! gateway connected.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use pgcapture_engine::delivery::ledger::Cursor;
use tokio::time::sleep;

use super::{
    error::PulsarError, shared::Shared, subscription::Subscriptions, taken_over::inherited_cursor,
};

/// Delay before the one retry. An idle gateway connects to a subscription for a few milliseconds at
/// a time, so a single rejection proves nothing.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Number of `SubscriptionManager` sync rounds for which a lease is kept after its last session. During this time the
/// committed position is saved, and every other gateway notices the lease.
const IDLE_ROUNDS_MAX: u32 = 1;

/// Reserves a subscription for this gateway. The reservation ends a few seconds after this value is
/// dropped.
#[derive(Debug)]
pub struct SubscriptionLease {
    /// The position at which another gateway left the subscription.
    pub handed_over: Option<Cursor>,
    _user: Arc<()>,
}

/// The leases of this gateway, by subscription.
#[derive(Debug, Default)]
pub(super) struct Leases(BTreeMap<String, LeaseState>);

#[derive(Debug, Default)]
struct LeaseState {
    user: Weak<()>,
    idle_rounds: u32,
}

impl Leases {
    pub(super) async fn acquire(
        &mut self,
        shared: &Shared,
        connection: &mut Subscriptions,
        name: &str,
    ) -> Result<SubscriptionLease, PulsarError> {
        let mut handed_over = None;
        if !connection.is_reserved(name) {
            if shared.lock().served_elsewhere.contains(name) {
                handed_over = inherited_cursor(&shared.options, name).await?;
            }
            if !reserve(connection, name).await? {
                shared.lock().served_elsewhere.insert(name.to_owned());
                let subscription = name.to_owned();
                return Err(PulsarError::SubscriptionBusy { subscription });
            }
            shared.lock().served_elsewhere.remove(name);
        }
        let held = self.0.entry(name.to_owned()).or_default();
        let user = held.user.upgrade().unwrap_or_default();
        *held = LeaseState {
            user: Arc::downgrade(&user),
            idle_rounds: 0,
        };
        Ok(SubscriptionLease {
            handed_over,
            _user: user,
        })
    }

    /// Releases idle leases and restores the others after a reconnect. Returns the name of a
    /// subscription that another gateway has taken, if any.
    pub(super) async fn maintain(
        &mut self,
        connection: &mut Subscriptions,
    ) -> Result<Option<String>, PulsarError> {
        let (mut idle, mut lost) = (Vec::new(), None);
        for (name, held) in &mut self.0 {
            if held.user.strong_count() == 0 {
                held.idle_rounds += 1;
                idle.extend((held.idle_rounds > IDLE_ROUNDS_MAX).then(|| name.clone()));
            } else if !reserve(connection, name).await? {
                lost = Some(name.clone());
            }
        }
        for name in idle {
            self.0.remove(&name);
            connection.release(&name).await?;
        }
        Ok(lost)
    }

    /// Drops the lease of a subscription that is being removed.
    pub(super) fn forget(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

async fn reserve(connection: &mut Subscriptions, name: &str) -> Result<bool, PulsarError> {
    if connection.reserve(name).await? {
        return Ok(true);
    }
    sleep(RETRY_DELAY).await;
    connection.reserve(name).await
}

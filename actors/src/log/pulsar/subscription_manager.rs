//! Maintains durable subscriptions, so that the broker retains exactly the messages that are still
//! needed.
//!
//! Committed positions are stored in the cluster state and copied to the broker a few seconds
//! later. Each consumer has a subscription with its name, so Pulsar's tools show its lag. A
//! subscription never advances past a partly acknowledged entry. A Go gateway that continues from
//! the subscription may therefore repeat messages, but misses none.
//!
//! The writer has one additional subscription, which retains the entries that the state topic does
//! not cover yet.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pgcapture_engine::{backoff::Backoff, codes::pulsar as codes, delivery::ledger::Cursor};
use tokio::time::{Instant, sleep};

use super::{
    error::PulsarError,
    lease::{Leases, SubscriptionLease},
    shared::Shared,
    subscription::{AckState, Subscriptions, own_name},
};

/// The broker removes whole ledgers, which span minutes, so a shorter interval would gain nothing.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// How often an unchanged subscription is refreshed. Brokers can expire a subscription after one
/// idle minute.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Maximum number of unchanged subscriptions refreshed per round.
const KEEP_ALIVE_MAX: usize = 1_000;

const RETRY_FIRST: Duration = Duration::from_millis(500);

const RETRY_MAX: Duration = Duration::from_secs(10);

/// Consecutive connection failures tolerated before a warning is raised. A topic that moves to
/// another broker causes one failure.
const FAILURES_TOLERATED: u32 = 2;

/// The state of the subscriptions after this node's last update.
#[derive(Debug, Default)]
pub(super) struct SubscriptionManager {
    connection: Option<Subscriptions>,
    leases: Leases,
    held: BTreeMap<String, (AckState, Instant)>,
    /// After [`SubscriptionManager::close`], no subscription is changed.
    is_closed: bool,
}

/// Keeps the subscriptions and the notes up to date, until the future is dropped.
pub(super) async fn sync_loop(
    shared: Arc<Shared>,
    holder: Arc<tokio::sync::Mutex<SubscriptionManager>>,
) {
    let mut backoff = Backoff::new(RETRY_FIRST, RETRY_MAX);
    loop {
        let mut holder = holder.lock().await;
        if holder.is_closed {
            return;
        }
        shared.save_notes().await;
        let synced = holder.sync(&shared).await;
        drop(holder);
        let Err(error) = synced else {
            backoff.reset();
            sleep(SYNC_INTERVAL).await;
            continue;
        };
        if !error.is_temporary() || backoff.failure_count() >= FAILURES_TOLERATED {
            let text = format!("the subscriptions of the topic cannot be updated: {error}");
            shared.set_warning(&codes::SUBSCRIPTION_FAILED, Some(text));
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

impl SubscriptionManager {
    /// Advances the subscriptions one last time. Removes the writer's own subscription if the state
    /// topic covers the whole topic.
    pub(super) async fn close(&mut self, shared: &Shared) -> Result<(), PulsarError> {
        if std::mem::replace(&mut self.is_closed, true) {
            return Ok(());
        }
        shared.save_notes().await;
        self.sync(shared).await?;
        let Some(mut connection) = self.connection.take() else {
            return Ok(());
        };
        if shared.is_end_recorded() {
            connection.remove(&own_name(&shared.service)).await?;
        }
        Ok(())
    }

    /// Stops all updates, because the source was removed or no longer uses the topic.
    pub(super) fn abandon(&mut self) {
        self.is_closed = true;
        self.connection = None;
    }

    pub(super) async fn lease(
        &mut self,
        shared: &Shared,
        name: &str,
    ) -> Result<SubscriptionLease, PulsarError> {
        if self.is_closed {
            return Err(PulsarError::Closed { what: "topic" });
        }
        // If this call is dropped, the connection is dropped too, because it may then have a
        // consumer that we do not track.
        let mut connection = self.take_connection(shared).await?;
        let lease = self.leases.acquire(shared, &mut connection, name).await;
        if matches!(lease, Ok(_) | Err(PulsarError::SubscriptionBusy { .. })) {
            self.connection = Some(connection);
        }
        lease
    }

    /// Ends the lease on a subscription immediately, so that the subscription can be removed.
    pub(super) async fn release(&mut self, name: &str) -> Result<(), PulsarError> {
        self.leases.forget(name);
        match &mut self.connection {
            Some(connection) => connection.release(name).await,
            None => Ok(()),
        }
    }

    async fn take_connection(&mut self, shared: &Shared) -> Result<Subscriptions, PulsarError> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => Subscriptions::connect(&shared.service).await,
        }
    }

    /// Advances the subscriptions to the committed positions. Stays disconnected while there are no
    /// subscriptions.
    async fn sync(&mut self, shared: &Shared) -> Result<(), PulsarError> {
        // The source was removed. Leave its consumers' subscriptions unchanged.
        let Some(wanted) = desired_positions(shared) else {
            return Ok(());
        };
        if wanted.is_empty() && self.leases.is_empty() {
            self.held.clear();
            self.connection = None;
            shared.set_warning(&codes::SUBSCRIPTION_FAILED, None);
            return Ok(());
        }
        let mut connection = self.take_connection(shared).await?;
        let held = self.held.keys().cloned();
        let obsolete: Vec<String> = held.filter(|name| !wanted.contains_key(name)).collect();
        for name in obsolete {
            // Keep the subscriptions of a followed topic: their consumers may return if the source
            // is added again.
            if !shared.options.is_followed {
                connection.remove(&name).await?;
            }
            self.held.remove(&name);
            shared.lock().served_elsewhere.remove(&name);
        }
        let mut rejection = None;
        for (name, ack_state) in self.due(wanted, shared.options.is_followed) {
            match connection.advance(&name, &ack_state).await {
                Ok(true) => drop(self.held.insert(name, (ack_state, Instant::now()))),
                Ok(false) => drop(shared.lock().served_elsewhere.insert(name)),
                Err(error) if error.is_temporary() => return Err(error),
                Err(error) => {
                    rejection = Some(format!("cannot update subscription {name:?}: {error}"));
                }
            }
        }
        shared.set_warning(&codes::SUBSCRIPTION_FAILED, rejection);
        let lost = self.leases.maintain(&mut connection).await?;
        let lost = lost.map(|name| format!("another gateway also serves subscription {name:?}"));
        shared.set_warning(&codes::SUBSCRIPTION_IN_USE, lost);
        self.connection = Some(connection);
        Ok(())
    }

    /// Returns the subscriptions to update: new and advanced ones first, then those that have been
    /// idle longest.
    fn due(
        &self,
        wanted: BTreeMap<String, AckState>,
        is_followed: bool,
    ) -> Vec<(String, AckState)> {
        let (mut due, mut idle) = (Vec::new(), Vec::new());
        for (name, ack_state) in wanted {
            match self.held.get(&name) {
                Some((held, visited)) if *held == ack_state => {
                    // On a followed topic, each refresh also detects whether another gateway is
                    // connected.
                    if is_followed || visited.elapsed() >= KEEP_ALIVE_INTERVAL {
                        idle.push((*visited, (name, ack_state)));
                    }
                }
                Some(_) | None => due.push((name, ack_state)),
            }
        }
        idle.sort_by_key(|(visited, _)| *visited);
        due.extend(idle.into_iter().take(KEEP_ALIVE_MAX).map(|(_, it)| it));
        due
    }
}

/// Returns the desired position of each subscription, or `None` if the source is unknown.
fn desired_positions(shared: &Shared) -> Option<BTreeMap<String, AckState>> {
    let options = &shared.options;
    let ack_state = |(name, cursor): (String, Arc<Cursor>)| {
        let runs = cursor.acked_above.iter();
        let ack_state = AckState {
            acked_through: shared.entry_id_through(cursor.low_watermark),
            acked_individually: runs.flat_map(|run| shared.entry_ids_in(*run)).collect(),
        };
        (name, ack_state)
    };
    let cursors = options.consumers.cursors(&options.source)?;
    let mut wanted: BTreeMap<_, _> = cursors.into_iter().map(ack_state).collect();
    if !options.is_followed {
        let least = options.consumers.consumed_through(&options.source);
        let own = AckState {
            acked_through: shared.releasable_entry_id(least.unwrap_or_default()),
            acked_individually: Vec::new(),
        };
        wanted.insert(own_name(&shared.service), own);
    }
    Some(wanted)
}

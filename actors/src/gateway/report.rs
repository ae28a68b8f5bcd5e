//! Reports the status of all subscriptions, connected or not, to operators and as gauges.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    delivery::{capture_options::Mode, subscription::SubscriptionStatus},
};

use super::{
    error::GatewayError,
    feed::end_of,
    hub::{Hub, lock},
    meters::{self, LagGauges},
};
use crate::{cursors::SubscriptionId, log::ChangeLog};

/// Overall timeout for finding the ends of change logs that this node is not reading. Each end is
/// either in memory or one hop away. A listing must not wait for an unreadable change log.
const LOG_END_TIMEOUT: Duration = Duration::from_millis(250);

/// Change logs by stream.
type Logs = BTreeMap<String, Arc<dyn ChangeLog>>;

/// Returns all subscriptions, ordered by name.
pub(super) async fn all(hub: &Hub) -> Result<Vec<SubscriptionStatus>, GatewayError> {
    let stored = hub.cursors.list().await?.into_iter();
    let stored = stored.map(|(id, cursor)| (id, cursor.low_watermark));
    Ok(with_positions(hub, stored.collect()).await)
}

/// Like [`all`], with this node's copy of the committed positions. It needs no quorum.
pub(super) async fn all_known_here(hub: &Hub) -> Vec<SubscriptionStatus> {
    with_positions(hub, hub.cursors.local_positions()).await
}

async fn with_positions(
    hub: &Hub,
    mut stored: Vec<(SubscriptionId, Checkpoint)>,
) -> Vec<SubscriptionStatus> {
    let (mut found, mut logs) = loaded(hub);
    stored.retain(|(id, _)| !found.contains_key(id));
    let streams = stored.iter().map(|(id, _)| id.stream.clone());
    let resolved = resolve(hub, streams.collect()).await;
    for (id, low_watermark) in stored {
        let end = resolved.get(&id.stream).map(end_of);
        found.insert(
            id.clone(),
            SubscriptionStatus::inactive(id, low_watermark, end),
        );
    }
    logs.extend(resolved);
    let mut found: Vec<_> = found.into_values().collect();
    hub.oldest_pending.look_up(&mut found, &logs).await;
    let last_seen = hub.presence.last_seen();
    for status in &mut found {
        status.last_seen = last_seen.get(&status.id).copied();
    }
    found
}

/// Returns the subscriptions that are in memory, and their change logs.
fn loaded(hub: &Hub) -> (BTreeMap<SubscriptionId, SubscriptionStatus>, Logs) {
    let all = hub.subscriptions().into_iter();
    all.filter_map(|it| {
        Some((
            (it.id.clone(), it.status(hub.now())?),
            (it.id.stream.clone(), it.log()),
        ))
    })
    .unzip()
}

/// Looks up the streams' change logs concurrently. Streams whose lookup fails or times out are
/// omitted.
async fn resolve(hub: &Hub, streams: BTreeSet<String>) -> Logs {
    let probes = streams.into_iter().map(|stream| async {
        let id = SubscriptionId {
            consumer: stream.clone(),
            stream,
        };
        let resolved = tokio::time::timeout(LOG_END_TIMEOUT, hub.resolve_id(&id)).await;
        Some((id.stream, resolved.ok()?.ok()?.log))
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Updates the gauges of the subscriptions that are in memory.
pub(super) fn in_memory(hub: &Hub) {
    let (mut active, mut standby) = (0, 0);
    for subscription in hub.subscriptions() {
        let Some(mut status) = subscription.status(hub.now()) else {
            continue;
        };
        let served = match status.mode {
            Mode::Shared => status.session_count,
            Mode::Ordered => status.session_count.min(1),
        };
        active += served;
        standby += status.session_count - served;
        hub.oldest_pending.fill(&mut status);
        subscription.meters.lag_gauges.set(&status);
    }
    meters::sessions(active, standby);
}

/// Updates the gauges of the subscriptions that are in memory or whose change log is on this node.
/// This makes the growing lag of a dead consumer visible. Gauges that this node no longer reports are
/// reset to zero.
pub(super) async fn gauges(hub: &Hub) {
    let (mut found, mut logs) = loaded(hub);
    let mut own_logs = BTreeMap::new();
    for (id, low_watermark) in hub.cursors.local_positions() {
        let own = own_logs
            .entry(id.stream.clone())
            .or_insert_with(|| hub.resolver.own_log(&id.stream));
        if let Some(log) = own {
            logs.insert(id.stream.clone(), Arc::clone(log));
            found.entry(id.clone()).or_insert_with(|| {
                SubscriptionStatus::inactive(id, low_watermark, Some(end_of(log)))
            });
        }
    }
    let (reported, mut statuses): (BTreeSet<_>, Vec<_>) = found.into_iter().unzip();
    hub.oldest_pending.look_up(&mut statuses, &logs).await;
    for status in &statuses {
        LagGauges::new(&status.id).set(status);
    }
    for (id, last_seen) in hub.presence.last_seen() {
        meters::last_seen(&id, last_seen.at);
    }
    let mut before = lock(&hub.reported);
    for removed in before.difference(&reported) {
        LagGauges::new(removed).clear();
    }
    *before = reported;
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use async_trait::async_trait;
    use tokio::time::Instant;

    use super::*;
    use crate::{
        cursors::{Cursor, CursorError, CursorStore},
        dump::NoRanges,
        gateway::{GatewayLimits, ResolveError, Resolved, UriResolver},
        log::memory::{MemoryLog, MemoryLogOptions},
    };

    /// Resolves `shop`, and hangs for every other stream.
    #[derive(Debug)]
    struct PartialResolver {
        shop: Arc<MemoryLog>,
        requested: Mutex<Vec<String>>,
    }

    #[async_trait]
    impl UriResolver for PartialResolver {
        async fn resolve(&self, uri: &str) -> Result<Resolved, ResolveError> {
            self.requested.lock().unwrap().push(uri.to_owned());
            if uri != "shop" {
                return std::future::pending().await;
            }
            let log: Arc<MemoryLog> = Arc::clone(&self.shop);
            let subscription = id("shop", "shop");
            Ok(Resolved { subscription, log })
        }
    }

    /// A store with two consumers for each of three streams.
    #[derive(Debug)]
    struct Stored;

    #[async_trait]
    impl CursorStore for Stored {
        async fn load(&self, _: &SubscriptionId) -> Result<Option<Cursor>, CursorError> {
            Ok(Some(Cursor::default()))
        }

        async fn save(
            &self,
            _: Vec<(SubscriptionId, Cursor)>,
        ) -> Result<Vec<SubscriptionId>, CursorError> {
            Ok(Vec::new())
        }

        async fn remove(&self, _: &SubscriptionId) -> Result<(), CursorError> {
            Ok(())
        }

        async fn list(&self) -> Result<Vec<(SubscriptionId, Cursor)>, CursorError> {
            let streams = ["shop", "lost", "gone"].into_iter();
            let ids = streams.flat_map(|stream| ["a", "b"].map(|consumer| id(stream, consumer)));
            Ok(ids.map(|id| (id, Cursor::default())).collect())
        }
    }

    fn id(stream: &str, consumer: &str) -> SubscriptionId {
        SubscriptionId {
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unreadable_logs_are_resolved_once_and_do_not_block_the_listing() {
        let resolver = Arc::new(PartialResolver {
            shop: MemoryLog::new(MemoryLogOptions::default()),
            requested: Mutex::default(),
        });
        let hub = Hub::new(
            Arc::<PartialResolver>::clone(&resolver),
            Arc::new(Stored),
            Arc::new(NoRanges),
            GatewayLimits::default(),
        );
        let started = Instant::now();
        let listed = super::all(&hub).await.unwrap();
        assert!(started.elapsed() <= LOG_END_TIMEOUT + Duration::from_millis(2));
        let known = listed
            .iter()
            .map(|it| (it.id.stream.as_str(), it.lag_bytes));
        let wanted = [("gone", None), ("lost", None), ("shop", Some(0))];
        let wanted = wanted.iter().flat_map(|it| [*it, *it]);
        assert!(known.eq(wanted), "{listed:?}");
        assert_eq!(
            *resolver.requested.lock().unwrap(),
            ["gone", "lost", "shop"]
        );
    }
}

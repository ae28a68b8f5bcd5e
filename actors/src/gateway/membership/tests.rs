//! Membership tests: joining while another session leaves, many concurrent cursor loads, a slow
//! store, and a range announced during a pull.

use async_trait::async_trait;
use pgcapture_engine::lsn::Lsn;
use tokio::sync::watch;

use super::*;
use crate::{
    cursors::{CursorError, CursorStore, SubscriptionId},
    dump::{Delivered, DumpError, GiveUpReason, NoRanges, OpenedRange, RangeSource, RangeTicket},
    gateway::{GatewayLimits, ResolveError, Resolved, UriResolver},
    log::memory::{MemoryLog, MemoryLogOptions},
};

/// Number of rounds in which one session leaves while another joins. If joining and leaving are not
/// atomic, some tens of thousands of rounds are enough to leave a session without a ledger or a
/// reader.
const ROUNDS: usize = 30_000;

/// A store without cursors, in which each load takes `load_takes`.
#[derive(Debug, Default)]
struct EmptyStore {
    load_takes: Duration,
}

#[async_trait]
impl UriResolver for EmptyStore {
    async fn resolve(&self, _: &str) -> Result<Resolved, ResolveError> {
        std::future::pending().await
    }

    /// Takes a moment, like a real change log.
    async fn inherited_cursor(&self, _: &SubscriptionId) -> Result<Option<Cursor>, LogError> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok(None)
    }
}

#[async_trait]
impl CursorStore for EmptyStore {
    async fn load(&self, _: &SubscriptionId) -> Result<Option<Cursor>, CursorError> {
        tokio::time::sleep(self.load_takes).await;
        Ok(None)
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
        Ok(Vec::new())
    }
}

fn subscription(hub: &Hub, consumer: &str) -> Arc<SharedSubscription> {
    hub.subscription(Resolved {
        subscription: SubscriptionId {
            stream: "shop".to_owned(),
            consumer: consumer.to_owned(),
        },
        log: MemoryLog::new(MemoryLogOptions::default()),
    })
}

const TERMS: SessionLimits = SessionLimits {
    unacked_max: 10,
    ack_timeout: None,
    is_exclusive: false,
};

fn hub(load_takes: Duration) -> Arc<Hub> {
    hub_with(load_takes, Arc::new(NoRanges))
}

fn hub_with(load_takes: Duration, ranges: Arc<dyn RangeSource>) -> Arc<Hub> {
    Arc::new(Hub::new(
        Arc::new(EmptyStore::default()),
        Arc::new(EmptyStore { load_takes }),
        ranges,
        GatewayLimits::default(),
    ))
}

/// Announces a range during a pull that started too early to see it.
#[derive(Debug, Default)]
struct RacingRanges {
    changes: watch::Sender<u64>,
    pulls: watch::Sender<u64>,
}

#[async_trait]
impl RangeSource for RacingRanges {
    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    async fn pull(&self, _: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        self.pulls.send_modify(|pulls| *pulls += 1);
        if *self.pulls.borrow() == 1 {
            self.changes.send_modify(|changes| *changes += 1);
        }
        // Wait long enough for every watcher to see the notification.
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok(None)
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        NoRanges.open(ticket, at_least).await
    }

    async fn finish(&self, _: RangeTicket, _: Delivered) -> Result<(), DumpError> {
        Ok(())
    }

    async fn give_up(&self, _: RangeTicket, _: GiveUpReason) {}
}

#[tokio::test(start_paused = true)]
async fn a_range_announced_during_a_pull_is_pulled() {
    let ranges = Arc::new(RacingRanges::default());
    let source: Arc<dyn RangeSource> = Arc::<RacingRanges>::clone(&ranges);
    let hub = hub_with(Duration::ZERO, source);
    let options = CaptureOptions::default();
    let subscription = subscription(&hub, "shop");
    let _session = Membership::join(&subscription, &hub, &options, TERMS)
        .await
        .unwrap();
    let mut pulls = ranges.pulls.subscribe();
    let again = pulls.wait_for(|pulls| *pulls == 2);
    let again = tokio::time::timeout(Duration::from_secs(60), again).await;
    assert!(again.is_ok(), "the range was not pulled again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_that_joins_as_the_last_one_leaves_is_served() {
    let (hub, options) = (hub(Duration::ZERO), CaptureOptions::default());
    let subscription = subscription(&hub, "shop");
    for round in 0..ROUNDS {
        let leaving = Membership::join(&subscription, &hub, &options, TERMS)
            .await
            .unwrap();
        let left = tokio::task::spawn_blocking(move || drop(leaving));
        let joined = Membership::join(&subscription, &hub, &options, TERMS)
            .await
            .unwrap();
        left.await.unwrap();
        assert!(
            subscription.with(|state| state.tracker.is_open()),
            "round {round}"
        );
        assert!(subscription.feed.lock().await.is_some(), "round {round}");
        drop(joined);
    }
}

#[tokio::test(start_paused = true)]
async fn cursors_of_many_subscriptions_are_loaded_concurrently() {
    let one = Duration::from_secs(1);
    let hub = hub(one);
    let known: Vec<_> = (0..200)
        .map(|number| subscription(&hub, &number.to_string()))
        .collect();
    let ids: Vec<_> = known.iter().map(|it| it.id.clone()).collect();
    let started = tokio::time::Instant::now();
    hub.renew(&ids).await;
    assert!(started.elapsed() < one * 2, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_slow_cursor_store_does_not_trigger_the_log_open_timeout() {
    let open_timeout = GatewayLimits::default().open_timeout;
    let (hub, options) = (hub(open_timeout * 2), CaptureOptions::default());
    Membership::join(&subscription(&hub, "shop"), &hub, &options, TERMS)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_session_that_joins_during_subscription_removal_must_rejoin() {
    let (hub, options) = (hub(Duration::ZERO), CaptureOptions::default());
    let removed = subscription(&hub, "shop");
    let _session = Membership::join(&removed, &hub, &options, TERMS)
        .await
        .unwrap();
    hub.remove_subscription(&removed.id).await.unwrap();
    removed.check_owned().unwrap_err();
    let next = subscription(&hub, "shop");
    Membership::join(&next, &hub, &options, TERMS)
        .await
        .unwrap();
}

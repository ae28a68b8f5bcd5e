//! Tests that a session whose change log is unavailable is promptly told to retry, whatever happens
//! to its node.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::StreamExt as _;
use pgcapture_actors::{
    cursors::{Cursor, CursorError, CursorStore, SubscriptionId},
    dump::NoRanges,
    gateway::{
        CaptureError, Deliveries, EndReason, GatewayHandle, GatewayLimits, RequestError,
        RequestSource, ResolveError, Resolved, SessionRequest, UriResolver,
    },
    log::routed::{RouteState, RoutedLog},
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::delivery::ledger::Ack;
use pgcapture_proto::pgcapture::CaptureInit;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::paused::{run, shop};

/// Longer than any failover, but shorter than a client is expected to wait.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A store that has a committed position for every subscription and signals each load.
#[derive(Debug, Default)]
struct NotifyingCursorStore(Arc<Notify>);

#[async_trait]
impl CursorStore for NotifyingCursorStore {
    async fn load(&self, _: &SubscriptionId) -> Result<Option<Cursor>, CursorError> {
        self.0.notify_one();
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
        Ok(Vec::new())
    }
}

/// Resolves every URI to a change log that no node hosts.
#[derive(Debug)]
struct UnavailableLog {
    log: Arc<RoutedLog>,
    _route_sender: watch::Sender<RouteState>,
}

impl UnavailableLog {
    fn new() -> Self {
        let reason = "no node runs the source".to_owned();
        let (route_sender, route) = watch::channel(RouteState::Unavailable { reason });
        let keeper = spawn(TaskKind::LogRoute, "shop", std::future::pending());
        Self {
            log: RoutedLog::start("shop", route, keeper, None),
            _route_sender: route_sender,
        }
    }
}

#[async_trait]
impl UriResolver for UnavailableLog {
    async fn resolve(&self, _: &str) -> Result<Resolved, ResolveError> {
        let log: Arc<RoutedLog> = Arc::clone(&self.log);
        Ok(Resolved {
            subscription: shop(),
            log,
        })
    }
}

/// A request stream that sends only the init request for `shop`.
struct InitOnly(Option<CaptureInit>);

#[async_trait]
impl RequestSource for InitOnly {
    async fn next(&mut self, _: &mut Vec<Ack>) -> Result<SessionRequest, RequestError> {
        match self.0.take() {
            Some(init) => Ok(SessionRequest::Init(init)),
            None => std::future::pending().await,
        }
    }
}

/// Starts a gateway and a session that waits for the change log.
async fn opening() -> (GatewayHandle, Deliveries) {
    opening_with(GatewayLimits::default()).await
}

async fn opening_with(limits: GatewayLimits) -> (GatewayHandle, Deliveries) {
    let cursors = NotifyingCursorStore::default();
    let loaded = Arc::clone(&cursors.0);
    let resolver = Arc::new(UnavailableLog::new());
    let gateway = GatewayHandle::start(resolver, Arc::new(cursors), Arc::new(NoRanges), limits);
    let init = CaptureInit {
        uri: "shop".to_owned(),
        parameters: None,
    };
    let asks = Box::new(InitOnly(Some(init)));
    let deliveries = gateway.capture(asks).await.unwrap();
    loaded.notified().await;
    (gateway, deliveries)
}

async fn end(mut deliveries: Deliveries) -> CaptureError {
    deliveries.next().await.unwrap().unwrap_err()
}

#[test]
fn a_session_waiting_for_an_unavailable_log_gets_a_retryable_error() {
    run(async {
        let (_gateway, deliveries) = opening().await;
        let started = Instant::now();
        let error = end(deliveries).await;
        assert_eq!(error.error_code().code, "PGC-G10", "{error}");
        assert!(
            started.elapsed() < RESPONSE_TIMEOUT,
            "{:?}",
            started.elapsed()
        );
    });
}

#[test]
fn a_session_waits_for_the_configured_open_timeout() {
    run(async {
        let open_timeout = Duration::from_secs(2);
        let limits = GatewayLimits {
            open_timeout,
            ..GatewayLimits::default()
        };
        let started = Instant::now();
        let (_gateway, deliveries) = opening_with(limits).await;
        let error = end(deliveries).await;
        assert_eq!(error.error_code().code, "PGC-G10", "{error}");
        let took = started.elapsed();
        assert!((open_timeout..open_timeout * 2).contains(&took), "{took:?}");
    });
}

#[test]
fn a_draining_node_does_not_wait_for_opening_sessions() {
    run(async {
        let (gateway, deliveries) = opening().await;
        let started = Instant::now();
        gateway.drain().await.unwrap();
        assert!(started.elapsed() < Duration::from_secs(1));
        let error = end(deliveries).await;
        assert!(
            matches!(error, CaptureError::Ended(EndReason::Draining)),
            "{error}"
        );
    });
}

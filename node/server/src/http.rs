//! HTTP endpoints for Prometheus metrics, health checks and the console.
//!
//! | path | response |
//! | --- | --- |
//! | `/metrics` | Prometheus text format |
//! | `/healthz` | 200 while the process is running |
//! | `/readyz` | 200 while the node accepts sessions, otherwise 503; the body lists problems |
//! | any other | the web console and `/api/v1` (`pgcapture_console`) |
//!
//! A node without contact with a quorum reports not ready.
//!
//! A node with a full disk reports not ready if there are other nodes, because they can serve every
//! stream. A single node stays ready, because space is freed only when consumers read.
//!
//! If TLS is configured, it is served on the same port, and remote clients need it for anything
//! beyond health. Unauthenticated clients learn only whether the node is ready.

mod access;
pub(crate) mod console;
mod recorder;
mod subjects;

use std::{
    convert::Infallible,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use axum::{
    Extension, Router,
    extract::{Request, State},
    http::{HeaderMap, StatusCode, header::AUTHORIZATION},
    response::{IntoResponse as _, Response},
    routing::get,
};
use futures_util::StreamExt as _;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
    service::TowerToHyperService,
};
use pgcapture_actors::{
    gateway::GatewayHandle,
    supervise::{Task, TaskKind, spawn},
};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

pub(crate) use self::access::Access;
pub use self::recorder::install_metrics;
use crate::{
    acceptor::{Acceptor, Caller, Connection},
    followers::Followers,
    rpc::cluster::ClusterService,
    sinks::Sinks,
    sources::Sources,
};

/// How often duration samples are aggregated into buckets. Until then, every sample stays in
/// memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for receiving request headers. It also closes a connection that is idle between
/// requests.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum concurrent connections, well above the needs of scrapers and probes.
const CONNECTIONS_MAX: usize = 256;

const NO_QUORUM: &str = "this node has no contact with a quorum; next: pgcapture cluster status";

/// Shared state of the HTTP handlers.
#[derive(Clone, Debug)]
pub struct HttpState {
    /// Whether the node has started and is not shutting down.
    pub ready: watch::Receiver<bool>,
    /// Whether the node holds its lease, which needs a leader with a quorum.
    pub(crate) lease: watch::Receiver<bool>,
    pub(crate) followers: Arc<Followers>,
    pub sources: Arc<Sources>,
    /// Provides the consumer metrics.
    pub gateway: GatewayHandle,
    pub(crate) sinks: Arc<Sinks>,
    pub(crate) cluster: ClusterService,
    pub(crate) access: Access,
}

impl HttpState {
    /// Renders the metrics in Prometheus's text format.
    pub(crate) async fn metrics(&self) -> String {
        self.sources.report_metrics();
        self.gateway.report_metrics().await;
        metrics::gauge!("pgcapture_node_up").set(1.0);
        metrics::gauge!("pgcapture_node_ready").set(u8::from(self.accepts_sessions()));
        pgcapture_config::process::report_metrics();
        self.forget_removed();
        recorder::render(|| {
            self.followers.report_metrics(&self.cluster.forward.node);
            self.sinks.report_metrics();
            self.cluster.report_metrics();
        })
    }

    /// A session needs a quorum to load and commit its position.
    fn accepts_sessions(&self) -> bool {
        *self.ready.borrow() && *self.lease.borrow()
    }

    /// Frees the records and the series of removed sources, consumers, replicas and nodes.
    fn forget_removed(&self) {
        let state = Arc::clone(&self.cluster.forward.consensus.state().borrow());
        let subscriptions = self.gateway.forget_removed();
        recorder::retain(|key| subjects::exist(key, &state, &subscriptions));
    }
}

/// The handlers' state, empty until the node has joined its cluster. The HTTP server starts earlier, because a liveness
/// probe must succeed in the meantime.
pub(crate) type Pages = Arc<OnceLock<HttpState>>;

/// The console's routes, empty until the node has joined its cluster. Storing them in [`Pages`] would form a reference
/// cycle: the console holds the doctor service, which holds the pages.
pub(crate) type ConsoleRouter = Arc<OnceLock<Router>>;

/// Serves until `stop`. Returns the bound address.
pub(crate) fn serve(
    listener: TcpListener,
    acceptor: &Acceptor,
    pages: Pages,
    console: ConsoleRouter,
    stop: CancellationToken,
) -> std::io::Result<(SocketAddr, Task<()>)> {
    let address = listener.local_addr()?;
    let router = Router::new()
        .route("/metrics", get(metrics_page))
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(ready_page))
        .fallback(move |request| console_page(Arc::clone(&console), request))
        .with_state(Arc::clone(&pages));
    Ok((address, run(listener, acceptor, router, pages, stop)))
}

/// Serves connections, and runs the recorder's upkeep even if `/metrics` is never scraped.
fn run(
    listener: TcpListener,
    acceptor: &Acceptor,
    router: Router,
    pages: Pages,
    stop: CancellationToken,
) -> Task<()> {
    let readers = acceptor.monitoring_connections(listener);
    spawn(TaskKind::Server, "http", async move {
        let readers = readers.take_until(stop.clone().cancelled_owned());
        let served = readers.for_each_concurrent(CONNECTIONS_MAX, |connection| {
            serve_connection(connection, router.clone(), stop.clone())
        });
        tokio::select! {
            () = served => (),
            never = run_upkeep(&pages) => match never {},
        }
    })
}

/// Serves one connection.
async fn serve_connection(connection: Connection, router: Router, stop: CancellationToken) {
    let router = router.layer(Extension(connection.caller().clone()));
    let mut server = auto::Builder::new(TokioExecutor::new()).http1_only();
    let timer = TokioTimer::new();
    server
        .http1()
        .timer(timer)
        .header_read_timeout(HEADER_READ_TIMEOUT);
    let service = TowerToHyperService::new(router);
    let mut served = std::pin::pin!(server.serve_connection(TokioIo::new(connection), service));
    let ended = tokio::select! {
        ended = served.as_mut() => ended,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "an HTTP connection closed with an error");
    }
}

async fn run_upkeep(pages: &Pages) -> Infallible {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        recorder::run_upkeep();
        if let Some(pages) = pages.get() {
            pages.forget_removed();
        }
    }
}

fn starting() -> (StatusCode, String) {
    (
        StatusCode::SERVICE_UNAVAILABLE,
        "not ready\nthe node is starting\n".to_owned(),
    )
}

async fn console_page(console: ConsoleRouter, request: Request) -> Response {
    match console.get() {
        Some(router) => router.clone().oneshot(request).await.into_response(),
        None => starting().into_response(),
    }
}

async fn metrics_page(
    State(pages): State<Pages>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> (StatusCode, String) {
    let Some(pages) = pages.get() else {
        return starting();
    };
    if !pages
        .access
        .may_see_metrics(&caller, headers.get(AUTHORIZATION))
    {
        return (StatusCode::FORBIDDEN, access::FORBIDDEN_BODY.to_owned());
    }
    (StatusCode::OK, pages.metrics().await)
}

async fn ready_page(
    State(pages): State<Pages>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
) -> (StatusCode, String) {
    let Some(pages) = pages.get() else {
        return starting();
    };
    let mut lines = Vec::new();
    if pages
        .access
        .may_see_details(&caller, headers.get(AUTHORIZATION))
    {
        if !*pages.lease.borrow() {
            lines.push(NO_QUORUM.to_owned());
        }
        let problems = pages.sources.problems();
        lines.extend(problems.iter().map(ToString::to_string));
    }
    let is_ready = pages.accepts_sessions() && !pages.sources.should_shed_consumers();
    lines.insert(0, if is_ready { "ready" } else { "not ready" }.to_owned());
    let status = if is_ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, format!("{}\n", lines.join("\n")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgcapture_config::tls::Tls;

    #[tokio::test(start_paused = true)]
    async fn histogram_samples_do_not_accumulate_between_scrapes() {
        install_metrics();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut server = run(
            listener,
            &Acceptor::new(Tls::default(), 1_024),
            Router::new(),
            Pages::default(),
            CancellationToken::new(),
        );
        metrics::histogram!("unasked_seconds").record(1.0);
        let served = tokio::time::timeout(2 * UPKEEP_INTERVAL, server.join()).await;
        assert!(served.is_err(), "the server must keep running");
        // Only the recorder's `Debug` output distinguishes buckets from raw samples.
        let recorder = format!("{:?}", recorder::installed().unwrap());
        let (_, buckets) = recorder.split_once("distributions: ").unwrap();
        assert!(buckets.contains("unasked_seconds"), "{buckets}");
    }
}

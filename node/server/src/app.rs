//! Node startup and graceful shutdown.
//!
//! [`start`] brings the components up in this order: HTTP, store, change logs, dumps, gateway, agents,
//! gRPC, readiness. [`Node::stop`] stops them in reverse order under a single deadline. This
//! module only sequences the components.

mod bootstrap;
mod capture;
mod check;
mod console;
mod context;
mod credentials;
mod early;
mod exposure;
mod grpc;
mod handle;
mod heap;
mod lanes;
mod membership;
mod options;
mod plain;
mod quorum_loss;
mod server;
mod services;
mod startup_error;

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use futures_util::{
    FutureExt as _,
    future::{LocalBoxFuture, OptionFuture, join_all, pending},
};
use pgcapture_actors::{clock, supervise::Task};
use pgcapture_cluster::{heartbeat_runtime::HeartbeatRuntime, liveness::LeaseStatus};
use pgcapture_config::config::Config;
use tokio::{net::TcpListener, sync::watch, task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;

use self::{
    bootstrap::Bootstrap,
    context::{Context, ShutdownTokens},
    credentials::Credentials,
    membership::{start_cluster_tasks, watch_leader},
    quorum_loss::Leaderless,
};
pub use self::{
    check::check, exposure::reject_insecure_listener, handle::NodeHandle, options::Options,
    startup_error::error_code,
};
use crate::{
    http::{self, Access, HttpState},
    jobs::Runner,
    replicas::Replicas,
    rpc::admin::NodeInfo,
    sources::Sources,
};

/// Time that clients get to close their connections at shutdown.
///
/// A responsive client closes within milliseconds. A frozen client, or one whose host is down,
/// never does, so its connection is dropped. It loses only data that would be redelivered anyway.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A running node.
#[derive(Debug)]
pub struct Node {
    /// Bound address of the gRPC listener.
    pub listen: SocketAddr,
    /// Bound address of the HTTP listener.
    pub metrics: SocketAddr,
    /// Bound address of the plaintext listener, for clients that support neither TLS nor tokens.
    pub plain: Option<SocketAddr>,
    context: Context,
    _peers: Option<Task<()>>,
    deadline: Duration,
    agents: JoinHandle<()>,
    /// Background tasks, mostly for the cluster.
    background_tasks: Vec<Task<()>>,
    /// Whether no other node could take over this node's sources.
    stranded: watch::Receiver<bool>,
    /// Whether the cluster has been without a leader for some time.
    leaderless: Leaderless,
    ready: watch::Sender<bool>,
    health: server::Health,
    servers: Vec<Task<()>>,
    /// Declared last so that it is dropped after everything that runs on it.
    heartbeat_thread: HeartbeatRuntime,
}

/// Starts a node and returns once it is serving. A node with peers waits for them, possibly
/// forever.
///
/// This module returns boxed futures. An unboxed future is compiled in every crate that awaits it,
/// which would recompile the whole node for the binary and for each test.
///
/// # Errors
///
/// Fails if the data directory, a configured secret or an address is unusable. Nothing is left
/// running.
///
/// # Panics
///
/// Panics outside an actix `System` on a tokio runtime.
pub fn start(config: &Config) -> LocalBoxFuture<'_, anyhow::Result<Node>> {
    Box::pin(async move {
        let started = start_node(config, Options::default(), pending().boxed_local()).await?;
        started.context("startup was cancelled although no shutdown was requested")
    })
}

/// Like `start`, but returns `None` if `stopped` completes while the node is waiting for its peers.
///
/// Nothing is left running in that case. After that phase, startup ignores `stopped` and runs to
/// completion, because components then need draining.
///
/// # Errors
///
/// See [`start`].
///
/// # Panics
///
/// See [`start`].
pub fn start_unless_stopped<'a>(
    config: &'a Config,
    options: Options,
    stopped: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, anyhow::Result<Option<Node>>> {
    Box::pin(start_node(config, options, stopped))
}

async fn start_node(
    config: &Config,
    options: Options,
    stopped: LocalBoxFuture<'_, ()>,
) -> anyhow::Result<Option<Node>> {
    http::install_metrics();
    let credentials = Credentials::read(config)?;
    let listener = bind(config.node.listen).await?;
    let http_listener = bind(config.node.metrics).await?;
    let plain_listener = OptionFuture::from(config.node.plain_listen.map(bind));
    let plain_listener = plain_listener.await.transpose()?;

    let (stops, pages) = (ShutdownTokens::default(), http::Pages::default());
    let console = http::ConsoleRouter::default();
    let (metrics, http) = http::serve(
        http_listener,
        &credentials.acceptor,
        Arc::clone(&pages),
        Arc::clone(&console),
        stops.servers.clone(),
    )?;

    let thread = HeartbeatRuntime::start().context("start the heartbeat thread")?;
    let mut bootstrap = tokio::select! {
        bootstrap = Bootstrap::join(config, &listener, &thread, &credentials, &options.joining) => bootstrap?,
        () = stopped => return Ok(None),
    };
    let (leader, watching) = watch_leader(&bootstrap.raft, stops.background.clone());
    let guard = credentials.guard.clone();
    let context = Context::start(config, options, &bootstrap, guard, leader, stops).await;

    let (LeaseStatus { lease, stranded }, mut background_tasks) =
        start_cluster_tasks(config, &context, &bootstrap.heartbeat_peers, &thread);
    let trimmer = heap::spawn_trimmer(context.stops.background.clone());
    background_tasks.extend([watching, trimmer]);
    let leaderless = Leaderless::watch(context.consensus.as_ref());
    let agents = start_jobs(config, &context, &lease, &mut background_tasks);

    let (ready, is_ready) = watch::channel(false);
    let info = node_info(config, &listener, metrics)?;
    let admin = context.admin(info, is_ready.clone());
    let doctor = context.doctor(Arc::clone(&pages));
    let routes = console::routes(&context, admin.clone(), doctor.clone());
    background_tasks.extend(console::start(config, metrics, routes, &context, &console));
    let serving = server::serve(listener, &thread, &context, admin, doctor, &credentials);
    let (listen, health, [grpc, heartbeats]) = serving.await?;
    let plain = plain_listener.map(|listener| {
        let may_configure = config.node.plain_configure;
        plain::serve(listener, may_configure, &context, &credentials)
    });
    let (plain, clients) = plain.transpose()?.unzip();
    pages.get_or_init(|| {
        let access = Access::new(config, credentials.guard);
        http_state(&context, is_ready, lease, access)
    });

    let peers = bootstrap.release_listener().await;
    add_configured(config, &context);
    health.serving().await;
    ready.send_replace(true);
    log_ready(config, listen, metrics);
    let servers = [grpc, heartbeats, http].into_iter().chain(clients);
    Ok(Some(Node {
        listen,
        metrics,
        plain,
        context,
        _peers: peers,
        deadline: config.node.drain_timeout.0,
        agents,
        background_tasks,
        stranded,
        leaderless,
        ready,
        health,
        servers: servers.collect(),
        heartbeat_thread: thread,
    }))
}

/// Starts a runner for each kind of job. Returns the task of the agents, which runs on the arbiter,
/// and adds the other tasks to `tasks`.
fn start_jobs(
    config: &Config,
    context: &Context,
    lease: &watch::Receiver<bool>,
    tasks: &mut Vec<Task<()>>,
) -> JoinHandle<()> {
    let runner = |stop: &CancellationToken| Runner {
        node: config.node.name.clone(),
        state: context.consensus.state(),
        lease: lease.clone(),
        stop: stop.clone(),
    };
    tasks.push(context.followers.serve(runner(&context.stops.agents)));
    tasks.push(
        context
            .followers
            .serve_switch_reports(runner(&context.stops.agents)),
    );
    tasks.push(context.sinks.serve(runner(&context.stops.sinks)));
    tasks.push(context.upgrades.serve(runner(&context.stops.background)));
    context.sources.start(runner(&context.stops.agents))
}

fn http_state(
    context: &Context,
    ready: watch::Receiver<bool>,
    lease: watch::Receiver<bool>,
    access: Access,
) -> HttpState {
    HttpState {
        ready,
        lease,
        followers: Arc::clone(&context.followers),
        sources: Arc::clone(&context.sources),
        gateway: context.gateway.clone(),
        sinks: Arc::clone(&context.sinks),
        cluster: context.cluster(),
        access,
    }
}

fn log_ready(config: &Config, listen: SocketAddr, metrics: SocketAddr) {
    tracing::info!(
        node = config.node.name,
        %listen,
        %metrics,
        data_dir = %config.node.data_dir.display(),
        "ready"
    );
}

impl Node {
    #[must_use]
    pub fn sources(&self) -> &Sources {
        &self.context.sources
    }

    /// The dump sources of the node's sources.
    #[must_use]
    pub fn replicas(&self) -> &Replicas {
        &self.context.replicas
    }

    #[must_use]
    pub fn handle(&self) -> NodeHandle {
        NodeHandle {
            sources: Arc::clone(&self.context.sources),
            sinks: Arc::clone(&self.context.sinks),
            heartbeat_runtime: self.heartbeat_thread.handle().clone(),
        }
    }

    /// Shuts down gracefully. Returns whether shutdown completed cleanly within the configured
    /// timeout.
    ///
    /// The order is: reject new sessions, drain sessions, hand subscriptions and sources over to
    /// other nodes, drain dumps and agents, close the change logs. Anything unfinished at the
    /// deadline is aborted, without losing durable data.
    pub fn stop(self) -> LocalBoxFuture<'static, bool> {
        Box::pin(self.shut_down())
    }

    async fn shut_down(self) -> bool {
        let deadline = self.deadline;
        let started = Instant::now();
        self.ready.send_replace(false);
        self.health.not_serving().await;
        tracing::info!("stopping: draining sessions and agents");
        let is_clean = timeout(deadline, Box::pin(self.drain())).await;
        let is_clean = is_clean.unwrap_or(false);
        let took = started.elapsed().as_millis();
        if is_clean {
            tracing::info!(took_ms = u64::try_from(took).unwrap_or(u64::MAX), "stopped");
        } else {
            let unclean = &pgcapture_engine::codes::node::UNCLEAN_STOP;
            tracing::error!(
                code = unclean.code,
                next = unclean.next,
                "{}",
                unclean.title
            );
        }
        is_clean
    }

    /// Waits for a fatal error and returns its description.
    pub async fn failed(&self) -> String {
        self.context.raft.failed().await
    }

    async fn drain(self) -> bool {
        let (raft, leaderless) = (self.context.raft.clone(), self.leaderless.clone());
        let name = raft.identity().name.clone();
        // On quorum loss, fail pending proposals instead of waiting for commits that cannot happen.
        let fatal = async {
            leaderless.quorum_lost(&raft, &name, raft.is_alone()).await;
            tracing::warn!("no quorum; skipping the shutdown steps that need one");
            raft.give_up();
            std::future::pending().await
        };
        tokio::select! {
            is_clean = self.drain_in_order() => is_clean,
            is_clean = fatal => is_clean,
        }
    }

    async fn drain_in_order(mut self) -> bool {
        let mut is_clean = true;
        let Context { stops, .. } = &self.context;
        self.context.raft.step_down().await;
        // A sink that outlived the gateway would report the end of its session as an error.
        stops.sinks.cancel();
        stops.dumps.cancel();
        self.context.owners.stop().cancel();
        if let Err(error) = self.context.gateway.drain().await {
            tracing::error!(%error, "cannot save the last acknowledgements");
            is_clean = false;
        }
        // Release subscriptions before sources, so that other nodes serve the consumers while the
        // sources move.
        if let Err(error) = self.context.owners.drain().await {
            tracing::warn!(%error, "cannot release ownership of subscriptions");
        }
        self.context.sources.hand_over(self.stranded.clone()).await;
        stops.background.cancel();
        self.context.sources.abort_setups();
        self.context.operations.close();
        self.context.operations.wait().await;
        self.context.dumps.drain().await;
        stops.agents.cancel();
        is_clean &= self.agents.await.is_ok();
        for task in &mut self.background_tasks {
            is_clean &= task.join().await.is_ok();
        }
        self.context.logs.close().await;
        self.context.raft_gate.close();
        stops.servers.cancel();
        let ends = self.servers.iter_mut().map(Task::join);
        match timeout(CONNECTION_CLOSE_TIMEOUT, join_all(ends)).await {
            Ok(ends) => is_clean &= ends.iter().all(Result::is_ok),
            Err(_) => tracing::info!("some clients are not responding; closing their connections"),
        }
        self.context.raft.stop().await;
        is_clean
    }
}

/// Adds the configured sources, then the configured replicas, which refer to them.
///
/// This runs in tracked background tasks, so that a failing setup does not block startup.
fn add_configured(config: &Config, context: &Context) {
    let (sources, replicas) = (Arc::clone(&context.sources), Arc::clone(&context.replicas));
    let (orders, stop) = (&context.operations, &context.stops.background);
    let (wanted_sources, wanted_replicas) = (config.source.clone(), config.replica.clone());
    let (added, stop, uris) = (orders.clone(), stop.clone(), Arc::clone(&context.uris));
    orders.spawn(async move {
        let each = wanted_sources.iter().map(|(name, section)| async {
            sources.add_configured(name, section).await;
            if sources.get(name).is_ok() {
                uris.source_added(name, section);
            }
        });
        join_all(each).await;
        for (name, section) in wanted_replicas {
            let replicas = Arc::clone(&replicas);
            let stop = stop.clone();
            added.spawn(async move {
                replicas.add_configured(&name, &section).await;
                if let Some(rate) = section.rate {
                    let set = replicas.set_configured_rate(&name, rate);
                    // Cancelled at shutdown. The next start sets the rate again.
                    let _: Option<()> = stop.run_until_cancelled(set).await;
                }
            });
        }
    });
}

fn node_info(
    config: &Config,
    grpc: &TcpListener,
    metrics: SocketAddr,
) -> std::io::Result<NodeInfo> {
    Ok(NodeInfo {
        name: config.node.name.clone(),
        started_at: clock::now().unix_micros(),
        data_dir: config.node.data_dir.clone(),
        listen: grpc.local_addr()?,
        metrics,
    })
}

async fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    let code = pgcapture_engine::codes::node::ADDRESS_IN_USE.code;
    TcpListener::bind(address)
        .await
        .with_context(|| format!("{code}: cannot listen on {address}"))
}

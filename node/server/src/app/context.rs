//! The components of a running node, shared by the services and the background cluster tasks.

use std::sync::Arc;

use pgcapture_actors::{
    consensus::Consensus,
    dump::{DumpControllerHandle, OtherNodes, RangeSource, ReaderNode, RowReader},
    gateway::{GatewayHandle, GatewayLimits},
    memory::MemoryBudget,
    supervise::Task,
};
use pgcapture_cluster::{
    liveness::{Confirmations, LivenessTable, readers},
    logs::Logs,
    owners::SubscriptionOwners,
    peer_ranges::{PeerRanges, RangesContext},
    peers::Peers,
    raft::{NodeSpec, PeerEndpoint, RaftConsensus},
    resolver::StreamResolver,
    routes::{RouteContext, Routes},
};
use pgcapture_config::config::Config;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{bootstrap::Bootstrap, heap, options::Options};
use crate::{
    doctor::Doctor,
    events::Events,
    external_dumps::CombinedRanges,
    followers::Followers,
    metadata::SourceMetadata,
    replicas::{self, Replicas},
    rpc::{
        agent::Configurer,
        auth::Guard,
        dump_control::RelayHandle,
        router::{Registry, UriRouter},
    },
    sinks::{Destinations, Services, Sinks},
    sources::{Secrets, Sources},
    upgrades::Upgrades,
};

/// Cancellation tokens for each shutdown stage.
#[derive(Clone, Debug, Default)]
pub(super) struct ShutdownTokens {
    /// Stops the background cluster tasks.
    pub(super) background: CancellationToken,
    /// Stops the response streams of the dump API.
    pub(super) dumps: CancellationToken,
    pub(super) sinks: CancellationToken,
    pub(super) agents: CancellationToken,
    /// Stops the listeners.
    pub(super) servers: CancellationToken,
}

/// The components of a running node.
#[derive(Debug)]
pub(super) struct Context {
    /// This node's configured name, address and peers.
    pub(super) spec: NodeSpec,
    /// The cluster ID.
    pub(super) cluster: String,
    pub(super) raft: RaftConsensus,
    pub(super) consensus: Arc<dyn Consensus>,
    /// The leader's address.
    pub(super) leader: watch::Receiver<Option<String>>,
    /// Tells peers which node this is, and gives their requests access to Raft.
    pub(super) raft_gate: PeerEndpoint,
    /// Authenticates and authorizes calls.
    pub(super) guard: Guard,
    /// Connections to the other nodes.
    pub(super) peers: Peers,
    pub(super) logs: Arc<Logs>,
    pub(super) sources: Arc<Sources>,
    pub(super) metadata: Arc<SourceMetadata>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) followers: Arc<Followers>,
    pub(super) upgrades: Arc<Upgrades>,
    pub(super) sinks: Arc<Sinks>,
    pub(super) doctor: Arc<Doctor>,
    /// Reads rows from dump sources.
    pub(super) rows: Arc<dyn RowReader>,
    /// The dump controller, which assigns ranges while this node is the leader.
    pub(super) dumps: DumpControllerHandle,
    /// Supplies dump ranges from the current leader.
    pub(super) ranges: Arc<dyn RangeSource>,
    /// Informs the dump controller which dump sources the other nodes can read.
    pub(super) others: watch::Sender<OtherNodes>,
    pub(super) gateway: GatewayHandle,
    pub(super) owners: SubscriptionOwners,
    pub(super) uris: Arc<UriRouter>,
    /// Holds dump schedules for unknown uris. Set only in `pgcapture controller`.
    pub(super) relay: Option<RelayHandle>,
    /// Handles `Agent.Configure`, which selects the data to capture.
    pub(super) configurer: Arc<Configurer>,
    /// Liveness of the nodes, maintained while this node is the leader.
    pub(super) liveness: LivenessTable,
    pub(super) confirmations: Confirmations,
    pub(super) events: Events,
    /// Administrative operations in progress.
    pub(super) operations: TaskTracker,
    pub(super) stops: ShutdownTokens,
    _memory_limiter: Task<()>,
}

impl Context {
    /// Opens the change logs and starts dumps, the gateway and subscription ownership.
    pub(super) async fn start(
        config: &Config,
        options: Options,
        bootstrap: &Bootstrap,
        guard: Guard,
        leader: watch::Receiver<Option<String>>,
        stops: ShutdownTokens,
    ) -> Self {
        let (raft, spec, peers) = (&bootstrap.raft, &bootstrap.spec, &bootstrap.peer_channels);
        let consensus: Arc<dyn Consensus> = Arc::new(raft.clone());
        let logs = Arc::new(Logs::new(config));
        let memory = logs.memory().clone();
        let sources = sources(config, raft, &logs);
        sources.open_logs().await;
        let operations = TaskTracker::new();
        let registry = Registry::new(config, &consensus, &sources, &operations);
        let routes = routes(bootstrap, &logs);
        let rows = row_reader(config, &consensus, &routes);
        let (others, dumps) = dumps(bootstrap, &consensus, &rows, &memory);
        let ranges = ranges(bootstrap, &dumps, leader.clone(), &memory);
        sources.set_routes(routes.clone());
        let all_ranges = with_external(&ranges, &options, &operations, &stops);
        let metadata = metadata(config, raft, &sources);
        let gateway = gateway(config, bootstrap, &metadata, &routes, all_ranges, &memory);
        let followers = followers(config, raft, routes.clone(), &sources);
        let upgrades = Upgrades::new(config, &consensus, &sources, &followers);
        let owners = owners(bootstrap, &gateway);
        let sinks = Sinks::new(Services {
            consensus: Arc::clone(&consensus),
            cursors: Arc::new(raft.clone()),
            sources: Arc::clone(&sources),
            metadata: Arc::clone(&metadata),
            gateway: gateway.clone(),
            owners: owners.clone(),
            dumps: dumps.clone(),
            routes,
            destinations: Arc::new(Destinations::new(config)),
            operations: operations.clone(),
            memory_limit: memory.limit(),
            running: Arc::default(),
        });
        let configurer =
            Configurer::new(Arc::clone(&sources), Arc::clone(&logs), operations.clone());
        Self {
            configurer: Arc::new(configurer),
            doctor: Arc::new(Doctor::new(config, &sources, &registry.replicas)),
            spec: spec.clone(),
            cluster: raft.identity().cluster.to_string(),
            raft: raft.clone(),
            leader,
            raft_gate: bootstrap.raft_gate.clone(),
            guard,
            peers: peers.clone(),
            logs,
            sources,
            metadata,
            replicas: Arc::clone(&registry.replicas),
            followers,
            upgrades: Arc::new(upgrades),
            sinks: Arc::new(sinks),
            rows,
            dumps,
            ranges,
            others,
            gateway,
            owners,
            uris: Arc::new(UriRouter::new(config, options.resolver, registry)),
            relay: options.relays_dumps.then(RelayHandle::default),
            liveness: LivenessTable::new(config.raft.node_timeout.0),
            confirmations: Confirmations::new(Arc::clone(&consensus)),
            consensus,
            events: Events::default(),
            operations,
            stops,
            _memory_limiter: heap::spawn_limiter(memory),
        }
    }
}

fn sources(config: &Config, raft: &RaftConsensus, logs: &Arc<Logs>) -> Arc<Sources> {
    Arc::new(Sources::new(
        config,
        Arc::new(raft.clone()),
        Arc::new(raft.clone()),
        raft.identity().cluster.short(),
        Arc::clone(logs),
    ))
}

fn followers(
    config: &Config,
    raft: &RaftConsensus,
    routes: Routes,
    sources: &Arc<Sources>,
) -> Arc<Followers> {
    let (consensus, cursors) = (Arc::new(raft.clone()), Arc::new(raft.clone()));
    let followers = Followers::new(config, consensus, cursors, routes, Arc::clone(sources));
    Arc::new(followers)
}

fn owners(bootstrap: &Bootstrap, gateway: &GatewayHandle) -> SubscriptionOwners {
    SubscriptionOwners::start(
        &bootstrap.spec.name,
        Arc::new(bootstrap.raft.clone()),
        gateway.clone(),
        bootstrap.peer_channels.clone(),
    )
}

/// Starts the dump controller. The returned sender informs it which dump sources other nodes can
/// read.
fn dumps(
    bootstrap: &Bootstrap,
    consensus: &Arc<dyn Consensus>,
    rows: &Arc<dyn RowReader>,
    memory: &MemoryBudget,
) -> (watch::Sender<OtherNodes>, DumpControllerHandle) {
    let (others, known) = watch::channel(OtherNodes::default());
    let reader = ReaderNode {
        name: bootstrap.spec.name.clone(),
        permits: readers::permits(memory.limit()),
        memory: memory.clone(),
        others: known,
    };
    let dumps = DumpControllerHandle::start_on(reader, Arc::clone(consensus), Arc::clone(rows));
    (others, dumps)
}

/// Adds dump ranges from any external controllers that the resolver names.
fn with_external(
    local: &Arc<dyn RangeSource>,
    options: &Options,
    orders: &TaskTracker,
    stops: &ShutdownTokens,
) -> Arc<dyn RangeSource> {
    let local = Arc::clone(local);
    let Some(resolver) = options.resolver.clone() else {
        return local;
    };
    let (tasks, stop) = (orders.clone(), stops.background.clone());
    Arc::new(CombinedRanges::new(local, resolver, tasks, stop))
}

/// Starts fetching dump ranges from the current leader.
fn ranges(
    bootstrap: &Bootstrap,
    dumps: &DumpControllerHandle,
    leader: watch::Receiver<Option<String>>,
    memory: &MemoryBudget,
) -> Arc<dyn RangeSource> {
    Arc::new(PeerRanges::start(RangesContext {
        node: bootstrap.spec.name.clone(),
        address: bootstrap.spec.address.clone(),
        cluster: bootstrap.raft.identity().cluster.to_string(),
        leader,
        local: Arc::new(dumps.clone()),
        reader: Arc::new(dumps.clone()),
        peers: bootstrap.peer_channels.clone(),
        memory: memory.clone(),
        state: Some(bootstrap.raft.state()),
    }))
}

/// Builds the routes to every change log in the cluster.
fn routes(bootstrap: &Bootstrap, logs: &Arc<Logs>) -> Routes {
    let raft = &bootstrap.raft;
    Routes::new(RouteContext {
        node: bootstrap.spec.name.clone(),
        cluster: raft.identity().cluster.to_string(),
        state: raft.routes(),
        logs: Arc::clone(logs),
        peers: bootstrap.peer_channels.clone(),
        consensus: Some(Arc::new(raft.clone())),
    })
}

fn row_reader(
    config: &Config,
    consensus: &Arc<dyn Consensus>,
    routes: &Routes,
) -> Arc<dyn RowReader> {
    Arc::new(replicas::reader(
        config,
        Arc::clone(consensus),
        routes.clone(),
    ))
}

fn metadata(config: &Config, raft: &RaftConsensus, sources: &Arc<Sources>) -> Arc<SourceMetadata> {
    let secrets = Secrets::of_replicas(config);
    Arc::new(SourceMetadata::new(
        raft.state(),
        Arc::clone(sources),
        secrets,
    ))
}

/// Starts the gateway with access to every change log in the cluster.
fn gateway(
    config: &Config,
    bootstrap: &Bootstrap,
    metadata: &Arc<SourceMetadata>,
    routes: &Routes,
    ranges: Arc<dyn RangeSource>,
    memory: &MemoryBudget,
) -> GatewayHandle {
    let raft = &bootstrap.raft;
    let resolver = StreamResolver::new(raft.state(), routes.clone());
    let limits = &config.limits;
    let limits = GatewayLimits {
        sessions_max: usize::try_from(limits.sessions).unwrap_or(usize::MAX),
        subscriptions_max: usize::try_from(limits.subscriptions).unwrap_or(usize::MAX),
        unacked_max: limits.max_unacked,
        in_flight_bytes_max: limits.in_flight.as_len(),
        ack_timeout: limits.ack_timeout.map(|timeout| timeout.0),
        open_timeout: limits.open_timeout.0,
        memory: memory.clone(),
        ..GatewayLimits::default()
    };
    let gateway = GatewayHandle::start(Arc::new(resolver), Arc::new(raft.clone()), ranges, limits);
    gateway.set_metadata(Arc::<SourceMetadata>::clone(metadata));
    gateway
}

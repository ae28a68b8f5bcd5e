//! What a node is made of while it runs: the one value from which services and all that a node does for its
//! cluster take what they need.

use std::sync::Arc;

use pgcapture_actors::{
    consensus::Consensus,
    cursors::CursorStore,
    dump::{DumpControllerHandle, OtherNodes, RangeSource, ReaderNode, RowReader},
    gateway::{GatewayHandle, GatewayLimits},
};
use pgcapture_agreed::{
    homes::Homes,
    liveness::{Book, Confirmations, readers},
    logs::Logs,
    peer_ranges::{Leadership, PeerRanges},
    peers::Peers,
    raft::{Door, RaftConsensus, Wish},
    resolver::StreamResolver,
    routes::{Known, Routes},
};
use pgcapture_settings::config::Config;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{begin::Begun, options::Options};
use crate::{
    events::Events,
    external_dumps::CombinedRanges,
    followers::Followers,
    replicas::{self, Replicas},
    rpc::{
        agent::Configurer,
        auth::Guard,
        dump_control::RelayHandle,
        router::{Registry, UriRouter},
    },
    sources::Sources,
    upgrades::Upgrades,
};

/// What ends each part of a node.
#[derive(Clone, Debug, Default)]
pub(super) struct Stops {
    /// What it does for the cluster.
    pub(super) part: CancellationToken,
    /// Streams about dumps.
    pub(super) dumps: CancellationToken,
    /// Agents.
    pub(super) agents: CancellationToken,
    /// Listeners.
    pub(super) servers: CancellationToken,
}

/// The parts of a running node.
#[derive(Debug)]
pub(super) struct Context {
    /// What this node was told of itself and the others.
    pub(super) wish: Wish,
    /// The cluster that it belongs to.
    pub(super) cluster: String,
    pub(super) raft: RaftConsensus,
    pub(super) consensus: Arc<dyn Consensus>,
    /// The address of the node that leads.
    pub(super) leader: watch::Receiver<Option<String>>,
    /// What is behind this node's address.
    pub(super) door: Door,
    /// Who may call what.
    pub(super) guard: Guard,
    /// The way to the others.
    pub(super) peers: Peers,
    pub(super) logs: Arc<Logs>,
    pub(super) sources: Arc<Sources>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) followers: Arc<Followers>,
    pub(super) upgrades: Arc<Upgrades>,
    /// Rows of replicas.
    pub(super) rows: Arc<dyn RowReader>,
    /// What hands ranges out while this node leads.
    pub(super) dumps: DumpControllerHandle,
    /// Ranges of whichever node leads.
    pub(super) ranges: Arc<dyn RangeSource>,
    /// Where the controller of dumps hears what other nodes can read.
    pub(super) others: watch::Sender<OtherNodes>,
    pub(super) gateway: GatewayHandle,
    pub(super) homes: Homes,
    pub(super) uris: Arc<UriRouter>,
    /// Schedules of unknown uris, in `pgcapture controller`.
    pub(super) relay: Option<RelayHandle>,
    /// What says by `Agent.Configure` what is captured.
    pub(super) configurer: Arc<Configurer>,
    /// Who lives, while this node leads.
    pub(super) book: Book,
    pub(super) confirmations: Confirmations,
    pub(super) events: Events,
    /// Orders under way.
    pub(super) orders: TaskTracker,
    pub(super) stops: Stops,
}

impl Context {
    /// Opens the logs, and starts dumps, gateway and homes.
    pub(super) async fn start(
        (config, options): (&Config, Options),
        begun: &Begun,
        guard: Guard,
        (leader, stops): (watch::Receiver<Option<String>>, Stops),
    ) -> Self {
        let (raft, wish, peers) = (&begun.raft, &begun.wish, &begun.ways);
        let consensus: Arc<dyn Consensus> = Arc::new(raft.clone());
        let cluster = raft.identity().cluster;
        let logs = Arc::new(Logs::new(config));
        let sources = Arc::new(Sources::new(
            config,
            Arc::clone(&consensus),
            Arc::new(raft.clone()),
            cluster.short(),
            Arc::clone(&logs),
        ));
        sources.open_logs().await;
        let orders = TaskTracker::new();
        let registry = Registry::new(config, &consensus, &sources, &orders);
        let routes = routes(begun, &logs);
        let rows = replicas::reader(config, Arc::clone(&consensus), routes.clone());
        let rows: Arc<dyn RowReader> = Arc::new(rows);
        let (others, dumps) = dumps(begun, &consensus, &rows);
        let ranges = ranges(begun, &dumps, leader.clone());
        sources.read_by(routes.clone());
        let all_ranges = with_external(&ranges, &options, &orders, &stops);
        let gateway = gateway(config, begun, routes.clone(), all_ranges);
        let cursors = Arc::new(raft.clone());
        let agreed = (Arc::clone(&consensus), cursors as Arc<dyn CursorStore>);
        let followers = Arc::new(Followers::new(config, agreed, routes, Arc::clone(&sources)));
        let upgrades = Upgrades::new(config, &consensus, &sources, &followers);
        let homes = Homes::start(
            &wish.name,
            Arc::clone(&consensus),
            gateway.clone(),
            peers.clone(),
        );
        let configurer = Configurer::new(Arc::clone(&sources), Arc::clone(&logs), orders.clone());
        Self {
            configurer: Arc::new(configurer),
            wish: wish.clone(),
            cluster: cluster.to_string(),
            raft: raft.clone(),
            leader,
            door: begun.door.clone(),
            guard,
            peers: peers.clone(),
            logs,
            sources,
            replicas: Arc::clone(&registry.replicas),
            followers,
            upgrades: Arc::new(upgrades),
            rows,
            dumps,
            ranges,
            others,
            gateway,
            homes,
            uris: Arc::new(UriRouter::new(config, options.resolver, registry)),
            relay: options.relays_dumps.then(RelayHandle::default),
            book: Book::default(),
            confirmations: Confirmations::new(Arc::clone(&consensus)),
            consensus,
            events: Events::default(),
            orders,
            stops,
        }
    }
}

/// Starts the dump controller. The sender tells it what other nodes can read.
fn dumps(
    begun: &Begun,
    consensus: &Arc<dyn Consensus>,
    rows: &Arc<dyn RowReader>,
) -> (watch::Sender<OtherNodes>, DumpControllerHandle) {
    let (others, known) = watch::channel(OtherNodes::default());
    let reader = ReaderNode {
        name: begun.wish.name.clone(),
        seats: readers::seats(),
        others: known,
    };
    let dumps = DumpControllerHandle::start_on(reader, Arc::clone(consensus), Arc::clone(rows));
    (others, dumps)
}

/// Adds the ranges of the external controllers that a resolver may name.
fn with_external(
    local: &Arc<dyn RangeSource>,
    options: &Options,
    orders: &TaskTracker,
    stops: &Stops,
) -> Arc<dyn RangeSource> {
    let local = Arc::clone(local);
    let Some(resolver) = options.resolver.clone() else {
        return local;
    };
    let (tasks, stop) = (orders.clone(), stops.part.clone());
    Arc::new(CombinedRanges::new(local, resolver, tasks, stop))
}

/// Starts to take ranges from whichever node leads.
fn ranges(
    begun: &Begun,
    dumps: &DumpControllerHandle,
    leader: watch::Receiver<Option<String>>,
) -> Arc<dyn RangeSource> {
    Arc::new(PeerRanges::start(Leadership {
        node: begun.wish.name.clone(),
        address: begun.wish.address.clone(),
        cluster: begun.raft.identity().cluster.to_string(),
        leader,
        local: Arc::new(dumps.clone()),
        reader: Arc::new(dumps.clone()),
        peers: begun.ways.clone(),
        state: Some(begun.raft.state()),
    }))
}

/// Makes the ways to all logs of the cluster.
fn routes(begun: &Begun, logs: &Arc<Logs>) -> Routes {
    let raft = &begun.raft;
    Routes::new(Known {
        node: begun.wish.name.clone(),
        cluster: raft.identity().cluster.to_string(),
        state: raft.ways(),
        logs: Arc::clone(logs),
        peers: begun.ways.clone(),
        consensus: Some(Arc::new(raft.clone())),
    })
}

/// Starts the gateway on all logs of the cluster.
fn gateway(
    config: &Config,
    begun: &Begun,
    routes: Routes,
    ranges: Arc<dyn RangeSource>,
) -> GatewayHandle {
    let raft = &begun.raft;
    let resolver = StreamResolver::new(raft.state(), routes);
    let limits = &config.limits;
    let limits = GatewayLimits {
        sessions_max: usize::try_from(limits.sessions).unwrap_or(usize::MAX),
        subscriptions_max: usize::try_from(limits.subscriptions).unwrap_or(usize::MAX),
        unacked_max: limits.max_unacked,
        in_flight_bytes_max: limits.in_flight.as_len(),
        ack_timeout: limits.ack_timeout.map(|timeout| timeout.0),
        ..GatewayLimits::default()
    };
    GatewayHandle::start(Arc::new(resolver), Arc::new(raft.clone()), ranges, limits)
}

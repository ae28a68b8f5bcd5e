//! Raft startup: starts this node's Raft member and its background tasks, and waits for the state
//! to be recovered.

use std::{path::Path, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use openraft::{
    ServerState, SnapshotPolicy, async_runtime::watch::WatchReceiver as _,
    type_config::alias::WatchReceiverOf,
};
use pgcapture_actors::{
    consensus::Leadership,
    supervise::{TaskKind, spawn},
};
use pgcapture_engine::{cluster::VersionRange, codes};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    Inner, RaftConsensus, RaftError, RaftTiming,
    bootstrap::bootstrap,
    heartbeat::{self, Heartbeat},
    leadership::publish_leadership,
    log::Log,
    machine::{Raft, StateMachine},
    network::Network,
    recover,
    single_flight::SingleFlight,
    snapshot::Snapshots,
    types::Types,
};
use crate::{
    peers::Peers,
    store::{Identity, Store},
};

/// The number of entries between snapshots. That is a few megabytes of Raft log, which can be
/// replayed within a second.
const SNAPSHOT_AFTER: u64 = 4_096;

/// The number of entries kept after a snapshot covers them, for followers that lag slightly.
const LOG_RETAINED: u64 = 1_024;

/// The maximum number of entries in one message to a follower.
const MESSAGE_ENTRIES_MAX: u64 = 64;

/// The capacity of openraft's internal queues. A full queue applies back-pressure.
const CHANNEL_MAX: u64 = 1_024;

/// The timeout for transferring and installing a snapshot, which has a few megabytes.
pub(super) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// How often to check whether openraft has stopped on its own.
const FATAL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a starting node waits for other nodes to help it recover its previous state. After that
/// it serves the state that it has.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);

impl RaftConsensus {
    /// Opens the store in `directory` and starts it as a standalone node.
    pub async fn standalone(directory: &Path, name: &str) -> Result<Self, RaftError> {
        let directory = directory.to_owned();
        let opened = tokio::task::spawn_blocking(move || Store::open(&directory)).await;
        let store = opened.map_err(RaftError::broken)??;
        bootstrap(&store, name, "")?;
        let node = Self::start(store, RaftTiming::default(), Peers::default()).await?;
        node.recover().await?;
        Ok(node)
    }

    /// Starts a member with the state that is on disk. Call [`Self::recover`] to catch up.
    ///
    /// # Errors
    ///
    /// Fails if the store does not belong to a cluster yet, among other reasons.
    pub async fn start(store: Store, pace: RaftTiming, peers: Peers) -> Result<Self, RaftError> {
        Self::start_with_versions(store, pace, peers, VersionRange::OURS).await
    }

    /// Like `start`, with the supported protocol versions overridden. For tests of mixed-version
    /// clusters.
    ///
    /// # Errors
    ///
    /// Also fails if the node does not support the cluster's protocol version.
    pub fn start_with_versions(
        store: Store,
        pace: RaftTiming,
        peers: Peers,
        versions: VersionRange,
    ) -> BoxFuture<'static, Result<Self, RaftError>> {
        // Box the future. An unboxed future is compiled again in each crate that awaits it, and
        // this one contains all of openraft.
        Box::pin(Self::start_member(store, pace, peers, versions))
    }

    async fn start_member(
        store: Store,
        pace: RaftTiming,
        peers: Peers,
        versions: VersionRange,
    ) -> Result<Self, RaftError> {
        let identity = store.identity()?;
        let identity =
            identity.ok_or_else(|| RaftError::broken("the node is not a cluster member yet"))?;
        check_protocol(&store, versions)?;
        let former_cluster_ids = recover::former(&store)?;
        let snapshots = Snapshots::open(store.directory(), identity.cluster)?;
        let log = Log::open(store.clone());
        let machine = StateMachine::new(store.clone(), snapshots.clone());
        let network = Network::new(
            identity.clone(),
            peers.clone(),
            versions,
            pace.proposal_timeout,
            &store,
        );
        let config = Arc::new(config(pace, &identity)?);
        let raft = Raft::new(identity.id, config, network.clone(), log.clone(), machine).await;
        let raft = raft.map_err(RaftError::broken)?;
        let (leadership, _) = watch::channel(Leadership::default());
        let publishing = publish_leadership(raft.clone(), store.clone(), leadership.clone());
        let heartbeat = Heartbeat::new(pace);
        let beating = heartbeat.clone().run(raft.clone());
        let inner = Arc::new(Inner {
            raft,
            store,
            log,
            snapshots,
            identity,
            former_cluster_ids,
            peers,
            network,
            leadership,
            fatal_error: watch::Sender::default(),
            holding_back: watch::Sender::default(),
            lost_leader: watch::channel(None).0,
            heartbeat,
            joining: tokio::sync::Mutex::default(),
            read_index: SingleFlight::default(),
            given_up: CancellationToken::new(),
        });
        let (attending, keeping) = (Arc::clone(&inner), Arc::clone(&inner));
        // Watch the metrics on openraft's own runtime: they change with every heartbeat, which must
        // not wake another thread.
        let (ended, ending) = (inner.fatal_error.clone(), fatal(inner.raft.metrics()));
        let (yielding, raising) = (Arc::clone(&inner), Arc::clone(&inner));
        let tasks = [
            spawn(TaskKind::Raft, "leadership", publishing),
            spawn(TaskKind::Raft, "pulse", beating),
            spawn(TaskKind::Raft, "end", async move {
                ended.send_replace(Some(ending.await));
            }),
            spawn(TaskKind::Raft, "attend", async move {
                attending.watch_leaders().await;
            }),
            spawn(TaskKind::Raft, "members", async move {
                keeping.reconcile_members().await;
            }),
            spawn(TaskKind::Raft, "yielding", async move {
                yielding.step_down_when_full().await;
            }),
            spawn(TaskKind::Raft, "protocol", async move {
                raising.negotiate_protocol().await;
            }),
        ];
        Ok(Self {
            inner,
            _tasks: Arc::new(tasks),
        })
    }

    /// Waits until this node has recovered the state it had before the restart. If that needs other
    /// nodes and they do not respond, gives up after a few seconds. The peer API (`PeerEndpoint`) must be
    /// open, because other nodes call this node in the meantime.
    ///
    /// # Errors
    ///
    /// Fails if the Raft log cannot be read or written, or if a new node does not receive the
    /// cluster state.
    pub async fn recover(&self) -> Result<(), RaftError> {
        let raft = &self.inner.raft;
        // Query the Raft state directly, because openraft's metrics are empty until it has loaded
        // that state.
        let voters = raft.with_raft_state(|state| {
            let effective = state.membership_state.effective();
            effective.voter_ids().collect::<Vec<_>>()
        });
        let voters = voters.await.map_err(RaftError::broken)?;
        if voters == [self.inner.identity.id] {
            raft.trigger()
                .elect(false)
                .await
                .map_err(RaftError::broken)?;
            let is_back = |metrics: &openraft::RaftMetrics<Types>| {
                let applied = metrics.last_applied.map(|id| id.index());
                let is_back =
                    metrics.state == ServerState::Leader && applied == metrics.last_log_index;
                is_back || metrics.running_state.is_err()
            };
            let wait = raft.wait(Some(SNAPSHOT_TIMEOUT));
            let metrics = wait
                .metrics(
                    is_back,
                    "the node is the leader and has applied its Raft log",
                )
                .await;
            return match metrics.map_err(RaftError::broken)?.running_state {
                Ok(()) => Ok(()),
                Err(fatal) => Err(RaftError::broken(fatal)),
            };
        }
        if let Err(error) = raft.wait_for_recovery(Some(RECOVERY_TIMEOUT)).await {
            let code = codes::cluster::NO_QUORUM.code;
            tracing::warn!(%error, code, "the other nodes did not respond; starting with this node's local \
                 state");
        }
        // A new node has no cluster state, not even its own record, until the leader replicates it.
        let id = self.inner.identity.id;
        let mut state = self.inner.store.state();
        let is_known = state.wait_for(|state| state.nodes.values().any(|node| node.id == id));
        if tokio::time::timeout(SNAPSHOT_TIMEOUT, is_known)
            .await
            .is_ok()
        {
            return Ok(());
        }
        let was_known = state.borrow().last_node >= id;
        let (error_code, text) = if was_known {
            (
                &codes::cluster::REMOVED,
                "this node was removed from its cluster",
            )
        } else {
            (
                &codes::cluster::NO_QUORUM,
                "timed out waiting for the cluster state to be replicated to this node",
            )
        };
        let text = text.to_owned();
        Err(RaftError::Coded { error_code, text })
    }
}

/// Checks that this node supports the cluster's protocol version. A node without cluster state yet
/// passes, because its peers do the check.
fn check_protocol(store: &Store, versions: VersionRange) -> Result<(), RaftError> {
    let state = Arc::clone(&store.state().borrow());
    let active = state.protocol();
    if versions.contains(active) || state.nodes.is_empty() {
        return Ok(());
    }
    Err(RaftError::Coded {
        error_code: &codes::cluster::OTHER_PROTOCOL,
        text: format!("the cluster uses protocol version {active}; this node supports {versions}"),
    })
}

pub(super) fn config(pace: RaftTiming, identity: &Identity) -> Result<openraft::Config, RaftError> {
    let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
    let config = openraft::Config {
        cluster_name: identity.cluster.to_string(),
        heartbeat_interval: millis(heartbeat::response_timeout(pace)),
        // `Heartbeat` sends the heartbeats, at its own interval.
        enable_heartbeat: false,
        election_timeout_min: millis(pace.election),
        election_timeout_max: millis(pace.election * 2),
        install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
        max_payload_entries: MESSAGE_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_AFTER),
        max_in_snapshot_log_to_keep: LOG_RETAINED,
        api_channel_size: Some(CHANNEL_MAX),
        notification_channel_size: Some(CHANNEL_MAX),
        state_machine_channel_size: Some(CHANNEL_MAX),
        // Without pre-vote, a node that was isolated for a while would depose a healthy leader.
        enable_pre_vote: Some(true),
        // A leader restored after a restart could act on a state that has not caught up with its
        // Raft log.
        enable_leader_restore: Some(false),
        backoff: Some("50ms 100ms 200ms ..500ms".to_owned()),
        ..openraft::Config::default()
    };
    config.validate().map_err(RaftError::broken)
}

/// Waits until openraft stops with a fatal error, and returns the error.
async fn fatal(mut metrics: WatchReceiverOf<Types, openraft::RaftMetrics<Types>>) -> String {
    loop {
        if let Err(fatal) = &metrics.borrow_and_update().running_state {
            return fatal.to_string();
        }
        if metrics.changed().await.is_err() {
            // Raft was dropped deliberately, so there is no error to report.
            return std::future::pending().await;
        }
        // Throttle, because the metrics change with every heartbeat response.
        tokio::time::sleep(FATAL_POLL_INTERVAL).await;
    }
}

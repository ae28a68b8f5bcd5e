//! Cluster bootstrap: opens the store, joins the cluster and recovers the cluster state.

use anyhow::Context as _;
use pgcapture_actors::supervise::{Task, TaskKind};
use pgcapture_cluster::{
    peers::Peers,
    raft::{self, Door, Pace, RaftConsensus, RaftError, Wish},
    store::Store,
    vital::VitalThread,
};
use pgcapture_config::config::Config;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{
    credentials::Credentials,
    early::{PeersAlone, serve_peers},
};

/// A node that has joined its cluster, with the peer-only server that runs until full startup.
pub(super) struct Begun {
    pub(super) raft: RaftConsensus,
    /// This node's configured name, address and peers.
    pub(super) wish: Wish,
    /// Connections to the other nodes.
    pub(super) ways: Peers,
    /// Separate connections for Raft and heartbeats.
    pub(super) signs: Peers,
    pub(super) door: Door,
    pub(super) peers: Option<PeersAlone>,
    pub(super) stop_peers: CancellationToken,
}

impl Begun {
    /// Joins the cluster and recovers the cluster state.
    pub(super) async fn begin(
        config: &Config,
        (listener, thread): (&TcpListener, &VitalThread),
        credentials: &Credentials,
    ) -> anyhow::Result<Self> {
        let data_dir = config.node.data_dir.clone();
        let opened = tokio::task::spawn_blocking(move || Store::open(&data_dir)).await?;
        let store = opened.map_err(RaftError::from)?;
        let address = listener.local_addr()?.to_string();
        let wish = Wish {
            name: config.node.name.clone(),
            address: config.node.advertise.clone().unwrap_or(address),
            peers: config.node.peers.clone(),
        };
        let door = Door::of(&wish, &store)?;
        let stop_peers = CancellationToken::new();
        let is_alone = wish.peers.is_empty() && store.state().borrow().nodes.len() <= 1;
        let peers = if is_alone {
            None
        } else {
            let listener = listener_again(listener)?;
            let stop = stop_peers.clone();
            Some(serve_peers(listener, door.clone(), credentials, stop))
        };
        let ways = Peers::secured(config, credentials.doors.tls.clone())?;
        let signs = ways.vital(thread.handle().clone());
        raft::enter(&store, &wish, &signs, &door).await?;
        let pace = Pace {
            heartbeat: config.raft.heartbeat.0,
            election: config.raft.election.0,
        };
        let starting = RaftConsensus::start(store, pace, signs.clone());
        let mut starting = thread.spawn(TaskKind::Raft, "start", starting);
        let raft = starting.join().await.context("start Raft")??;
        door.open(raft.clone());
        raft.recover().await?;
        raft.introduce(&wish).await?;
        if is_alone {
            raft.speak_newest().await;
        }
        Ok(Self {
            raft,
            wish,
            ways,
            signs,
            door,
            peers,
            stop_peers,
        })
    }
}

impl Begun {
    /// Stops the peer-only server from accepting, so that every new connection reaches the full
    /// server.
    pub(super) async fn leave_address(&mut self) -> Option<Task<()>> {
        self.stop_peers.cancel();
        let PeersAlone { mut task, let_go } = self.peers.take()?;
        tokio::select! {
            () = let_go.cancelled() => Some(task),
            // The server has failed and logged the error.
            _ = task.join() => None,
        }
    }
}

/// Duplicates the listener. Both handles accept from the same queue.
fn listener_again(listener: &TcpListener) -> anyhow::Result<TcpListener> {
    use std::os::fd::AsFd as _;
    let again = listener.as_fd().try_clone_to_owned()?;
    Ok(TcpListener::from_std(std::net::TcpListener::from(again))?)
}

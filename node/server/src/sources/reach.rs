//! Probes which sources this node can reach, by opening a connection to their PostgreSQL servers.
//!
//! Every source is probed, including those of other nodes, so that the leader knows the possible
//! failover targets in advance. A server is probed once regardless of its number of sources,
//! because each probe costs it a process.
//!
//! An accepted connection is sufficient. The agent checks the login, which is the same on every
//! node. The exception is the end of a switchover; see [`pgcapture_engine::cluster::UnfenceAttempts`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::StreamExt as _;
use pgcapture_actors::{
    clock,
    consensus::Leadership,
    postgres::{Config, Host},
};
use pgcapture_cluster::liveness::{ReportSource, probe::until_peers_down, readers::permits};
use pgcapture_engine::{
    cluster::{State, liveness::NodeReport},
    dump::schedule::NodeReach,
    lsn::PgTime,
};
use tokio::{
    net::{TcpStream, UnixStream},
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::Sources;

/// Probe interval. An agent that cannot connect reports the failure sooner.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Probe interval while a server is unreachable. The leader reassigns the sources after a few
/// seconds, so it must learn of a recovery before then.
const FAST_PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// A server that does not accept a connection within this time is unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that a stopping node waits for other nodes to take over its sources. If they take longer,
/// they are stopping too.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// A cluster elects a new leader within this time. Otherwise it has no quorum and cannot reassign a
/// source.
const LEADERLESS_MAX: Duration = Duration::from_secs(1);

/// Maximum number of concurrent probes.
const PROBES_MAX: usize = 32;

impl ReportSource for Sources {
    fn report(&self) -> watch::Receiver<NodeReport> {
        self.report.subscribe()
    }
}

impl Sources {
    /// Aborts the setups in progress at shutdown. Slot creation waits for every open transaction,
    /// possibly for hours.
    pub fn abort_setups(&self) {
        self.cancel_setups.cancel();
    }

    /// Notifies the leader that this node is stopping, and waits briefly until its sources are
    /// reassigned.
    ///
    /// Does not wait if no other node could take them, because there is none or because all are
    /// stopping. The leader reports that through `stranded`.
    pub async fn hand_over(&self, mut stranded: watch::Receiver<bool>) {
        if self.consensus.state().borrow().nodes.len() <= 1 {
            return;
        }
        self.report
            .send_if_modified(|report| !std::mem::replace(&mut report.is_draining, true));
        let mut state = self.consensus.state();
        let is_empty = |state: &Arc<State>| !state.owners().any(|(_, it)| *it == self.node);
        let no_successor = async {
            if stranded.wait_for(|is_stranded| *is_stranded).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let why = tokio::select! {
            biased;
            handed_over = state.wait_for(is_empty) => handed_over.err().map(|_| "the node's store is closed"),
            () = no_successor => Some("all other nodes are down or also stopping"),
            () = until_peers_down(self.consensus.as_ref(), &self.node) => Some("all other nodes are down"),
            () = leaderless(self.consensus.leadership()) => Some("the cluster has no leader"),
            () = sleep(HANDOVER_TIMEOUT) => Some("the handover timed out"),
        };
        if let Some(why) = why {
            tracing::warn!(
                why,
                "no other node took over this node's sources; they will fail over after this node stops"
            );
        }
    }

    /// Continuously reports to the leader which dump sources this node can read.
    pub async fn report_readable_replicas(
        &self,
        mut readable: watch::Receiver<Arc<BTreeSet<String>>>,
    ) {
        loop {
            let replicas = BTreeSet::clone(&readable.borrow_and_update());
            let reach = NodeReach {
                ranges_max: permits(self.logs.memory().limit()),
                replicas,
            };
            self.report.send_if_modified(|report| {
                let before = std::mem::replace(&mut report.reach, reach);
                before != report.reach
            });
            if readable.changed().await.is_err() {
                return;
            }
        }
    }

    /// Continuously reports to the leader whether this node's disk is full. `full` covers the
    /// store, and the change logs are polled.
    pub async fn report_disk_full(&self, mut full: watch::Receiver<bool>) {
        loop {
            let is_full = *full.borrow_and_update() || self.logs.is_any_blocked();
            self.report.send_if_modified(|report| {
                let before = std::mem::replace(&mut report.is_full, is_full);
                before != is_full
            });
            tokio::select! {
                changed = full.changed() => if changed.is_err() { return },
                () = sleep(FAST_PROBE_INTERVAL) => (),
            }
        }
    }

    /// Records an attempt to re-enable writes on a source at the end of the switchover that began at `began_at`.
    pub(crate) fn record_unfence(&self, name: &str, began_at: PgTime, has_failed: bool) {
        self.unfence_attempts()
            .record(name, began_at, has_failed.then(clock::now));
        // Update the reported reachability now, because the next probe can be seconds away.
        self.report.send_if_modified(|report| match has_failed {
            true => report.unreachable.insert(name.to_owned()),
            false => report.unreachable.remove(name),
        });
    }

    /// Probes every source periodically until `stop`.
    pub async fn probe_sources(&self, stop: CancellationToken) {
        let mut state = self.consensus.state();
        while !stop.is_cancelled() {
            let current = Arc::clone(&state.borrow_and_update());
            let mut unreachable = unreachable(&current).await;
            let current = Arc::clone(&state.borrow());
            unreachable.extend(
                self.unfence_attempts()
                    .failed_sources(&current, clock::now()),
            );
            let pause = if unreachable.is_empty() {
                PROBE_INTERVAL
            } else {
                FAST_PROBE_INTERVAL
            };
            self.report.send_if_modified(|report| {
                let before = std::mem::replace(&mut report.unreachable, unreachable);
                before != report.unreachable
            });
            tokio::select! {
                () = sleep(pause) => (),
                () = stop.cancelled() => (),
            }
        }
    }
}

/// Returns once the cluster has had no leader for longer than an election takes.
async fn leaderless(mut leadership: watch::Receiver<Leadership>) {
    loop {
        let lost = leadership.wait_for(|now| now.leader.is_none()).await;
        if lost.map(drop).is_err() {
            return;
        }
        let found = leadership.wait_for(|now| now.leader.is_some());
        if timeout(LEADERLESS_MAX, found).await.is_err() {
            return;
        }
    }
}

/// Probes every server once and returns the sources whose server is unreachable.
async fn unreachable(state: &State) -> BTreeSet<String> {
    let mut servers: BTreeMap<Vec<Host>, Vec<String>> = BTreeMap::new();
    for source in state.sources.values() {
        // A source with an unparsable URL counts as reachable, because moving it to another node
        // would not help.
        if let Ok(config) = Config::parse(&source.url) {
            let of_server = servers.entry(config.hosts().to_vec()).or_default();
            of_server.push(source.name.clone());
        }
    }
    let probes = servers.into_iter().map(|(hosts, sources)| async move {
        if is_reachable(&hosts).await {
            Vec::new()
        } else {
            sources
        }
    });
    let probes = futures_util::stream::iter(probes).buffer_unordered(PROBES_MAX);
    probes
        .collect::<Vec<_>>()
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Returns whether any of a server's addresses accepts a connection.
async fn is_reachable(hosts: &[Host]) -> bool {
    for host in hosts {
        let connected = match host {
            Host::Tcp { host, port } => {
                let connect = TcpStream::connect((host.as_str(), *port));
                timeout(CONNECT_TIMEOUT, connect)
                    .await
                    .is_ok_and(|it| it.is_ok())
            }
            Host::Unix { .. } => match host.socket_path() {
                Some(path) => UnixStream::connect(path).await.is_ok(),
                None => false,
            },
        };
        if connected {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::testing::{add_source, refusing};

    #[tokio::test]
    async fn a_server_with_many_sources_is_probed_once() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (server, refused) = (address.as_str(), refusing());
        let mut state = State::default();
        for (name, address, database) in [
            ("a", server, "one"),
            ("b", server, "two"),
            ("c", server, "one"),
            ("d", refused, "one"),
            ("e", refused, "two"),
        ] {
            let url = format!("postgres://me@{address}/{database}");
            state.apply(add_source(name, &url)).unwrap();
        }
        state.apply(add_source("f", "no url")).unwrap();
        let found = unreachable(&state).await;
        assert_eq!(found, ["d", "e"].map(str::to_owned).into());
        listener.set_nonblocking(true).unwrap();
        let probes = listener.incoming().take_while(Result::is_ok).count();
        assert_eq!(probes, 1);
    }
}

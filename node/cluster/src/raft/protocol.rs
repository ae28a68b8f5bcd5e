//! Protocol version negotiation: the version that this node sends and accepts, and upgrades of the
//! cluster's version.
//!
//! Nodes send messages in the committed version. They accept any version they support, because
//! nodes learn of an upgrade at different times. While the cluster's version is lower than the
//! leader's newest, the leader polls every node for its supported versions, using the one call that
//! all versions answer. The engine decides when to upgrade (`cluster::next_protocol`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use pgcapture_engine::cluster::{
    Command, Proposal, Request, RequestId, VersionRange, next_protocol,
};
use pgcapture_proto::peer::v1::{IdentifyRequest, raft_client::RaftClient};

use super::{Inner, RaftConsensus, deadline::with_timeout};

/// The interval for polling nodes while some may not support the next version. An upgrade needs the
/// same result from the same nodes twice, so that the last nodes of a new cluster have time to
/// join.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node that does not respond within this time counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A version upgrade that is not committed within this time is proposed again.
const RAISE_TIMEOUT: Duration = Duration::from_secs(10);

impl RaftConsensus {
    /// Upgrades to the newest version immediately, for a standalone node, which has no peers to
    /// ask. If that fails, the background task retries.
    pub async fn raise_to_newest_protocol(&self) {
        let inner = &self.inner;
        let active = inner.store.state().borrow().protocol();
        for to in active + 1..=inner.network.versions().newest {
            if !inner.raise(to, [inner.identity.id].into()).await {
                return;
            }
        }
    }
}

/// The supported versions of each node, or `None` for a node that did not report them.
type NodeVersions = BTreeMap<u64, Option<VersionRange>>;

impl Inner {
    /// The task that upgrades the cluster's protocol version while this node is the leader, once
    /// every node supports the next version.
    pub(super) async fn negotiate_protocol(&self) {
        let mut leadership = self.leadership.subscribe();
        let mut state = self.store.state();
        let mut before = None;
        loop {
            let is_leader = leadership.borrow_and_update().is_me;
            let active = state.borrow_and_update().protocol();
            if !is_leader || active >= self.network.versions().newest {
                before = None;
                self.holding_back.send_if_modified(|names| {
                    let was_any = !names.is_empty();
                    names.clear();
                    was_any
                });
                tokio::select! {
                    changed = leadership.changed() => if changed.is_err() { return },
                    changed = state.changed() => if changed.is_err() { return },
                }
                continue;
            }
            let reported = self.poll_versions().await;
            self.holding_back
                .send_replace(self.nodes_lacking(&reported, active + 1));
            if before.as_ref() == Some(&reported) {
                self.raise_for_all(active, &reported).await;
                before = None;
            } else {
                before = Some(reported);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Upgrades to the newest version that all nodes support.
    async fn raise_for_all(&self, mut active: u32, reported: &NodeVersions) {
        let nodes: BTreeSet<u64> = reported.keys().copied().collect();
        while let Some(to) = next_protocol(active, reported) {
            if !self.raise(to, nodes.clone()).await {
                return;
            }
            tracing::info!(
                protocol = to,
                "all nodes support a newer protocol version; upgraded the cluster to it"
            );
            active = to;
        }
    }

    /// Polls the supported versions of every node that is in the cluster state or still in the Raft
    /// membership.
    async fn poll_versions(&self) -> NodeVersions {
        let mut targets: BTreeMap<u64, (String, String)> = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            let members = metrics.membership_config.membership();
            let nodes = members.nodes();
            nodes
                .map(|(id, it)| (*id, (it.name.clone(), it.address.clone())))
                .collect()
        };
        let state = Arc::clone(&self.store.state().borrow());
        let known = state.nodes.values();
        targets.extend(known.map(|node| (node.id, (node.name.clone(), node.address.clone()))));
        let requests = targets.iter().map(|(id, (name, address))| async move {
            let versions = if *id == self.identity.id {
                Some(self.network.versions())
            } else {
                self.poll_version(name, address).await
            };
            (*id, versions)
        });
        join_all(requests).await.into_iter().collect()
    }

    /// Polls one node. Returns `None` if it does not respond, or if a different node responds at
    /// its address.
    async fn poll_version(&self, name: &str, address: &str) -> Option<VersionRange> {
        let cluster = self.identity.cluster.0.to_be_bytes();
        let request = IdentifyRequest {
            protocol: self.network.send_version(),
            name: self.identity.name.clone(),
            cluster: cluster.to_vec().into(),
        };
        let channel = self.peers.channel(address).ok()?;
        let response =
            with_timeout(RESPONSE_TIMEOUT, RaftClient::new(channel).identify(request)).await;
        let response = response.ok()?;
        let is_it = response.cluster.as_ref() == cluster && response.name == name;
        is_it.then(|| VersionRange::from_reported(response.protocol, response.newest))
    }

    fn nodes_lacking(&self, reported: &NodeVersions, next: u32) -> Vec<String> {
        let state = self.store.state();
        let state = state.borrow();
        let supports_next = |id| {
            reported
                .get(id)
                .copied()
                .flatten()
                .is_some_and(|it| it.contains(next))
        };
        let behind = state.nodes.values().filter(|node| !supports_next(&node.id));
        behind.map(|node| node.name.clone()).collect()
    }

    /// Proposes version `to`, and returns whether it was committed.
    async fn raise(&self, to: u32, nodes: BTreeSet<u64>) -> bool {
        // Block admissions in the meantime, because a joining node may not support the new version.
        let _order = self.joining.lock().await;
        let request = Request {
            id: RequestId(rand::random()),
            proposal: Proposal::State(Command::RaiseProtocol { to, nodes }),
        };
        let raised = tokio::time::timeout(RAISE_TIMEOUT, self.raft.client_write(request)).await;
        match raised {
            Ok(Ok(written)) if matches!(written.data.0, Some(Ok(_))) => return true,
            Ok(Ok(written)) => {
                tracing::debug!(outcome = ?written.data.0, "cannot upgrade the protocol version yet");
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot upgrade the protocol version yet"),
            Err(_) => tracing::warn!(
                protocol = to,
                "timed out committing the protocol version upgrade"
            ),
        }
        false
    }
}

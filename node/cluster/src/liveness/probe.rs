//! Failure detection by TCP probe: checks whether a process still listens at a node's address.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcapture_actors::consensus::Consensus;
use tokio::time::sleep;

use super::LivenessTable;
use crate::tcp_probe::{ProbeResult, tcp_probe};

/// A probe that is neither accepted nor refused within this time is inconclusive.
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

/// The maximum number of probes while connections are accepted. A dying process closes its sockets
/// one by one, so its listener may still accept connections just after its other connections broke.
const PROBES: u32 = 5;

/// The delay between probes. A process's sockets are all closed within a few milliseconds.
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// How often a node that is shutting down checks whether the other nodes are still up.
const PEERS_DOWN_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Probes a node, and marks it as down if its address refuses connections. No other result proves
/// that it is down.
pub async fn probe_node(consensus: &dyn Consensus, entry: &LivenessTable, node: &str) {
    let state = Arc::clone(&consensus.state().borrow());
    let Some(known) = state.nodes.get(node) else {
        return;
    };
    let address = &known.address;
    for _ in 0..PROBES {
        match tcp_probe(address, PROBE_TIMEOUT).await {
            ProbeResult::Refused => {
                tracing::debug!(node, address, "the node's address refuses connections");
                return entry.mark_down(node);
            }
            ProbeResult::Unknown(error) => {
                tracing::debug!(
                    node,
                    address,
                    error,
                    "cannot determine whether the node is down"
                );
                return;
            }
            ProbeResult::Accepted => sleep(PROBE_PAUSE).await,
        }
    }
}

/// Probes every node. A new leader has no heartbeat streams that could break, so otherwise it would
/// detect a node that died with the old leader only by timeout.
pub async fn probe_all_nodes(consensus: &dyn Consensus, entry: &LivenessTable) {
    let state = Arc::clone(&consensus.state().borrow());
    let probes = state.nodes.keys();
    join_all(probes.map(|node| probe_node(consensus, entry, node))).await;
}

/// Returns once the addresses of all other nodes refuse connections, so that no handover is
/// possible. A host that does not respond does not count as down.
pub async fn until_peers_down(consensus: &dyn Consensus, node: &str) {
    loop {
        let state = Arc::clone(&consensus.state().borrow());
        let others = state.nodes.values().filter(|other| other.name != node);
        if all_refuse(others.map(|other| other.address.as_str())).await {
            return;
        }
        sleep(PEERS_DOWN_POLL_INTERVAL).await;
    }
}

async fn all_refuse(addresses: impl Iterator<Item = &str>) -> bool {
    let probes = addresses.map(|address| tcp_probe(address, PROBE_TIMEOUT));
    join_all(probes).await.iter().all(ProbeResult::is_refused)
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::cluster::liveness::NodeLiveness;

    use super::*;
    use crate::{
        liveness::tests::Group,
        testing::{listening, refusing, silent},
    };

    /// Returns whether a new leader's probe marks the node at `address` as down. Any other node
    /// would eventually time out instead.
    async fn is_refused_at(address: &str) -> bool {
        let group = Group::of(&[("n2", address)]);
        let entry = LivenessTable::default();
        entry.open();
        probe_all_nodes(&group, &entry).await;
        entry
            .read(|liveness, now| liveness.node_liveness("n2", now))
            .unwrap()
            == NodeLiveness::Gone
    }

    #[tokio::test]
    async fn a_refused_connection_proves_the_node_is_down() {
        let (_listener, address) = listening();
        assert!(!is_refused_at(&address).await);
        assert!(is_refused_at(refusing()).await);
    }

    #[tokio::test]
    async fn other_connection_failures_are_inconclusive() {
        // An invalid address, and an address where connections time out.
        let (_full, silent) = silent().await;
        for address in ["n2", &silent] {
            assert!(!is_refused_at(address).await, "{address}");
        }
    }

    #[tokio::test]
    async fn all_nodes_are_down_only_if_every_address_refuses_connections() {
        let ((_listener, alive), refused) = (listening(), refusing());
        let is_deserted = async |addresses: [&str; 2]| all_refuse(addresses.into_iter()).await;
        assert!(!is_deserted([&alive, &alive]).await);
        assert!(
            !is_deserted([refused, &alive]).await,
            "the second node accepts connections"
        );
        assert!(is_deserted([refused, refused]).await);
        assert!(all_refuse(std::iter::empty()).await, "there are no others");
    }
}

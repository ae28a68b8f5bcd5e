//! Checks that the nodes' configured addresses and peer lists are consistent.
//!
//! At startup a node asks each of its peers once, and retries those that do not respond. Each
//! difference is logged with its location and a next step. Once a cluster exists, a difference has
//! no other effect.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use pgcapture_engine::{
    cluster::membership::{Difference, PeerConfig, differences},
    codes,
};
use pgcapture_proto::peer::v1::IdentifyResponse;

use super::identify::{NodeSpec, identify};
use crate::peers::Peers;

/// The retry interval for peers that did not respond. Short enough to see a late node soon, and
/// long enough that a permanently removed node costs almost nothing.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Compares this node's configuration with one peer's response.
pub(super) fn with(spec: &NodeSpec, listed: &str, response: IdentifyResponse) -> Vec<Difference> {
    let theirs = PeerConfig {
        address: response.address,
        peers: response.peers,
    };
    differences(&spec.peer_config(), listed, &theirs)
}

/// Logs the differences that prevent a new cluster from being bootstrapped.
pub(super) fn log_differences(found: &[Difference]) {
    let differ = &codes::cluster::PEERS_DIFFER;
    for difference in found {
        tracing::error!(
            code = differ.code,
            next = differ.next,
            "cannot bootstrap the cluster: {difference}"
        );
    }
}

/// Asks every other node in the peer list for its configuration, and logs the differences from this
/// node's. Returns when all have responded.
pub async fn compare_peers(spec: &NodeSpec, peers: &Peers) -> Vec<Difference> {
    let others = spec.peers.iter().filter(|it| **it != spec.address);
    let mut silent: BTreeSet<String> = others.cloned().collect();
    let mut all = Vec::new();
    while !silent.is_empty() {
        let addresses: Vec<_> = silent.iter().cloned().collect();
        let responses = addresses
            .iter()
            .map(|address| identify(address, spec, None, peers));
        for (address, response) in addresses.iter().zip(join_all(responses).await) {
            let Ok(response) = response else { continue };
            silent.remove(address);
            let mut found = with(spec, address, response);
            found.retain(|difference| !difference.is_bootstrap_only());
            let differ = &codes::cluster::PEERS_DIFFER;
            for difference in &found {
                tracing::warn!(code = differ.code, next = differ.next, "{difference}");
            }
            all.append(&mut found);
        }
        if !silent.is_empty() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    all
}

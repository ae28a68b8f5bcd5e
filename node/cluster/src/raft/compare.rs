//! Checks that the nodes' configured addresses and peer lists are consistent.
//!
//! At startup a node asks each of its peers once, and retries those that do not respond. Each
//! difference is logged with its location and a next step. Once a cluster exists, a difference has
//! no other effect.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;
use pgcapture_engine::{
    cluster::membership::{Difference, Told, differences},
    codes,
};
use pgcapture_proto::peer::v1::IdentifyResponse;

use super::identify::{Wish, identify};
use crate::peers::Peers;

/// The retry interval for peers that did not respond. Short enough to see a late node soon, and
/// long enough that a permanently removed node costs almost nothing.
const ASK_AGAIN: Duration = Duration::from_secs(5);

/// Compares this node's configuration with one peer's response.
pub(super) fn with(wish: &Wish, listed: &str, answer: IdentifyResponse) -> Vec<Difference> {
    let theirs = Told {
        address: answer.address,
        peers: answer.peers,
    };
    differences(&wish.told(), listed, &theirs)
}

/// Logs the differences that prevent a new cluster from being bootstrapped.
pub(super) fn tell(found: &[Difference]) {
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
pub async fn compare_peers(wish: &Wish, peers: &Peers) -> Vec<Difference> {
    let others = wish.peers.iter().filter(|it| **it != wish.address);
    let mut silent: BTreeSet<String> = others.cloned().collect();
    let mut all = Vec::new();
    while !silent.is_empty() {
        let asked: Vec<_> = silent.iter().cloned().collect();
        let answers = asked
            .iter()
            .map(|address| identify(address, wish, None, peers));
        for (address, answer) in asked.iter().zip(join_all(answers).await) {
            let Ok(answer) = answer else { continue };
            silent.remove(address);
            let mut found = with(wish, address, answer);
            found.retain(|difference| !difference.is_about_beginning());
            let differ = &codes::cluster::PEERS_DIFFER;
            for difference in &found {
                tracing::warn!(code = differ.code, next = differ.next, "{difference}");
            }
            all.append(&mut found);
        }
        if !silent.is_empty() {
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }
    all
}

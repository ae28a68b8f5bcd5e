//! Raft membership reconciliation: computes the next step from the current members to the desired
//! ones.
//!
//! The desired members are the nodes in the cluster state. The current members are those in Raft's
//! configuration. The leader takes one step at a time, so membership changes queue automatically
//! and a new leader resumes where the previous one stopped. A new node joins as a learner. It
//! becomes a voter once it has caught up, if there are fewer than [`VOTERS_MAX`] voters.

use std::collections::{BTreeMap, BTreeSet};

/// Five voters survive the loss of two. More voters would slow down every commit.
pub const VOTERS_MAX: usize = 5;

/// The current Raft membership, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CurrentMembers {
    /// The leader's node ID.
    pub leader: u64,
    /// The address of every member, by node ID.
    pub addresses: BTreeMap<u64, String>,
    pub voters: BTreeSet<u64>,
    /// Members whose Raft log lacks at most the newest entries.
    pub caught_up: BTreeSet<u64>,
    /// Whether Raft is in joint consensus. Until the change is finished, a commit needs a quorum of
    /// the old voters *and* a quorum of the new voters.
    pub is_joint: bool,
}

/// One membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Transfers leadership, because the leader is being removed.
    TransferLeadership {
        /// The new leader.
        to: u64,
    },
    /// Demotes a voter that is being removed to a learner.
    Demote(u64),
    /// Removes a learner.
    Remove(u64),
    /// Adds a node as a learner.
    AddLearner(u64),
    /// Promotes a learner to a voter.
    Promote(u64),
    /// Updates a member's address.
    UpdateAddress(u64),
    /// Leaves joint consensus. The change was started by a leader that died, or by this leader
    /// while a node was unresponsive.
    LeaveJoint,
}

/// Returns the next step, or `None` if the membership is as desired or no step is possible now.
/// `wanted` maps every desired node to its address.
#[must_use]
pub fn next_step(wanted: &BTreeMap<u64, String>, present: &CurrentMembers) -> Option<Step> {
    if present.is_joint {
        return Some(Step::LeaveJoint);
    }
    let mut going = present
        .addresses
        .keys()
        .filter(|id| !wanted.contains_key(id));
    let stays = |id: &&u64| wanted.contains_key(id) && **id != present.leader;
    match going.find(|id| **id != present.leader) {
        Some(id) if present.voters.contains(id) => return Some(Step::Demote(*id)),
        Some(id) => return Some(Step::Remove(*id)),
        None => {}
    }
    if let Some(id) = wanted.keys().find(|id| !present.addresses.contains_key(id)) {
        return Some(Step::AddLearner(*id));
    }
    let has_moved = |(id, address): &(&u64, &String)| wanted.get(id) != Some(address);
    let known = present
        .addresses
        .iter()
        .filter(|(id, _)| wanted.contains_key(id));
    if let Some((id, _)) = known.clone().find(has_moved) {
        return Some(Step::UpdateAddress(*id));
    }
    let ready =
        |(id, _): &(&u64, &String)| !present.voters.contains(id) && present.caught_up.contains(id);
    if present.voters.len() < VOTERS_MAX
        && let Some((id, _)) = known.clone().find(ready)
    {
        return Some(Step::Promote(*id));
    }
    if wanted.contains_key(&present.leader) {
        return None;
    }
    let mut candidates = present.voters.iter().filter(stays);
    let successor = candidates.find(|id| present.caught_up.contains(id))?;
    Some(Step::TransferLeadership { to: *successor })
}

/// A node's advertised address and its configured peer list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerConfig {
    /// The advertised address. Empty if the node does not report one.
    pub address: String,
    /// The peer addresses, in configured order.
    pub peers: Vec<String>,
}

/// A mismatch between the peer configurations of two nodes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    /// The peer advertises an address that differs from its entry in the peer list.
    #[error("the peer listed as {listed} advertises the address {advertised}")]
    Address { listed: String, advertised: String },
    /// The peer lists contain different nodes.
    #[error(
        "{peer} lists the peers {}, but this node lists {}",
        joined(theirs),
        joined(ours)
    )]
    List {
        peer: String,
        theirs: Vec<String>,
        ours: Vec<String>,
    },
    /// The peer lists contain the same nodes but start with different ones, so two nodes would each
    /// bootstrap a cluster.
    #[error("{peer} lists {theirs} as the first peer, but this node lists {ours}")]
    First {
        peer: String,
        theirs: String,
        ours: String,
    },
}

impl Difference {
    /// Returns whether the mismatch matters only before the cluster is bootstrapped.
    #[must_use]
    pub const fn is_bootstrap_only(&self) -> bool {
        matches!(self, Self::First { .. })
    }
}

/// Compares this node's peer configuration with that of the peer at `listed`. A peer that reports
/// no address runs an older version and is not compared.
#[must_use]
pub fn differences(ours: &PeerConfig, listed: &str, theirs: &PeerConfig) -> Vec<Difference> {
    if theirs.address.is_empty() {
        return Vec::new();
    }
    let mut found = Vec::new();
    if theirs.address != listed {
        found.push(Difference::Address {
            listed: listed.to_owned(),
            advertised: theirs.address.clone(),
        });
    }
    let names = |reported: &PeerConfig| reported.peers.iter().cloned().collect::<BTreeSet<_>>();
    let peer = listed.to_owned();
    if names(ours) != names(theirs) {
        found.push(Difference::List {
            peer,
            theirs: theirs.peers.clone(),
            ours: ours.peers.clone(),
        });
    } else if ours.peers.first() != theirs.peers.first() {
        let first = |reported: &PeerConfig| reported.peers.first().cloned().unwrap_or_default();
        found.push(Difference::First {
            peer,
            theirs: first(theirs),
            ours: first(ours),
        });
    }
    found
}

fn joined(addresses: &[String]) -> String {
    if addresses.is_empty() {
        return "(none)".to_owned();
    }
    addresses.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer_config(address: &str, peers: &[&str]) -> PeerConfig {
        PeerConfig {
            address: address.to_owned(),
            peers: peers.iter().map(|peer| (*peer).to_owned()).collect(),
        }
    }

    #[test]
    fn identical_peer_lists_have_no_differences() {
        let ours = peer_config("a:1", &["a:1", "b:1"]);
        let theirs = peer_config("b:1", &["a:1", "b:1"]);
        assert_eq!(differences(&ours, "b:1", &theirs), []);
        // An older version reports no peer configuration.
        assert_eq!(differences(&ours, "b:1", &PeerConfig::default()), []);
    }

    #[test]
    fn differences_in_peer_address_list_and_order_are_distinguished() {
        let ours = peer_config("a:1", &["a:1", "b:1"]);
        let texts = |theirs: &PeerConfig| -> Vec<String> {
            let found = differences(&ours, "b:1", theirs);
            found.iter().map(ToString::to_string).collect()
        };
        assert_eq!(
            texts(&peer_config("127.0.0.1:1", &["a:1", "b:1"])),
            ["the peer listed as b:1 advertises the address 127.0.0.1:1"]
        );
        assert_eq!(
            texts(&peer_config("b:1", &["a:1", "b:1", "c:1"])),
            ["b:1 lists the peers a:1, b:1, c:1, but this node lists a:1, b:1"]
        );
        assert_eq!(
            texts(&peer_config("b:1", &[])),
            ["b:1 lists the peers (none), but this node lists a:1, b:1"]
        );
        let order = peer_config("b:1", &["b:1", "a:1"]);
        assert_eq!(
            texts(&order),
            ["b:1 lists b:1 as the first peer, but this node lists a:1"]
        );
        let found = differences(&ours, "b:1", &order);
        assert!(found.iter().all(Difference::is_bootstrap_only));
    }

    fn address(id: u64) -> String {
        format!("n{id}:7700")
    }

    fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeMap<u64, String> {
        ids.into_iter().map(|id| (id, address(id))).collect()
    }

    fn present(members: u64, voters: u64) -> CurrentMembers {
        CurrentMembers {
            leader: 1,
            addresses: nodes(1..=members),
            voters: (1..=voters).collect(),
            caught_up: (1..=members).collect(),
            is_joint: false,
        }
    }

    #[test]
    fn joint_consensus_is_left_before_any_other_step() {
        for (wanted, members) in [(3, 3), (4, 3), (2, 3)] {
            let mut now = present(members, members);
            now.is_joint = true;
            assert_eq!(next_step(&nodes(1..=wanted), &now), Some(Step::LeaveJoint));
        }
    }

    #[test]
    fn a_new_node_joins_as_a_learner_and_is_promoted_once_caught_up() {
        let mut now = present(1, 1);
        assert_eq!(next_step(&nodes(1..=2), &now), Some(Step::AddLearner(2)));
        now.addresses = nodes(1..=2);
        assert_eq!(next_step(&nodes(1..=2), &now), None);
        now.caught_up.insert(2);
        assert_eq!(next_step(&nodes(1..=2), &now), Some(Step::Promote(2)));
        now.voters.insert(2);
        assert_eq!(next_step(&nodes(1..=2), &now), None);
    }

    #[test]
    fn a_sixth_node_stays_a_learner_until_a_voter_leaves() {
        let now = present(6, 5);
        assert_eq!(next_step(&nodes(1..=6), &now), None);
        let without_three = nodes([1, 2, 4, 5, 6]);
        assert_eq!(next_step(&without_three, &now), Some(Step::Demote(3)));
        let mut now = present(6, 5);
        now.voters.remove(&3);
        assert_eq!(next_step(&without_three, &now), Some(Step::Remove(3)));
        now.addresses.remove(&3);
        assert_eq!(next_step(&without_three, &now), Some(Step::Promote(6)));
    }

    #[test]
    fn a_leader_being_removed_transfers_leadership_first() {
        let mut now = present(3, 3);
        let others = nodes([2, 3]);
        assert_eq!(
            next_step(&others, &now),
            Some(Step::TransferLeadership { to: 2 })
        );
        now.caught_up = BTreeSet::from([1, 3]);
        assert_eq!(
            next_step(&others, &now),
            Some(Step::TransferLeadership { to: 3 })
        );
        // The last voter stays, because the cluster could not commit anything without it.
        assert_eq!(next_step(&nodes([]), &present(1, 1)), None);
    }

    #[test]
    fn a_changed_node_address_is_updated_in_the_membership() {
        let mut wanted = nodes(1..=2);
        wanted.insert(2, "elsewhere:7700".to_owned());
        assert_eq!(
            next_step(&wanted, &present(2, 2)),
            Some(Step::UpdateAddress(2))
        );
    }
}

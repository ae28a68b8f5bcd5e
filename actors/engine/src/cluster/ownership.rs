//! Subscription ownership. All sessions of a subscription share the ledger on its owner node.
//!
//! The first node with a session claims the subscription. Ownership is released after the last
//! session ends, or when the node is removed. A node with proof that the owner is dead names that
//! owner in its claim, so only one of two concurrent takeovers succeeds.
//!
//! Claims are batched, because thousands of consumers can connect at the same moment. A single-node
//! cluster needs no claims.

use serde::{Deserialize, Serialize};

use super::{
    cursor::SubscriptionId,
    state::{CommandResponse, State, changed},
};

/// A change of subscription ownership. Never rejected: the claimant reads the state afterwards to
/// learn the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OwnershipCommand {
    /// Makes `node` the owner of subscriptions that have none.
    Claim {
        node: String,
        claims: Vec<OwnershipClaim>,
    },
    /// Releases those of the subscriptions that `node` owns.
    Release {
        node: String,
        ids: Vec<SubscriptionId>,
    },
}

/// A request to own a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnershipClaim {
    pub id: SubscriptionId,
    /// The current owner to replace, which is known to be dead.
    pub instead_of: Option<String>,
}

/// The owner of a subscription, relative to the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubscriptionOwner {
    /// The local node, because it is the only node.
    SingleNode,
    /// The local node.
    Local,
    /// No owner. The subscription must be claimed.
    Unclaimed,
    /// Another node.
    Remote { node: String, address: String },
}

impl State {
    /// Returns the owner of a subscription, relative to node `me`.
    #[must_use]
    pub fn subscription_owner(&self, id: &SubscriptionId, me: &str) -> SubscriptionOwner {
        if self.nodes.keys().all(|node| node == me) {
            return SubscriptionOwner::SingleNode;
        }
        let owner = self
            .subscription_owners
            .get(id)
            .and_then(|owner| self.nodes.get(owner));
        match owner {
            None => SubscriptionOwner::Unclaimed,
            Some(owner) if owner.name == me => SubscriptionOwner::Local,
            Some(owner) => SubscriptionOwner::Remote {
                node: owner.name.clone(),
                address: owner.address.clone(),
            },
        }
    }

    /// Returns whether `node` may save a subscription's cursor, because it owns the subscription or
    /// is the only node.
    pub(super) fn owns_subscription(&self, node: &str, id: &SubscriptionId) -> bool {
        match self.nodes.len() {
            0 => true,
            1 => self.nodes.contains_key(node),
            _ => self
                .subscription_owners
                .get(id)
                .is_some_and(|owner| owner == node),
        }
    }

    pub(super) fn apply_ownership(&mut self, command: OwnershipCommand) -> CommandResponse {
        match command {
            OwnershipCommand::Claim { node, claims } => {
                if !self.nodes.contains_key(&node) {
                    return CommandResponse::Unchanged;
                }
                let mut is_new = false;
                for OwnershipClaim { id, instead_of } in claims {
                    let owner = self.subscription_owners.get(&id);
                    let is_free = owner.is_none_or(|owner| {
                        !self.nodes.contains_key(owner) || instead_of.as_ref() == Some(owner)
                    });
                    if is_free && owner != Some(&node) {
                        is_new = true;
                        self.subscription_owners.insert(id, node.clone());
                    }
                }
                changed(is_new)
            }
            OwnershipCommand::Release { node, ids } => {
                let before = self.subscription_owners.len();
                for id in ids {
                    if self.subscription_owners.get(&id) == Some(&node) {
                        self.subscription_owners.remove(&id);
                    }
                }
                changed(self.subscription_owners.len() != before)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Command, fixtures::add_nodes};

    fn id(consumer: &str) -> SubscriptionId {
        SubscriptionId {
            stream: "shop".to_owned(),
            consumer: consumer.to_owned(),
        }
    }

    fn nodes(names: &[&str]) -> State {
        let mut state = State::default();
        add_nodes(&mut state, names);
        state
    }

    fn claim(state: &mut State, node: &str, instead_of: Option<&str>) -> CommandResponse {
        let claims = ["x", "y"].map(|consumer| OwnershipClaim {
            id: id(consumer),
            instead_of: instead_of.map(str::to_owned),
        });
        let node = node.to_owned();
        let claims = claims.into();
        let command = Command::Ownership(OwnershipCommand::Claim { node, claims });
        state.apply(command).unwrap()
    }

    fn there(node: &str) -> SubscriptionOwner {
        SubscriptionOwner::Remote {
            node: node.to_owned(),
            address: format!("{node}:7700"),
        }
    }

    #[test]
    fn the_first_claim_wins() {
        let mut state = nodes(&["a", "b"]);
        assert_eq!(
            state.subscription_owner(&id("x"), "a"),
            SubscriptionOwner::Unclaimed
        );
        assert_eq!(claim(&mut state, "a", None), CommandResponse::Done);
        assert_eq!(claim(&mut state, "b", None), CommandResponse::Unchanged);
        assert_eq!(claim(&mut state, "a", None), CommandResponse::Unchanged);
        assert_eq!(
            state.subscription_owner(&id("x"), "a"),
            SubscriptionOwner::Local
        );
        assert_eq!(state.subscription_owner(&id("y"), "b"), there("a"));
        assert_eq!(
            nodes(&["a"]).subscription_owner(&id("x"), "a"),
            SubscriptionOwner::SingleNode
        );
    }

    #[test]
    fn state_clones_share_subscription_owners_until_modified() {
        let mut state = nodes(&["a", "b"]);
        claim(&mut state, "a", None);
        let copy = state.clone();
        assert!(std::ptr::eq(
            &*state.subscription_owners,
            &*copy.subscription_owners
        ));
        let paused = Command::SetPaused {
            name: "none".to_owned(),
            paused: true,
        };
        assert!(state.apply(paused).is_err());
        assert_eq!(claim(&mut state, "b", None), CommandResponse::Unchanged);
        assert!(std::ptr::eq(
            &*state.subscription_owners,
            &*copy.subscription_owners
        ));
        claim(&mut state, "b", Some("a"));
        assert_eq!(
            copy.subscription_owner(&id("x"), "a"),
            SubscriptionOwner::Local
        );
        assert_eq!(state.subscription_owner(&id("x"), "a"), there("b"));
    }

    #[test]
    fn only_the_first_takeover_from_a_dead_owner_succeeds() {
        let mut state = nodes(&["a", "b", "c"]);
        claim(&mut state, "a", None);
        assert_eq!(claim(&mut state, "b", Some("a")), CommandResponse::Done);
        assert_eq!(
            claim(&mut state, "c", Some("a")),
            CommandResponse::Unchanged
        );
        assert_eq!(state.subscription_owner(&id("x"), "c"), there("b"));
    }

    #[test]
    fn only_the_owner_can_release_a_subscription() {
        let mut state = nodes(&["a", "b"]);
        claim(&mut state, "a", None);
        let release = |node: &str| {
            Command::Ownership(OwnershipCommand::Release {
                node: node.to_owned(),
                ids: vec![id("x")],
            })
        };
        assert_eq!(state.apply(release("b")), Ok(CommandResponse::Unchanged));
        assert_eq!(state.apply(release("a")), Ok(CommandResponse::Done));
        assert_eq!(
            state.subscription_owner(&id("x"), "b"),
            SubscriptionOwner::Unclaimed
        );
        assert_eq!(state.subscription_owner(&id("y"), "b"), there("a"));
    }

    #[test]
    fn a_removed_node_owns_no_subscriptions() {
        let mut state = nodes(&["a", "b", "c"]);
        claim(&mut state, "a", None);
        let name = "a".to_owned();
        state.apply(Command::RemoveNode { name }).unwrap();
        assert!(state.subscription_owners.is_empty());
        assert_eq!(
            claim(&mut state, "a", None),
            CommandResponse::Unchanged,
            "not a node"
        );
        assert_eq!(claim(&mut state, "c", None), CommandResponse::Done);
    }
}

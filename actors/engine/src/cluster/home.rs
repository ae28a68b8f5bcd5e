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
    state::{Answer, State, changed},
};

/// A change of subscription ownership. Never rejected: the claimant reads the state afterwards to
/// learn the result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HomeCommand {
    /// Makes `node` the owner of subscriptions that have none.
    Claim {
        node: String,
        claims: Vec<HomeClaim>,
    },
    /// Releases those of the subscriptions that `node` owns.
    Release {
        node: String,
        ids: Vec<SubscriptionId>,
    },
}

/// A request to own a subscription.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeClaim {
    pub id: SubscriptionId,
    /// The current owner to replace, which is known to be dead.
    pub instead_of: Option<String>,
}

/// The owner of a subscription, relative to the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Home {
    /// The local node, because it is the only node.
    Alone,
    /// The local node.
    Here,
    /// No owner. The subscription must be claimed.
    Unclaimed,
    /// Another node.
    There { node: String, address: String },
}

impl State {
    /// Returns the owner of a subscription, relative to node `me`.
    #[must_use]
    pub fn home(&self, id: &SubscriptionId, me: &str) -> Home {
        if self.nodes.keys().all(|node| node == me) {
            return Home::Alone;
        }
        let home = self.homes.get(id).and_then(|home| self.nodes.get(home));
        match home {
            None => Home::Unclaimed,
            Some(home) if home.name == me => Home::Here,
            Some(home) => Home::There {
                node: home.name.clone(),
                address: home.address.clone(),
            },
        }
    }

    /// Returns whether `node` may save a subscription's cursor, because it owns the subscription or
    /// is the only node.
    pub(super) fn keeps_books(&self, node: &str, id: &SubscriptionId) -> bool {
        match self.nodes.len() {
            0 => true,
            1 => self.nodes.contains_key(node),
            _ => self.homes.get(id).is_some_and(|home| home == node),
        }
    }

    pub(super) fn apply_home(&mut self, command: HomeCommand) -> Answer {
        match command {
            HomeCommand::Claim { node, claims } => {
                if !self.nodes.contains_key(&node) {
                    return Answer::Unchanged;
                }
                let mut is_new = false;
                for HomeClaim { id, instead_of } in claims {
                    let home = self.homes.get(&id);
                    let is_free = home.is_none_or(|home| {
                        !self.nodes.contains_key(home) || instead_of.as_ref() == Some(home)
                    });
                    if is_free && home != Some(&node) {
                        is_new = true;
                        self.homes.insert(id, node.clone());
                    }
                }
                changed(is_new)
            }
            HomeCommand::Release { node, ids } => {
                let before = self.homes.len();
                for id in ids {
                    if self.homes.get(&id) == Some(&node) {
                        self.homes.remove(&id);
                    }
                }
                changed(self.homes.len() != before)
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

    fn claim(state: &mut State, node: &str, instead_of: Option<&str>) -> Answer {
        let claims = ["x", "y"].map(|consumer| HomeClaim {
            id: id(consumer),
            instead_of: instead_of.map(str::to_owned),
        });
        let node = node.to_owned();
        let claims = claims.into();
        let command = Command::Home(HomeCommand::Claim { node, claims });
        state.apply(command).unwrap()
    }

    fn there(node: &str) -> Home {
        Home::There {
            node: node.to_owned(),
            address: format!("{node}:7700"),
        }
    }

    #[test]
    fn the_first_claim_counts() {
        let mut state = nodes(&["a", "b"]);
        assert_eq!(state.home(&id("x"), "a"), Home::Unclaimed);
        assert_eq!(claim(&mut state, "a", None), Answer::Done);
        assert_eq!(claim(&mut state, "b", None), Answer::Unchanged);
        assert_eq!(claim(&mut state, "a", None), Answer::Unchanged);
        assert_eq!(state.home(&id("x"), "a"), Home::Here);
        assert_eq!(state.home(&id("y"), "b"), there("a"));
        assert_eq!(nodes(&["a"]).home(&id("x"), "a"), Home::Alone);
    }

    #[test]
    fn copies_of_a_state_share_its_homes_until_they_change() {
        let mut state = nodes(&["a", "b"]);
        claim(&mut state, "a", None);
        let copy = state.clone();
        assert!(std::ptr::eq(&*state.homes, &*copy.homes));
        let paused = Command::SetPaused {
            name: "none".to_owned(),
            paused: true,
        };
        assert!(state.apply(paused).is_err());
        assert_eq!(claim(&mut state, "b", None), Answer::Unchanged);
        assert!(std::ptr::eq(&*state.homes, &*copy.homes));
        claim(&mut state, "b", Some("a"));
        assert_eq!(copy.home(&id("x"), "a"), Home::Here);
        assert_eq!(state.home(&id("x"), "a"), there("b"));
    }

    #[test]
    fn who_replaces_a_dead_home_does_so_once() {
        let mut state = nodes(&["a", "b", "c"]);
        claim(&mut state, "a", None);
        assert_eq!(claim(&mut state, "b", Some("a")), Answer::Done);
        assert_eq!(claim(&mut state, "c", Some("a")), Answer::Unchanged);
        assert_eq!(state.home(&id("x"), "c"), there("b"));
    }

    #[test]
    fn what_is_released_by_its_home_is_free() {
        let mut state = nodes(&["a", "b"]);
        claim(&mut state, "a", None);
        let release = |node: &str| {
            Command::Home(HomeCommand::Release {
                node: node.to_owned(),
                ids: vec![id("x")],
            })
        };
        assert_eq!(state.apply(release("b")), Ok(Answer::Unchanged));
        assert_eq!(state.apply(release("a")), Ok(Answer::Done));
        assert_eq!(state.home(&id("x"), "b"), Home::Unclaimed);
        assert_eq!(state.home(&id("y"), "b"), there("a"));
    }

    #[test]
    fn a_node_that_is_removed_is_nobodys_home() {
        let mut state = nodes(&["a", "b", "c"]);
        claim(&mut state, "a", None);
        let name = "a".to_owned();
        state.apply(Command::RemoveNode { name }).unwrap();
        assert!(state.homes.is_empty());
        assert_eq!(
            claim(&mut state, "a", None),
            Answer::Unchanged,
            "not a node"
        );
        assert_eq!(claim(&mut state, "c", None), Answer::Done);
    }
}

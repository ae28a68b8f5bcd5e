//! Routing: determines which node holds a source's change log.
//!
//! The change log is on the node that runs the agent. A single node holds every change log
//! regardless of the recorded owner, because the node may have been renamed.

use super::{SourceState, State};
use crate::checkpoint::Epoch;

/// The location of a source's change log, relative to the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// The local node holds the change log.
    Local {
        /// The epoch of the assignment.
        epoch: Epoch,
    },
    /// Another node holds the change log.
    Remote {
        node: String,
        address: String,
        /// The epoch of the assignment.
        epoch: Epoch,
    },
    /// The source has no owner.
    Unassigned {
        /// The source's current epoch.
        epoch: Epoch,
    },
    /// There is no such source.
    Unknown,
}

impl Route {
    /// Returns the source's current epoch, or `None` for an unknown source.
    #[must_use]
    pub const fn epoch(&self) -> Option<Epoch> {
        match self {
            Self::Local { epoch } | Self::Remote { epoch, .. } | Self::Unassigned { epoch } => {
                Some(*epoch)
            }
            Self::Unknown => None,
        }
    }
}

impl State {
    /// Returns the route from node `me` to a source's change log.
    #[must_use]
    pub fn route(&self, source: &str, me: &str) -> Route {
        let Some(known) = self.sources.get(source) else {
            return Route::Unknown;
        };
        let epoch = known.epoch;
        let is_alone = self.nodes.keys().all(|node| node == me);
        let owner = self.owner(source);
        if is_alone || owner == Some(me) {
            return Route::Local { epoch };
        }
        match owner.and_then(|owner| self.nodes.get(owner)) {
            Some(node) => Route::Remote {
                node: node.name.clone(),
                address: node.address.clone(),
                epoch,
            },
            None => Route::Unassigned { epoch },
        }
    }

    /// Returns whether all routes are the same as in `other`. Compares nodes, sources, epochs,
    /// owners, missing ranges and change log backends.
    #[must_use]
    pub fn has_same_routes(&self, other: &Self) -> bool {
        let is_same = |(this, other): (&SourceState, &SourceState)| {
            this.epoch == other.epoch
                && this.owner == other.owner
                && this.log == other.log
                && this.missing_ranges == other.missing_ranges
        };
        let mut pairs = self.sources.values().zip(other.sources.values());
        self.nodes == other.nodes
            && self.sources.keys().eq(other.sources.keys())
            && pairs.all(is_same)
    }

    /// Returns whether a change log last written in `epoch` belongs to a removed source, even if a
    /// new source has the same name. Such a change log must never be resumed, because it came from
    /// another server.
    ///
    /// Returns false for a name that this state has never seen, because other nodes may have newer
    /// state.
    #[must_use]
    pub fn is_former_log(&self, source: &str, epoch: Epoch) -> bool {
        let newest = if let Some(source) = self.sources.get(source) {
            // A change log with epoch 0 is empty.
            source.added_in.as_ref().filter(|_| epoch != Epoch(0))
        } else {
            self.epochs.get(source)
        };
        newest.is_some_and(|newest| epoch <= *newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{
        Command,
        fixtures::{add_source, assign_to, node, remove_source},
    };

    #[test]
    fn a_change_log_is_routed_to_the_node_of_its_agent() {
        let mut state = State::default();
        assert_eq!(state.route("shop", "a"), Route::Unknown);
        state.apply(add_source("shop")).unwrap();
        let (none, first) = (Epoch(0), Epoch(1));
        assert_eq!(state.route("shop", "a"), Route::Local { epoch: none });
        state.apply(assign_to("shop", "old-name", 0)).unwrap();
        state.apply(Command::AddNode(node("a", 1))).unwrap();
        assert_eq!(
            state.route("shop", "a"),
            Route::Local { epoch: first },
            "a single node routes to itself"
        );
        state.apply(Command::AddNode(node("b", 2))).unwrap();
        assert_eq!(state.route("shop", "a"), Route::Unassigned { epoch: first });
        state.apply(assign_to("shop", "b", 1)).unwrap();
        let second = Epoch(2);
        assert_eq!(state.route("shop", "b"), Route::Local { epoch: second });
        let there = Route::Remote {
            node: "b".to_owned(),
            address: "b:7700".to_owned(),
            epoch: second,
        };
        assert_eq!(state.route("shop", "a"), there);
        assert_eq!(there.epoch(), Some(second));
    }

    #[test]
    fn a_log_of_a_former_source_with_the_same_name_is_detected() {
        let mut state = State::default();
        let add = || add_source("shop");
        let assign = |after| assign_to("shop", "a", after);
        let apply = |state: &mut State, commands: Vec<Command>| {
            for command in commands {
                state.apply(command).unwrap();
            }
        };
        let is_former = |state: &State, epochs: [u64; 4]| {
            epochs.map(|epoch| state.is_former_log("shop", Epoch(epoch)))
        };
        assert_eq!(
            is_former(&state, [0, 1, 2, 3]),
            [false; 4],
            "the source is unknown"
        );
        apply(&mut state, vec![add(), assign(0), assign(1)]);
        assert_eq!(is_former(&state, [0, 1, 2, 3]), [false; 4]);
        apply(&mut state, vec![remove_source("shop")]);
        let expected = [true, true, true, false];
        assert_eq!(is_former(&state, [0, 1, 2, 3]), expected);
        apply(&mut state, vec![add(), assign(2)]);
        assert_eq!(is_former(&state, [1, 2, 3, 4]), [true, true, false, false]);
        assert_eq!(
            is_former(&state, [0, 0, 3, 3]),
            [false; 4],
            "empty, or its own"
        );
        // Adding the same definition again does not create a new source.
        apply(&mut state, vec![add()]);
        assert_eq!(is_former(&state, [1, 2, 3, 4]), [true, true, false, false]);
    }

    #[test]
    fn routes_depend_only_on_nodes_sources_owners_and_epochs() {
        let mut state = State::default();
        let claim = |state: &State| {
            let mut after = state.clone();
            let id = crate::cluster::SubscriptionId {
                stream: "shop".to_owned(),
                consumer: "c".to_owned(),
            };
            after.subscription_owners.insert(id, "a".to_owned());
            after
                .reached
                .insert("shop".to_owned(), crate::checkpoint::Checkpoint::default());
            after
        };
        for command in [
            Command::AddNode(node("a", 1)),
            Command::AddNode(node("b", 2)),
            add_source("shop"),
            assign_to("shop", "a", 0),
            // A new epoch changes the route even if the owner stays the same.
            assign_to("shop", "a", 1),
            assign_to("shop", "b", 2),
            Command::RemoveNode {
                name: "b".to_owned(),
            },
            remove_source("shop"),
        ] {
            let before = state.clone();
            state.apply(command.clone()).unwrap();
            assert!(!state.has_same_routes(&before), "{command:?}");
            assert!(claim(&state).has_same_routes(&state), "{command:?}");
        }
    }
}

//! Which version of the protocol between nodes the cluster has agreed on, and when it is raised.
//!
//! A node speaks a range of versions. What is said, stored and proposed is of the version that was
//! agreed on; it is raised once every node speaks the next one, and never lowered. Until then nodes of
//! both versions make the same state of the same log, byte for byte, and each may go back to the older
//! program.
//!
//! # Invariants
//!
//! - What a version has added is empty before that version was agreed on.
//! - No version is agreed on that a node of the state was not asked about.

use std::{collections::BTreeMap, fmt};

use crate::formats;

/// The version of clusters that never agreed on one.
pub const PROTOCOL_FIRST: u32 = 1;

/// From this version on it is agreed on which publication a source is captured with, and how much may be
/// read from a replica a second.
pub const PROTOCOL_SECOND: u32 = 2;

/// From this version on it is agreed on which history of its server a source is read from.
pub const PROTOCOL_THIRD: u32 = 3;

/// From this version on it is agreed on what the log of a source's owner lacks that other nodes may hold.
pub const PROTOCOL_FOURTH: u32 = 4;

/// From this version on the log of a source may be in a topic that every node reads.
pub const PROTOCOL_FIFTH: u32 = 5;

/// From this version on there may be replicas that follow their source.
pub const PROTOCOL_SIXTH: u32 = 6;

/// From this version on a source may have a reader of its own choice.
pub const PROTOCOL_SEVENTH: u32 = 7;

/// From this version on the conflict rule of a replica can be changed.
pub const PROTOCOL_CONFLICT_RULE: u32 = 8;

/// Every node reads the progress of a source in Pulsar from its state topic.
pub const PROTOCOL_STATE_TOPIC: u32 = 8;

/// From this version on a topic can have an `http://` or `https://` service URL.
pub(super) const PROTOCOL_HTTP_LOOKUP: u32 = 8;

/// The versions that a node speaks: neighbouring ones, so that a cluster can be upgraded node by node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spoken {
    /// The oldest.
    pub oldest: u32,
    /// The newest.
    pub newest: u32,
}

impl Spoken {
    /// What this program speaks.
    pub const OURS: Self = Self {
        oldest: PROTOCOL_FIRST,
        newest: formats::PROTOCOL,
    };

    /// What a node speaks that names one version, and the newest if it knows that there are more.
    #[must_use]
    pub fn told(version: u32, newest: u32) -> Self {
        Self {
            oldest: version,
            newest: newest.max(version),
        }
    }

    /// Tells whether it speaks a version.
    #[must_use]
    pub const fn has(self, version: u32) -> bool {
        self.oldest <= version && version <= self.newest
    }

    /// Returns the version in which it talks to others: the agreed one. A node that is new has not heard
    /// of that yet, and one that lags behind not of the newest.
    #[must_use]
    pub fn said(self, agreed: u32) -> u32 {
        agreed.clamp(self.oldest, self.newest.max(self.oldest))
    }
}

impl fmt::Display for Spoken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest {
            write!(f, "{newest}")
        } else {
            write!(f, "{oldest} to {newest}")
        }
    }
}

/// Returns the version that can be agreed on next: that every node speaks, voters and learners. `None` for
/// a node that did not answer; a node that is away may come back as the older program.
#[must_use]
pub fn next_protocol(agreed: u32, nodes: &BTreeMap<u64, Option<Spoken>>) -> Option<u32> {
    let next = agreed + 1;
    let speaks = |spoken: &Option<Spoken>| spoken.is_some_and(|spoken| spoken.has(next));
    (!nodes.is_empty() && nodes.values().all(speaks)).then_some(next)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{Added, Answer, Command, Proposal, Refusal, State, fixtures::add_nodes};

    fn spoken(oldest: u32, newest: u32) -> Spoken {
        Spoken { oldest, newest }
    }

    fn raise(to: u32, nodes: impl IntoIterator<Item = u64>) -> Command {
        Command::RaiseProtocol {
            to,
            nodes: nodes.into_iter().collect(),
        }
    }

    #[test]
    fn it_is_raised_by_one_when_every_node_was_asked_and_never_lowered() {
        let mut state = State::default();
        add_nodes(&mut state, &["n1", "n2"]);
        assert_eq!(state.protocol(), 1);
        let refused = Err(Refusal::Protocol {
            wanted: 2,
            agreed: 1,
        });
        assert_eq!(state.apply(raise(2, [1])), refused, "n2 joined meanwhile");
        assert!(state.apply(raise(3, [1, 2])).is_err());
        assert_eq!(state.added, Added::default(), "no trace");
        assert!(state.check_readable(&Proposal::State(raise(2, []))).is_ok());
        assert!(
            state
                .check_readable(&Proposal::State(raise(3, [])))
                .is_err()
        );
        assert_eq!(state.apply(raise(2, [1, 2])), Ok(Answer::Done));
        assert_eq!(state.apply(raise(2, [1])), Ok(Answer::Unchanged));
        assert_eq!(state.apply(raise(1, [1, 2])), Ok(Answer::Unchanged));
        assert_eq!(state.protocol(), 2);
        state.recover(1);
        assert_eq!(state.protocol(), 2);
    }

    #[test]
    fn a_node_talks_in_the_agreed_version_as_far_as_it_speaks_it() {
        let ours = spoken(2, 3);
        assert_eq!([1, 2, 3, 4].map(|agreed| ours.said(agreed)), [2, 2, 3, 3]);
        // An older program names one version and knows of no other.
        assert_eq!(Spoken::told(1, 0), spoken(1, 1));
        assert_eq!(Spoken::told(1, 2), spoken(1, 2));
        let shown = [spoken(1, 1), spoken(1, 2)].map(|it| it.to_string());
        assert_eq!(shown, ["1", "1 to 2"]);
    }

    fn any_spoken() -> impl Strategy<Value = Option<Spoken>> {
        let spoken = (1..6_u32, 0..3_u32).prop_map(|(oldest, more)| spoken(oldest, oldest + more));
        proptest::option::weighted(0.9, spoken)
    }

    proptest! {
        #[test]
        fn a_raised_version_is_spoken_by_all(
            agreed in 1..6_u32,
            nodes in proptest::collection::btree_map(1..9_u64, any_spoken(), 0..5),
        ) {
            let all = |version| nodes.values().all(|it| it.is_some_and(|it| it.has(version)));
            match next_protocol(agreed, &nodes) {
                Some(next) => prop_assert!(next == agreed + 1 && all(next)),
                None => prop_assert!(nodes.is_empty() || !all(agreed + 1)),
            }
        }
    }
}

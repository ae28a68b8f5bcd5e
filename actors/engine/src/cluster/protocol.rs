//! Negotiation of the protocol version between nodes, and the feature gates that depend on it.
//!
//! Each node supports a range of versions. Messages, stored data and proposals use the cluster's
//! committed version. That version is raised once every node supports the next one, and is never
//! lowered. Until then, old and new nodes build byte-identical state from the same Raft log, and
//! any node can be rolled back to the older binary.
//!
//! # Invariants
//!
//! - State that a version adds stays empty until that version is committed.
//! - A version is committed only after every node in the cluster state has confirmed support for
//!   it.

use std::{collections::BTreeMap, fmt};

use crate::formats;

/// The version of a cluster that has never raised its protocol.
pub const PROTOCOL_BASE: u32 = 1;

/// Adds the OID of each source's publication, and read rate limits for dump sources.
pub const PROTOCOL_PUBLICATION_OID: u32 = 2;

/// Adds the server history that each source is read from.
pub const PROTOCOL_SERVER_HISTORY: u32 = 3;

/// Adds missing ranges: changes that the owner's change log lacks and other nodes may hold.
pub const PROTOCOL_MISSING_RANGES: u32 = 4;

/// Adds change logs stored in a Pulsar topic that every node reads.
pub const PROTOCOL_PULSAR_LOG: u32 = 5;

/// Adds logical replicas.
pub const PROTOCOL_LOGICAL_REPLICAS: u32 = 6;

/// Adds the per-source reader mode.
pub const PROTOCOL_READER_MODE: u32 = 7;

/// Allows changing a logical replica's conflict rule.
pub const PROTOCOL_CONFLICT_RULE: u32 = 8;

/// Adds the table of job specs, which holds options as text.
pub const PROTOCOL_JOB_SPECS: u32 = 8;

/// From this version on, every node reads a Pulsar source's progress from its state topic.
pub const PROTOCOL_STATE_TOPIC: u32 = 8;

/// Change log segments may be compressed, because no node can return to a binary that cannot read them.
pub const PROTOCOL_COMPRESSED_LOG: u32 = 8;

/// Allows spare publications, which take new tables while a source's publication is locked. From this version on, every
/// node reads them.
pub const PROTOCOL_SPARE_PUBLICATIONS: u32 = 8;

/// Allows `http://` and `https://` service URLs for topics.
pub(super) const PROTOCOL_HTTP_LOOKUP: u32 = 8;

/// The protocol versions that a node supports. A contiguous range allows rolling upgrades.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionRange {
    pub oldest: u32,
    pub newest: u32,
}

impl VersionRange {
    /// The versions that this binary supports.
    pub const OURS: Self = Self {
        oldest: PROTOCOL_BASE,
        newest: formats::PROTOCOL,
    };

    /// Builds a peer's range from the versions that it reported. A peer that supports only one
    /// version may report 0 as `newest`.
    #[must_use]
    pub fn from_reported(version: u32, newest: u32) -> Self {
        Self {
            oldest: version,
            newest: newest.max(version),
        }
    }

    #[must_use]
    pub const fn contains(self, version: u32) -> bool {
        self.oldest <= version && version <= self.newest
    }

    /// Returns the version to use with peers: the cluster's committed version, clamped to this
    /// range. A new node does not know the committed version yet, and a lagging node may know only
    /// an older one.
    #[must_use]
    pub fn wire_version(self, replicated: u32) -> u32 {
        replicated.clamp(self.oldest, self.newest.max(self.oldest))
    }
}

impl fmt::Display for VersionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest {
            write!(f, "{newest}")
        } else {
            write!(f, "{oldest} to {newest}")
        }
    }
}

/// Returns the next version if every node, voter or learner, supports it. In `nodes`, `None` marks
/// a node that did not respond. Such a node blocks the upgrade, because it may come back with the
/// older binary.
#[must_use]
pub fn next_protocol(replicated: u32, nodes: &BTreeMap<u64, Option<VersionRange>>) -> Option<u32> {
    let next = replicated + 1;
    let supports_next =
        |versions: &Option<VersionRange>| versions.is_some_and(|versions| versions.contains(next));
    (!nodes.is_empty() && nodes.values().all(supports_next)).then_some(next)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{
        Command, CommandResponse, Proposal, Rejection, State, fixtures::add_nodes,
    };

    fn versions(oldest: u32, newest: u32) -> VersionRange {
        VersionRange { oldest, newest }
    }

    fn raise(to: u32, nodes: impl IntoIterator<Item = u64>) -> Command {
        Command::RaiseProtocol {
            to,
            nodes: nodes.into_iter().collect(),
        }
    }

    #[test]
    fn the_protocol_rises_by_one_after_checking_every_node_and_never_drops() {
        let mut state = State::default();
        add_nodes(&mut state, &["n1", "n2"]);
        assert_eq!(state.protocol(), 1);
        let rejected = Err(Rejection::Protocol {
            wanted: 2,
            active: 1,
        });
        assert_eq!(state.apply(raise(2, [1])), rejected, "n2 joined meanwhile");
        assert!(state.apply(raise(3, [1, 2])).is_err());
        assert_eq!(state.raised_protocol, 0, "the state is unchanged");
        assert!(state.check_readable(&Proposal::State(raise(2, []))).is_ok());
        assert!(
            state
                .check_readable(&Proposal::State(raise(3, [])))
                .is_err()
        );
        assert_eq!(state.apply(raise(2, [1, 2])), Ok(CommandResponse::Done));
        assert_eq!(state.apply(raise(2, [1])), Ok(CommandResponse::Unchanged));
        assert_eq!(
            state.apply(raise(1, [1, 2])),
            Ok(CommandResponse::Unchanged)
        );
        assert_eq!(state.protocol(), 2);
        state.recover(1);
        assert_eq!(state.protocol(), 2);
    }

    #[test]
    fn the_wire_version_is_the_cluster_version_clamped_to_the_supported_range() {
        let ours = versions(2, 3);
        assert_eq!(
            [1, 2, 3, 4].map(|replicated| ours.wire_version(replicated)),
            [2, 2, 3, 3]
        );
        // An older binary reports only one version.
        assert_eq!(VersionRange::from_reported(1, 0), versions(1, 1));
        assert_eq!(VersionRange::from_reported(1, 2), versions(1, 2));
        let rendered = [versions(1, 1), versions(1, 2)].map(|it| it.to_string());
        assert_eq!(rendered, ["1", "1 to 2"]);
    }

    fn any_versions() -> impl Strategy<Value = Option<VersionRange>> {
        let supported =
            (1..6_u32, 0..3_u32).prop_map(|(oldest, more)| versions(oldest, oldest + more));
        proptest::option::weighted(0.9, supported)
    }

    proptest! {
        #[test]
        fn the_protocol_is_raised_only_to_a_version_all_nodes_support(
            replicated in 1..6_u32,
            nodes in proptest::collection::btree_map(1..9_u64, any_versions(), 0..5),
        ) {
            let all = |version| nodes.values().all(|it| it.is_some_and(|it| it.contains(version)));
            match next_protocol(replicated, &nodes) {
                Some(next) => prop_assert!(next == replicated + 1 && all(next)),
                None => prop_assert!(nodes.is_empty() || !all(replicated + 1)),
            }
        }
    }
}

//! Tracks the nodes that can read dump ranges, and the dump sources that each can reach.
//!
//! Each node reports its reachable dump sources and its concurrency limit. A new report replaces
//! the previous one entirely.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::DumpOptions;

/// Maximum ranges that a node reads concurrently. Each uses a connection and a few batches of rows.
pub const NODE_RANGES_MAX: u32 = 256;

/// A node reads for its own sessions until it has this many more ranges than the least busy node.
///
/// This equals a dump's default parallelism, so with default options no row passes through two
/// nodes. Other nodes share the work at higher parallelism, or when one node has many sessions.
pub const LOCAL_RANGES_BIAS: u32 = DumpOptions::DEFAULT_PARALLEL;

/// A node's reported ability to read dump ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeReach {
    /// Maximum ranges that the node reads concurrently.
    pub ranges_max: u32,
    /// Dump sources that the node can reach and that are currently ready.
    pub replicas: BTreeSet<String>,
}

/// A dump source and the node that reads from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Placement {
    pub(super) replica: String,
    pub(super) node: String,
}

/// The nodes that can read dump ranges.
#[derive(Debug, Default)]
pub(super) struct Nodes {
    /// The node on which this scheduler runs.
    own: String,
    own_reach: NodeReach,
    others: BTreeMap<String, NodeReach>,
    /// The latest ticket of each node, used to break ties round-robin.
    pub(super) last_tickets: BTreeMap<String, u64>,
}

impl Nodes {
    pub(super) fn new(own: &str, ranges_max: u32) -> Self {
        Self {
            own: own.to_owned(),
            own_reach: NodeReach {
                ranges_max,
                replicas: BTreeSet::new(),
            },
            ..Self::default()
        }
    }

    /// Records whether this node can read from a dump source.
    pub(super) fn set_own(&mut self, replica: &str, may_read: bool) {
        if may_read {
            self.own_reach.replicas.insert(replica.to_owned());
        } else {
            self.own_reach.replicas.remove(replica);
        }
    }

    pub(super) fn set_others(&mut self, others: BTreeMap<String, NodeReach>) {
        self.others = others;
        self.others.remove(&self.own);
        let (own, others) = (&self.own, &self.others);
        self.last_tickets
            .retain(|node, _| node == own || others.contains_key(node));
    }

    pub(super) fn forget_replicas(&mut self, is_known: impl Fn(&str) -> bool) {
        self.own_reach.replicas.retain(|name| is_known(name));
    }

    pub(super) fn set_last_ticket(&mut self, node: &str, ticket: u64) {
        self.last_tickets.insert(node.to_owned(), ticket);
    }

    /// Returns whether another node can read from a dump source.
    pub(super) fn is_reached_elsewhere(&self, replica: &str) -> bool {
        let mut others = self.others.values();
        others.any(|reach| reach.ranges_max > 0 && reach.replicas.contains(replica))
    }

    /// Returns the nodes that can read from a dump source, with their names.
    pub(super) fn reaching<'a>(
        &'a self,
        replica: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a NodeReach)> {
        let own = std::iter::once((self.own.as_str(), &self.own_reach));
        let others = self.others.iter();
        let others = others.map(|(name, reach)| (name.as_str(), reach));
        own.chain(others)
            .filter(move |(_, reach)| reach.replicas.contains(replica))
    }
}

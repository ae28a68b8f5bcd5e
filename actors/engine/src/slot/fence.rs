//! Fencing of agents on PostgreSQL: builds an agent's `application_name`, and decides which slot
//! holders it may terminate.
//!
//! Every connection of an agent is named `pgcapture/<node>/<epoch>/<cluster>`. An agent that needs
//! the slot reads the name of its current holder. It terminates an older epoch of the same cluster,
//! and leaves every other client running.
//!
//! The sessions of a logical replica or a verification keep their names, and have a [`SessionOwner`] instead.
//!
//! Neither is a security mechanism. They only keep cooperating clients from terminating each other.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::checkpoint::Epoch;

/// The `application_name` prefix of all pgcapture connections.
pub const APPLICATION_PREFIX: &str = "pgcapture/";

/// PostgreSQL truncates `application_name` to this many bytes, which would cut off the epoch.
const NAME_BYTES_MAX: usize = 63;

/// Distinguishes clusters that use the same PostgreSQL server. Zero means a single node without a
/// cluster.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ClusterId(pub u32);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The job and the epoch that a session works for, as the two keys of a shared advisory lock. The job's next owner finds
/// the sessions of a frozen or unreachable node by that lock, and terminates them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionOwner {
    pub job: i32,
    /// The low 31 bits of the epoch. After a restore, the whole epoch does not fit in 31 bits.
    pub epoch: i32,
}

/// Epochs are compared modulo 2³¹. Two epochs that are further apart than this have no known order.
const EPOCH_DISTANCE_MAX: i32 = 1 << 20;

impl SessionOwner {
    /// `job` must be unique among all clusters that use a database. Both keys are positive, so that `pg_locks` shows
    /// the same numbers.
    #[must_use]
    pub fn new(job: &str, epoch: Epoch) -> Self {
        Self {
            job: (crc32c::crc32c(job.as_bytes()) >> 1).cast_signed(),
            epoch: i32::try_from(epoch.0 % (1 << 31)).unwrap_or_default(),
        }
    }

    /// Returns whether a session of the same job with this `epoch` belongs to an earlier owner.
    #[must_use]
    pub fn supersedes(self, epoch: i32) -> bool {
        (1..=EPOCH_DISTANCE_MAX).contains(&(self.epoch.wrapping_sub(epoch) & i32::MAX))
    }
}

/// An agent's identity, as used in `application_name`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentName {
    node: String,
    epoch: Epoch,
    cluster: ClusterId,
}

/// How a slot's current holder relates to the agent that needs the slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// An older epoch of this cluster, or an earlier run of this agent. It is terminated.
    Older,
    /// A newer epoch of this cluster, so this agent has been replaced.
    Newer(Epoch),
    /// Another client or another cluster. It is never terminated.
    Foreign,
}

impl AgentName {
    /// Builds the name. Replaces `/`, which is the separator, and everything but printable ASCII,
    /// which the server would alter. Truncates the node name so that the epoch and cluster always
    /// fit.
    #[must_use]
    pub fn new(node: &str, epoch: Epoch, cluster: ClusterId) -> Self {
        let taken = APPLICATION_PREFIX.len() + format!("/{epoch}/{cluster}").len();
        let plain = node.chars().map(|char| match char {
            '/' => '_',
            '!'..='~' => char,
            _ => '_',
        });
        let node = plain.take(NAME_BYTES_MAX.saturating_sub(taken)).collect();
        Self {
            node,
            epoch,
            cluster,
        }
    }

    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Parses an `application_name`. Returns `None` if it is not an agent's name. Older single-node
    /// versions omit the cluster, which is parsed as zero.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let rest = name.strip_prefix(APPLICATION_PREFIX)?;
        let mut parts = rest.split('/');
        let (node, epoch) = (parts.next()?, parts.next()?);
        let cluster = match parts.next() {
            Some(cluster) if cluster.len() == 8 => u32::from_str_radix(cluster, 16).ok()?,
            Some(_) => return None,
            None => 0,
        };
        let is_whole = parts.next().is_none() && epoch.bytes().all(|byte| byte.is_ascii_digit());
        is_whole.then_some(Self {
            node: node.to_owned(),
            epoch: Epoch(epoch.parse().ok()?),
            cluster: ClusterId(cluster),
        })
    }

    /// Classifies the client whose `application_name` is `name`.
    #[must_use]
    pub fn classify(&self, name: &str) -> Holder {
        match Self::parse(name) {
            Some(other) if other.cluster != self.cluster => Holder::Foreign,
            Some(other) if other.epoch < self.epoch => Holder::Older,
            Some(other) if other.epoch > self.epoch => Holder::Newer(other.epoch),
            // Each epoch belongs to one node. A different node with the same epoch is therefore
            // foreign.
            Some(other) if other.node == self.node => Holder::Older,
            Some(_) | None => Holder::Foreign,
        }
    }
}

impl fmt::Display for AgentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            node,
            epoch,
            cluster,
        } = self;
        write!(f, "{APPLICATION_PREFIX}{node}/{epoch}/{cluster}")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_older_agents_of_this_cluster_are_fenced() {
        let me = AgentName::new("n1", Epoch(5), ClusterId(0xABCD));
        assert_eq!(me.to_string(), "pgcapture/n1/5/0000abcd");
        for (holder, wanted) in [
            ("pgcapture/n2/4/0000abcd", Holder::Older),
            ("pgcapture/n1/5/0000abcd", Holder::Older),
            ("pgcapture/n2/5/0000abcd", Holder::Foreign),
            ("pgcapture/n2/6/0000abcd", Holder::Newer(Epoch(6))),
            ("pgcapture/n2/4/0000abce", Holder::Foreign),
            ("pgcapture/n2/4", Holder::Foreign),
            ("pgcapture/dump/d-41", Holder::Foreign),
            ("pgcapture dev", Holder::Foreign),
            ("pg_recvlogical", Holder::Foreign),
            ("", Holder::Foreign),
        ] {
            assert_eq!(me.classify(holder), wanted, "{holder}");
        }
    }

    #[test]
    fn a_single_node_recognizes_its_agent_name_from_an_older_version() {
        let me = AgentName::new("n1", Epoch(5), ClusterId::default());
        assert_eq!(me.classify("pgcapture/n1/4"), Holder::Older);
        assert_eq!(me.classify("pgcapture/n1/4/00000000"), Holder::Older);
        assert_eq!(me.classify("pgcapture/n1/4/00000001"), Holder::Foreign);
    }

    proptest! {
        #[test]
        fn an_agent_name_fits_the_length_limit_and_round_trips(node in ".{0,80}", epoch: u64, cluster: u32) {
            let name = AgentName::new(&node, Epoch(epoch), ClusterId(cluster));
            let text = name.to_string();
            prop_assert!(text.len() <= NAME_BYTES_MAX && text.is_ascii(), "{}", text);
            prop_assert_eq!(AgentName::parse(&text), Some(name));
        }
    }

    #[test]
    fn a_session_owner_supersedes_only_earlier_epochs() {
        for epoch in [2, 1 << 31, 1_800_000_000_000] {
            let owner = |epoch| SessionOwner::new("shop/r1/1", Epoch(epoch));
            let superseded =
                [epoch - 1, epoch, epoch + 1].map(|it| owner(epoch).supersedes(owner(it).epoch));
            assert_eq!(superseded, [true, false, false], "{epoch}");
        }
    }
}

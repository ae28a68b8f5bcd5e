//! Views of cluster members, events, state hashes and backups.

use std::collections::BTreeMap;

use jiff::Timestamp;
use pgcapture_engine::cluster::membership::VOTERS_MAX;
use pgcapture_proto::admin::v1::{
    BackupSummary, ClusterEvent, ClusterMember, ClusterStatus, NodeHash,
};
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ClusterView {
    pub cluster: String,
    pub term: u64,
    pub leader: String,
    pub committed_index: u64,
    pub applied_index: u64,
    pub stale: bool,
    pub answered_by: String,
    pub protocol: u32,
    pub holding_back: Vec<String>,
    pub members: Vec<MemberView>,
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MemberView {
    pub name: String,
    pub id: u64,
    pub address: String,
    pub role: String,
    pub state: String,
    pub leads: bool,
    pub sources: Vec<String>,
    pub lag_entries: Option<u64>,
    pub disk_full: bool,
}

impl From<ClusterStatus> for ClusterView {
    fn from(status: ClusterStatus) -> Self {
        let leader = status.leader.clone();
        let member = |member: ClusterMember| MemberView {
            leads: member.name == leader,
            name: member.name,
            id: member.id,
            address: member.address,
            role: member.role,
            state: member.state,
            sources: member.sources,
            lag_entries: member.lag_entries,
            disk_full: member.disk_full,
        };
        Self {
            members: status.members.into_iter().map(member).collect(),
            cluster: status.cluster,
            term: status.term,
            leader: status.leader,
            committed_index: status.committed_index,
            applied_index: status.applied_index,
            stale: status.stale,
            answered_by: status.answered_by,
            protocol: status.protocol,
            holding_back: status.holding_back,
        }
    }
}

impl ClusterView {
    /// Returns whether the leader responds, all members are up, and every node that should be a
    /// voter is one.
    pub fn is_healthy(&self) -> bool {
        let voters = self.members.iter().filter(|it| it.role == "voter");
        !self.leader.is_empty()
            && !self.stale
            && self.members.iter().all(MemberView::is_alive)
            && voters.count() >= self.members.len().min(VOTERS_MAX)
    }
}

impl MemberView {
    pub fn is_alive(&self) -> bool {
        self.state == "alive"
    }
}

#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct EventView {
    pub at: String,
    pub node: String,
    pub kind: String,
    pub subject: String,
    pub text: String,
    pub took_seconds: Option<f64>,
    #[serde(skip)]
    pub took: Option<std::time::Duration>,
}

impl From<ClusterEvent> for EventView {
    fn from(event: ClusterEvent) -> Self {
        let took = (event.took_micros > 0)
            .then(|| std::time::Duration::from_micros(event.took_micros.unsigned_abs()));
        Self {
            at: time_text(event.at),
            node: event.node,
            kind: event.kind,
            subject: event.subject,
            text: event.text,
            took_seconds: took.map(|took| took.as_secs_f64()),
            took,
        }
    }
}

fn time_text(micros: i64) -> String {
    Timestamp::from_microsecond(micros).map_or_else(|_| "–".to_owned(), |time| format!("{time:.3}"))
}

/// A node's applied index and the hash of its cluster state.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct HashView {
    pub node: String,
    pub applied_index: u64,
    pub hash: String,
    pub error: String,
}

impl From<NodeHash> for HashView {
    fn from(hash: NodeHash) -> Self {
        let NodeHash {
            node,
            applied_index,
            hash,
            error,
        } = hash;
        Self {
            node,
            applied_index,
            hash,
            error,
        }
    }
}

/// Result of comparing state hashes, with a human-readable message.
#[derive(Debug, PartialEq, Eq)]
pub enum HashComparison {
    /// All nodes have the same applied index and the same hash.
    Equal(String),
    /// Some nodes have the same applied index but different hashes.
    Differ(String),
    /// Some nodes could not be compared.
    Unknown(String),
}

/// Compares the hashes of nodes that have the same applied index.
pub fn compare_hashes(hashes: &[HashView]) -> HashComparison {
    let mut of_index: BTreeMap<u64, Vec<&HashView>> = BTreeMap::new();
    let known = hashes.iter().filter(|it| it.error.is_empty());
    for hash in known.clone() {
        of_index.entry(hash.applied_index).or_default().push(hash);
    }
    for (index, nodes) in &of_index {
        let is_equal = nodes.windows(2).all(|pair| match pair {
            [one, other] => one.hash == other.hash,
            _ => true,
        });
        if !is_equal {
            let names: Vec<&str> = nodes.iter().map(|it| it.node.as_str()).collect();
            let names = names.join(", ");
            return HashComparison::Differ(format!(
                "{names} have different state hashes at applied index {index}"
            ));
        }
    }
    let (known, all) = (known.count(), hashes.len());
    if of_index.len() > 1 {
        return HashComparison::Unknown(
            "cannot compare the hashes: entries were applied during the check".to_owned(),
        );
    }
    let output = format!("{known} of {all} nodes responded, and their hashes are equal");
    if known == all {
        HashComparison::Equal(output)
    } else {
        HashComparison::Unknown(output)
    }
}

/// Result of `cluster backup`.
#[derive(Clone, Debug, Serialize)]
pub struct BackupView {
    pub file: String,
    pub cluster: String,
    pub node: String,
    pub taken_at: String,
    pub index: u64,
    pub size_bytes: u64,
    pub sha256: String,
    pub sources: u64,
    pub subscriptions: u64,
    pub replicas: u64,
    pub sinks: u64,
    /// Names the passwords that a restore needs. The backup does not contain them.
    pub stored_passwords: Vec<String>,
}

impl BackupView {
    #[must_use]
    pub fn new(file: String, summary: BackupSummary) -> Self {
        let taken_at = Timestamp::from_microsecond(summary.taken_at).unwrap_or_default();
        Self {
            file,
            cluster: summary.cluster,
            node: summary.node,
            taken_at: format!("{taken_at:.3}"),
            index: summary.index,
            size_bytes: summary.size_bytes,
            sha256: summary.sha256,
            sources: summary.source_count,
            subscriptions: summary.subscription_count,
            replicas: summary.replica_count,
            sinks: summary.sink_count,
            stored_passwords: summary.stored_passwords,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(node: &str, applied_index: u64, hash: &str) -> HashView {
        HashView {
            node: node.to_owned(),
            applied_index,
            hash: hash.to_owned(),
            error: String::new(),
        }
    }

    #[test]
    fn only_equal_indexes_are_compared() {
        let equal = compare_hashes(&[hash("n1", 5, "aa"), hash("n2", 5, "aa")]);
        let output = "2 of 2 nodes responded, and their hashes are equal".to_owned();
        assert_eq!(equal, HashComparison::Equal(output));
        let moving = compare_hashes(&[hash("n1", 5, "aa"), hash("n2", 6, "bb")]);
        assert!(matches!(moving, HashComparison::Unknown(_)), "{moving:?}");
        let differ =
            compare_hashes(&[hash("n1", 5, "aa"), hash("n2", 6, "b"), hash("n3", 5, "cc")]);
        let output = "n1, n3 have different state hashes at applied index 5".to_owned();
        assert_eq!(differ, HashComparison::Differ(output));
        let mut unreachable = hash("n2", 0, "");
        unreachable.error = "does not answer".to_owned();
        let partly = compare_hashes(&[hash("n1", 5, "aa"), unreachable]);
        let output = "1 of 2 nodes responded, and their hashes are equal".to_owned();
        assert_eq!(partly, HashComparison::Unknown(output));
    }
}

//! Builds cluster API responses from the node's internal values.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pgcapture_cluster::{
    low_watermarks::LowWatermarks,
    raft::{GroupStatus, Member, RaftError},
};
use pgcapture_engine::{
    apply::upgrade::listed,
    cluster::{Source, State, liveness::NodeLiveness},
    codes,
};
use pgcapture_proto::admin::v1::{ClusterEvent, ClusterMember, ClusterStatus};

use crate::{
    events::{Event, EventKind},
    rpc::micros,
};

/// Identical events that two nodes record within this window are duplicates. Every node applies the
/// same Raft log entry, at slightly different times.
const DEDUP_WINDOW: Duration = Duration::from_secs(5);

/// Builds this node's view of the cluster. `liveness_by_node` is set only on the leader.
pub(super) fn status(
    node: &str,
    state: &State,
    group: GroupStatus,
    liveness_by_node: Option<&BTreeMap<String, NodeLiveness>>,
    full: &BTreeSet<String>,
) -> ClusterStatus {
    let member = |member: Member| {
        let owned = state
            .owners()
            .filter(|(_, owner)| **owner == member.node.name);
        let liveness =
            liveness_by_node.and_then(|liveness_by_node| liveness_by_node.get(&member.node.name));
        ClusterMember {
            id: member.node.id,
            address: member.node.address,
            role: if member.is_voter { "voter" } else { "learner" }.to_owned(),
            state: liveness
                .map_or("unknown", |liveness| liveness.as_str())
                .to_owned(),
            sources: owned.map(|(source, _)| source.clone()).collect(),
            lag_entries: member.lag,
            disk_full: full.contains(&member.node.name),
            name: member.node.name,
        }
    };
    ClusterStatus {
        term: group.term,
        leader: group.leader.unwrap_or_default(),
        committed_index: group.committed,
        applied_index: group.applied,
        stale: liveness_by_node.is_none(),
        members: group.members.into_iter().map(member).collect(),
        answered_by: node.to_owned(),
        protocol: group.protocol,
        holding_back: group.holding_back,
        ..ClusterStatus::default()
    }
}

/// Describes what removing a node would do.
pub(super) fn removal(
    state: &State,
    group: &GroupStatus,
    name: &str,
) -> Result<Vec<String>, RaftError> {
    let member = group.members.iter().find(|member| member.node.name == name);
    let Some(member) = member else {
        let known: Vec<&str> = group
            .members
            .iter()
            .map(|it| it.node.name.as_str())
            .collect();
        return Err(RaftError::Coded {
            error_code: &codes::node::NOT_FOUND,
            text: format!("unknown node \"{name}\"; known nodes: {}", known.join(", ")),
        });
    };
    let mut actions = Vec::new();
    for (source, _) in state.owners().filter(|(_, owner)| *owner == name) {
        actions.push(format!("move source {source} to another node"));
    }
    if member.is_voter {
        let voters = group.members.iter().filter(|member| member.is_voter);
        let left = voters.count().saturating_sub(1);
        actions.push(format!("remove it from the voters; {left} voters remain"));
    }
    actions.push(format!(
        "remove {name} ({}) from the cluster",
        member.node.address
    ));
    Ok(actions)
}

/// Warns of the consumers, sinks and logical replicas that the removal of node `name` may leave with a gap.
pub(super) fn removal_warnings(
    state: &State,
    positions: &dyn LowWatermarks,
    name: &str,
) -> Vec<String> {
    let warning = |source: &Source| {
        let cursors = positions.cursors(&source.stream).into_iter();
        let waiting =
            cursors.filter(|(_, it)| state.needs_node_disks(&source.name, it.low_watermark));
        let waiting: Vec<_> = waiting.map(|(consumer, _)| consumer).collect();
        (!waiting.is_empty()).then(|| {
            format!(
                "risk a gap, because {name} may have the only copy of pending changes of source {} for: {}",
                source.name,
                listed(&waiting)
            )
        })
    };
    state
        .sources
        .values()
        .filter_map(|it| warning(&it.definition))
        .collect()
}

/// Converts the events of one node.
pub(super) fn events(node: &str, events: Vec<Event>) -> Vec<ClusterEvent> {
    let event = |event: Event| ClusterEvent {
        at: event.at,
        node: node.to_owned(),
        kind: event.kind.as_str().to_owned(),
        subject: event.subject,
        text: event.text,
        took_micros: event.took.map_or(0, micros),
    };
    events.into_iter().map(event).collect()
}

/// Sorts the events of all nodes by time and removes duplicates. Keeps the newest `limit` events,
/// or all of them if `limit` is 0.
pub(super) fn merged(mut events: Vec<ClusterEvent>, limit: u32) -> Vec<ClusterEvent> {
    events.sort_by(|one, other| (one.at, &one.node).cmp(&(other.at, &other.node)));
    let within = micros(DEDUP_WINDOW);
    let own_kinds = [
        EventKind::TakenOver,
        EventKind::NodeGone,
        EventKind::NodeBack,
    ];
    let mut unique: Vec<ClusterEvent> = Vec::new();
    for event in events {
        let is_own = own_kinds.iter().any(|kind| kind.as_str() == event.kind);
        // A term has only one leader, so the same election is a duplicate however late a node
        // records it.
        let is_elected = event.kind == EventKind::Elected.as_str();
        let is_recent = |it: &&ClusterEvent| is_elected || event.at - it.at <= within;
        let recent = unique.iter().rev().take_while(is_recent);
        let is_known = !is_own
            && recent
                .into_iter()
                .any(|it| it.node != event.node && it.kind == event.kind && it.text == event.text);
        if !is_known {
            unique.push(event);
        }
    }
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    if limit > 0 && unique.len() > limit {
        unique.drain(..unique.len() - limit);
    }
    unique
}

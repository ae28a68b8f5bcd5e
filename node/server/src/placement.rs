//! Assigns sources to nodes while this node is the Raft leader.
//!
//! This is a thin I/O layer around `cluster::placement`. It watches the cluster state and the
//! heartbeats, proposes the assignments that are due, and re-evaluates when the next node would
//! time out. It never starts an agent: the node that owns a source does that, in `sources`.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::StreamExt as _;
use pgcapture_actors::{
    consensus::{Consensus, ProposeError},
    supervise::{Task, TaskKind, spawn},
};
use pgcapture_cluster::liveness::{LivenessTable, probe::probe_all_nodes};
use pgcapture_engine::cluster::{
    Command, CommandResponse, State, liveness::NodeLiveness, placement,
};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::events::Events;

/// Maximum concurrent assignments. Concurrent proposals share Raft log syncs.
const ASSIGNMENTS_MAX: usize = 256;

/// Delay before retrying an assignment that failed to commit.
const RETRY_AFTER: std::time::Duration = std::time::Duration::from_millis(200);

/// Starts the placement reconciler, which runs until `stop`.
#[must_use]
pub fn start(
    consensus: Arc<dyn Consensus>,
    table: LivenessTable,
    events: Events,
    stop: CancellationToken,
) -> Task<()> {
    spawn(TaskKind::Placement, "placement", async move {
        tokio::select! {
            () = run(consensus.as_ref(), &table, &events) => (),
            () = stop.cancelled() => (),
        }
    })
}

async fn run(consensus: &dyn Consensus, table: &LivenessTable, events: &Events) {
    let mut leadership = consensus.leadership();
    loop {
        table.close();
        if leadership.wait_for(|now| now.is_me).await.is_err() {
            return;
        }
        table.open();
        tracing::info!("this node is the leader; assigning sources to nodes");
        tokio::select! {
            ((), ()) = async {
                tokio::join!(lead(consensus, table, events), probe_all_nodes(consensus, table))
            } => (),
            ended = leadership.wait_for(|now| !now.is_me) => if ended.is_err() { return },
        }
        tracing::info!("this node is no longer the leader");
    }
}

/// Proposes assignments as they become due, while this node is the leader.
async fn lead(consensus: &dyn Consensus, table: &LivenessTable, events: &Events) {
    let mut last_seen = BTreeMap::new();
    let leader = consensus.leadership().borrow().leader.clone();
    let (mut state, mut changes) = (consensus.state(), table.changes());
    loop {
        let current = Arc::clone(&state.borrow_and_update());
        changes.borrow_and_update();
        let decided = table.read(|liveness, now| {
            record_liveness_changes(
                &mut last_seen,
                &current,
                leader.as_deref(),
                events,
                |node| liveness.node_liveness(node, now),
            );
            let next = liveness.next_deadline(&current, now);
            (placement::due(&current, liveness, now), next)
        });
        let Some((commands, next)) = decided else {
            return;
        };
        let has_failed = propose(consensus, commands).await;
        let next_poll = async {
            match next {
                _ if has_failed => sleep(RETRY_AFTER).await,
                Some(at) => sleep_until(table.instant_at(at)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = next_poll => (),
            changed = state.changed() => if changed.is_err() { return },
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Records events for nodes that went down or came back since the last evaluation.
fn record_liveness_changes(
    last_seen: &mut BTreeMap<String, NodeLiveness>,
    state: &State,
    leader: Option<&str>,
    events: &Events,
    liveness_of: impl Fn(&str) -> NodeLiveness,
) {
    last_seen.retain(|node, _| state.nodes.contains_key(node));
    // A leader that has missed its own heartbeats was stalled, and has missed those of healthy nodes too.
    let was_stalled = leader.is_some_and(|it| liveness_of(it) == NodeLiveness::Silent);
    for node in state.nodes.keys() {
        let now = liveness_of(node);
        // A node that has just joined has not sent a heartbeat yet.
        if now == NodeLiveness::Silent && (was_stalled || !last_seen.contains_key(node)) {
            continue;
        }
        let before = last_seen.insert(node.clone(), now);
        let was_there = before.is_none_or(|before| before.is_up());
        match now {
            NodeLiveness::Gone if was_there => {
                events.node_gone(node, "its address refuses connections");
            }
            NodeLiveness::Silent if was_there => events.node_gone(node, "its heartbeats timed out"),
            NodeLiveness::Alive if !was_there => events.node_back(node),
            NodeLiveness::Alive
            | NodeLiveness::Silent
            | NodeLiveness::Gone
            | NodeLiveness::Draining => {}
        }
    }
}

/// Proposes assignments concurrently. Returns whether any must be retried.
async fn propose(consensus: &dyn Consensus, commands: Vec<Command>) -> bool {
    let proposals = commands.into_iter().map(|command| async move {
        let started = Instant::now();
        let Command::Assign { name, node, .. } = &command else {
            return false;
        };
        let (source, node) = (name.clone(), node.clone());
        match consensus.propose(command).await {
            Ok(CommandResponse::Assigned(epoch)) => {
                let took_ms = started.elapsed().as_millis();
                tracing::info!(source, node, epoch = epoch.0, took_ms, "assigned a source");
                false
            }
            // A concurrent change won. The next state update determines which assignments are still
            // due.
            Ok(_) | Err(ProposeError::Rejected(_)) => false,
            Err(error) => {
                tracing::warn!(source, node, %error, "cannot assign a source");
                true
            }
        }
    });
    let outcomes = futures_util::stream::iter(proposals).buffer_unordered(ASSIGNMENTS_MAX);
    // Await every proposal, so that one failure does not cancel the others.
    outcomes.collect::<Vec<bool>>().await.contains(&true)
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{cluster::Node, lsn::PgTime};

    use super::{
        NodeLiveness::{Alive, Gone, Silent},
        *,
    };

    /// Returns the number of events after each evaluation by the leader `n1`, given the liveness of `n1` and `n2`.
    fn event_counts<const N: usize>(evaluations: [[NodeLiveness; 2]; N]) -> [usize; N] {
        let mut state = State::default();
        for id in [1, 2] {
            let node = Node {
                name: format!("n{id}"),
                id,
                address: format!("host{id}:1"),
                joined_at: PgTime(0),
            };
            state.apply(Command::AddNode(node)).unwrap();
        }
        let (mut last_seen, events) = (BTreeMap::new(), Events::default());
        evaluations.map(|[n1, n2]| {
            let liveness = |node: &str| if node == "n1" { n1 } else { n2 };
            record_liveness_changes(&mut last_seen, &state, Some("n1"), &events, liveness);
            events.list().len()
        })
    }

    #[test]
    fn a_node_that_has_not_reported_yet_causes_no_liveness_event() {
        let evaluations = [Silent, Alive, Silent, Alive].map(|n2| [Alive, n2]);
        assert_eq!(event_counts(evaluations), [0, 0, 1, 2]);
    }

    #[test]
    fn a_stalled_leader_reports_only_nodes_that_are_proven_to_be_down() {
        let evaluations = [
            [Alive, Alive],
            [Silent, Silent],
            [Alive, Alive],
            [Silent, Gone],
        ];
        assert_eq!(event_counts(evaluations), [0, 0, 0, 1]);
    }
}

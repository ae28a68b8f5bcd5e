//! Tests that sources move only when necessary and spread evenly.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::cluster::{
    CommandResponse,
    fixtures::{add_source, node},
    liveness::{HEARTBEAT_TIMEOUT, NodeReport},
};

const NOW: Duration = Duration::from_secs(100);

/// Returns a cluster whose nodes have all just sent a heartbeat.
fn cluster(nodes: usize, sources: usize) -> (State, Liveness) {
    let mut state = State::default();
    let mut liveness = Liveness::new(NOW);
    for id in 1..=nodes {
        let name = format!("n{id}");
        state
            .apply(Command::AddNode(node(&name, id as u64)))
            .unwrap();
        liveness.record_heartbeat(&name, NodeReport::default(), NOW);
    }
    for number in 1..=sources {
        state.apply(add_source(&format!("s{number}"))).unwrap();
    }
    (state, liveness)
}

fn apply(state: &mut State, commands: Vec<Command>) -> usize {
    let count = commands.len();
    for command in commands {
        assert!(matches!(
            state.apply(command),
            Ok(CommandResponse::Assigned(_))
        ));
    }
    count
}

fn settle(state: &mut State, liveness: &Liveness, now: Duration) -> usize {
    let commands = due(state, liveness, now);
    apply(state, commands)
}

#[test]
fn new_sources_spread_and_then_nothing_is_due() {
    let (mut state, liveness) = cluster(3, 9);
    assert_eq!(settle(&mut state, &liveness, NOW), 9);
    for node in ["n1", "n2", "n3"] {
        assert_eq!(load(&state)[node], 3);
    }
    assert_eq!(due(&state, &liveness, NOW), []);
}

#[test]
fn the_sources_of_a_dead_node_spread_and_do_not_return() {
    let (mut state, mut liveness) = cluster(3, 9);
    settle(&mut state, &liveness, NOW);
    liveness.mark_gone("n2");
    assert_eq!(settle(&mut state, &liveness, NOW), 3);
    assert_eq!(load(&state).get("n2"), None);
    assert!(load(&state).values().all(|count| (4..=5).contains(count)));
    liveness.record_heartbeat("n2", NodeReport::default(), NOW);
    assert_eq!(due(&state, &liveness, NOW), [], "no flapping");
    let moves = rebalance(&state, &liveness, NOW);
    assert_eq!(apply(&mut state, moves), 3);
    assert!(load(&state).values().all(|count| *count == 3));
    assert_eq!(rebalance(&state, &liveness, NOW), []);
}

#[test]
fn without_a_candidate_nothing_is_proposed() {
    let (mut state, mut liveness) = cluster(2, 1);
    settle(&mut state, &liveness, NOW);
    let report = NodeReport {
        unreachable: BTreeSet::from(["s1".to_owned()]),
        ..NodeReport::default()
    };
    let later = NOW + Duration::from_secs(60);
    for at in [NOW, later] {
        liveness.record_heartbeat("n1", report.clone(), at);
        liveness.record_heartbeat("n2", report.clone(), at);
    }
    assert_eq!(due(&state, &liveness, later), []);
}

#[test]
fn a_draining_node_hands_over_all_its_sources() {
    let (mut state, mut liveness) = cluster(3, 9);
    settle(&mut state, &liveness, NOW);
    let report = NodeReport {
        is_draining: true,
        ..NodeReport::default()
    };
    liveness.record_heartbeat("n1", report, NOW);
    assert_eq!(settle(&mut state, &liveness, NOW), 3);
    assert_eq!(load(&state).get("n1"), None);
}

#[test]
fn a_new_leader_moves_nothing_before_nodes_could_report() {
    let (mut state, liveness) = cluster(3, 9);
    settle(&mut state, &liveness, NOW);
    let fresh = Liveness::new(NOW);
    assert_eq!(due(&state, &fresh, NOW + HEARTBEAT_TIMEOUT / 2), []);
}

#[test]
fn a_source_of_a_removed_node_is_reassigned() {
    let (mut state, liveness) = cluster(2, 2);
    settle(&mut state, &liveness, NOW);
    let name = "n1".to_owned();
    state.apply(Command::RemoveNode { name }).unwrap();
    settle(&mut state, &liveness, NOW);
    assert!(state.owners().all(|(_, owner)| owner == "n2"));
}

proptest! {
    /// For any sequence of node failures and returns, only the sources of dead nodes move. Every
    /// source ends up with a live owner if any node is alive.
    #[test]
    fn sources_move_only_when_necessary(
        deaths in proptest::collection::vec((0_usize..5, any::<bool>()), 0..20),
    ) {
        let (mut state, mut liveness) = cluster(5, 20);
        settle(&mut state, &liveness, NOW);
        for (index, is_death) in deaths {
            let node = format!("n{}", index + 1);
            let before = state.clone();
            if is_death {
                liveness.mark_gone(&node);
            } else {
                liveness.record_heartbeat(&node, NodeReport::default(), NOW);
            }
            settle(&mut state, &liveness, NOW);
            for (source, owner) in before.owners() {
                let moved = state.owner(source) != Some(owner);
                prop_assert!(!moved || !liveness.is_alive(owner, NOW));
            }
            let is_any_alive = state.nodes.keys().any(|node| liveness.is_alive(node, NOW));
            if is_any_alive {
                let is_alive = |owner: &String| liveness.is_alive(owner, NOW);
                prop_assert!(state.owners().all(|(_, owner)| is_alive(owner)));
            }
        }
    }
}

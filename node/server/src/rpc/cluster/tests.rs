//! Tests of the cluster status and of merging events from several nodes.

use std::collections::{BTreeMap, BTreeSet};

use pgcapture_cluster::raft::{GroupStatus, Member};
use pgcapture_engine::{
    cluster::{Node, SourceState, State, liveness::NodeLiveness},
    lsn::PgTime,
};
use pgcapture_proto::admin::v1::ClusterEvent;

use super::response;

fn member(name: &str, is_voter: bool, lag: Option<u64>) -> Member {
    let node = Node {
        name: name.to_owned(),
        id: 1,
        address: format!("{name}:7700"),
        joined_at: PgTime(0),
    };
    Member {
        node,
        is_leader: name == "n1",
        is_voter,
        lag,
    }
}

fn group_status() -> GroupStatus {
    GroupStatus {
        leader: Some("n1".to_owned()),
        committed: 90,
        members: vec![
            member("n1", true, Some(0)),
            member("n2", true, Some(6)),
            member("n3", false, None),
        ],
        ..GroupStatus::default()
    }
}

fn state() -> State {
    let shop = SourceState {
        owner: Some("n2".to_owned()),
        ..SourceState::default()
    };
    State {
        sources: BTreeMap::from([("shop".to_owned(), shop)]),
        ..State::default()
    }
}

#[test]
fn only_the_leader_reports_liveness_and_lag() {
    let liveness = BTreeMap::from([
        ("n1".to_owned(), NodeLiveness::Alive),
        ("n2".to_owned(), NodeLiveness::Gone),
    ]);
    let full = BTreeSet::from(["n2".to_owned()]);
    let status = response::status("n1", &state(), group_status(), Some(&liveness), &full);
    assert!(!status.members[0].disk_full && status.members[1].disk_full);
    assert!(!status.stale);
    let reported: Vec<_> = status
        .members
        .iter()
        .map(|it| (it.state.as_str(), it.lag_entries))
        .collect();
    assert_eq!(
        reported,
        [("alive", Some(0)), ("gone", Some(6)), ("unknown", None)]
    );
    assert_eq!(status.members[1].sources, ["shop"]);
    assert_eq!(status.members[2].role, "learner");
    let status = response::status("n3", &state(), group_status(), None, &BTreeSet::new());
    assert!(status.stale);
    assert!(
        status
            .members
            .iter()
            .all(|member| member.state == "unknown")
    );
}

#[test]
fn a_node_removal_lists_its_actions_and_an_unknown_node_is_rejected() {
    let actions = response::removal(&state(), &group_status(), "n2").unwrap();
    assert_eq!(
        actions,
        [
            "move source shop to another node",
            "remove it from the voters; 1 voters remain",
            "remove n2 (n2:7700) from the cluster",
        ]
    );
    let actions = response::removal(&state(), &group_status(), "n3").unwrap();
    assert_eq!(actions.len(), 1, "a learner has no vote: {actions:?}");
    let error = response::removal(&state(), &group_status(), "n9").unwrap_err();
    assert_eq!(error.error_code().code, "PGC-N10");
    assert!(error.text().contains("n1, n2, n3"), "{error}");
}

fn event(at: i64, node: &str, kind: &str, text: &str) -> ClusterEvent {
    ClusterEvent {
        at,
        node: node.to_owned(),
        kind: kind.to_owned(),
        text: text.to_owned(),
        ..ClusterEvent::default()
    }
}

#[test]
fn cluster_wide_events_are_deduplicated_and_per_node_events_are_kept() {
    let second = 1_000_000;
    let events = vec![
        event(2 * second, "n2", "elected", "n1 leads in term 3"),
        event(second, "n1", "elected", "n1 leads in term 3"),
        event(3 * second, "n2", "taken_over", "took shop over from n1"),
        event(3 * second, "n3", "taken_over", "took shop over from n1"),
        event(60 * second, "n3", "elected", "n1 leads in term 3"),
        event(4 * second, "n1", "assigned", "shop goes to n2, epoch 4"),
        event(60 * second, "n3", "assigned", "shop goes to n2, epoch 4"),
    ];
    let reported = |limit| {
        let merged = response::merged(events.clone(), limit).into_iter();
        merged
            .map(|event| (event.at / second, event.node))
            .collect::<Vec<_>>()
    };
    let named = |of: &[(i64, &str)]| {
        let named = of.iter().map(|(at, node)| (*at, (*node).to_owned()));
        named.collect::<Vec<_>>()
    };
    assert_eq!(
        reported(0),
        named(&[(1, "n1"), (3, "n2"), (3, "n3"), (4, "n1"), (60, "n3")])
    );
    assert_eq!(reported(2), named(&[(4, "n1"), (60, "n3")]));
}

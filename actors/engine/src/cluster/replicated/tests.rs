//! Tests of duplicate requests, late requests and requests from a former subscription owner.

use super::*;
use crate::{
    checkpoint::{Checkpoint, Epoch},
    cluster::{
        OwnershipClaim, OwnershipCommand,
        fixtures::{add_source, node, remove_source, source},
    },
    lsn::Lsn,
    slot::{confirm::Origin, wal_guard::WalGuardOptions},
};

fn add_node(request: u128, name: &str, id: u64) -> Request {
    state(request, Command::AddNode(node(name, id)))
}

fn state(request: u128, command: Command) -> Request {
    Request {
        id: RequestId(request),
        proposal: Proposal::State(command),
    }
}

/// Returns a state with one source, `shop`.
fn replicated() -> ReplicatedState {
    let mut replicated = ReplicatedState::default();
    replicated.apply(state(100, add_source("shop"))).0.unwrap();
    replicated
}

fn subscription() -> SubscriptionId {
    SubscriptionId {
        stream: "shop".to_owned(),
        consumer: "a".to_owned(),
    }
}

fn cursor(lsn: u64) -> Vec<(SubscriptionId, Cursor)> {
    let cursor = Cursor {
        low_watermark: Checkpoint::new(Lsn(lsn), 1),
        acked_above: Vec::new(),
    };
    vec![(subscription(), cursor)]
}

fn save(request: u128, lsn: u64) -> Request {
    save_by("n1", request, lsn)
}

fn save_by(node: &str, request: u128, lsn: u64) -> Request {
    Request {
        id: RequestId(request),
        proposal: Proposal::Cursors(CursorCommand::Save {
            by: node.to_owned(),
            cursors: cursor(lsn),
        }),
    }
}

fn seek_by(node: &str, request: u128, lsn: u64) -> Request {
    Request {
        id: RequestId(request),
        proposal: Proposal::Cursors(CursorCommand::Seek {
            by: node.to_owned(),
            cursors: cursor(lsn),
        }),
    }
}

fn claim(request: u128, node: &str, instead_of: Option<&str>) -> Request {
    let claim = OwnershipCommand::Claim {
        node: node.to_owned(),
        claims: vec![OwnershipClaim {
            id: subscription(),
            instead_of: instead_of.map(str::to_owned),
        }],
    };
    state(request, Command::Ownership(claim))
}

/// Returns a state with the source `shop` and two nodes.
fn two_nodes() -> ReplicatedState {
    let mut committed = replicated();
    for (request, node) in [(101, "n1"), (102, "n2")] {
        let id = request as u64 - 100;
        committed.apply(add_node(request, node, id)).0.unwrap();
    }
    committed
}

#[test]
fn a_duplicate_request_is_applied_once() {
    let mut committed = replicated();
    assert_eq!(committed.apply(save(1, 5)).0, Ok(CommandResponse::Done));
    assert_eq!(committed.apply(save(2, 9)).0, Ok(CommandResponse::Done));
    // A late duplicate of the first request must not move the cursor back.
    let before = committed.clone();
    let (outcome, delta) = committed.apply(save(1, 5));
    assert_eq!(
        (outcome, delta),
        (Ok(CommandResponse::Done), StateDelta::default())
    );
    assert_eq!(committed, before);
}

#[test]
fn a_rejected_request_changes_nothing_and_is_not_cached() {
    let mut replicated = ReplicatedState::default();
    assert_eq!(
        replicated.apply(add_node(1, "n1", 1)).0,
        Ok(CommandResponse::Done)
    );
    let before = replicated.clone();
    let (outcome, delta) = replicated.apply(add_node(2, "n1", 2));
    assert!(matches!(outcome, Err(Rejection::NodeExists { .. })));
    assert_eq!((delta, &replicated), (StateDelta::default(), &before));
}

#[test]
fn apply_reports_which_state_changed() {
    let mut committed = replicated();
    let (_, delta) = committed.apply(add_node(1, "n1", 1));
    assert!(delta.state && delta.saved.is_empty());
    let (_, delta) = committed.apply(save(2, 5));
    assert!(!delta.state && delta.removed.is_empty());
    assert_eq!(delta.saved.len(), 1);
    let remove = Request {
        id: RequestId(3),
        proposal: Proposal::Cursors(CursorCommand::Remove(subscription())),
    };
    let (_, delta) = committed.apply(remove);
    assert_eq!(delta.removed, [subscription()]);
    assert_eq!(
        delta.cached_response,
        Some((3, RequestId(3), CommandResponse::Done))
    );
}

/// Applies all requests and returns the LSN of the resulting committed position.
fn position_after(replicated: &mut ReplicatedState, requests: Vec<Request>) -> Option<u64> {
    for request in requests {
        replicated.apply(request).0.unwrap();
    }
    let cursor = replicated.cursors.get(&subscription())?;
    Some(cursor.low_watermark.lsn.0)
}

#[test]
fn the_highest_low_watermark_is_kept_when_a_cursor_moves_back() {
    let mut committed = replicated();
    let reached = |committed: &ReplicatedState| committed.state.reached.get("shop").copied();
    for (request, lsn, is_news, wanted) in [
        (1, 5, false, None),
        (2, 9, false, None),
        (3, 4, true, Some(9)),
        (4, 7, false, Some(9)),
        (5, 6, false, Some(9)),
        (6, 12, false, Some(9)),
        (7, 1, true, Some(12)),
    ] {
        let (_, delta) = committed.apply(seek_by("n1", request, lsn));
        assert_eq!(delta.state, is_news, "{request}");
        let wanted = wanted.map(|lsn| Checkpoint::new(Lsn(lsn), 1));
        assert_eq!(reached(&committed), wanted, "{request}");
    }
}

#[test]
fn attesting_without_consumers_records_the_checkpoint_as_reached() {
    let mut committed = replicated();
    let attest = |lsn| Command::Attest {
        name: "shop".to_owned(),
        epoch: Epoch(0),
        origin: Origin {
            previous: Some(Checkpoint::new(Lsn(lsn), 1)),
            resume_lsn: Lsn(lsn + 10),
        },
    };
    committed.apply(state(101, attest(5))).0.unwrap();
    let reached = Some(Checkpoint::new(Lsn(5), 1));
    assert_eq!(committed.state.reached.get("shop").copied(), reached);
    // Once the stream has a consumer, an attestation no longer counts as consumed.
    committed.apply(save(1, 3)).0.unwrap();
    committed.apply(state(102, attest(20))).0.unwrap();
    assert_eq!(committed.state.reached.get("shop").copied(), reached);
}

#[test]
fn a_source_that_is_added_again_with_another_limit_keeps_its_consumers() {
    let mut committed = replicated();
    let add = |mode| {
        let source = Box::new(source("shop"));
        Command::AddGuardedSource { source, wal: mode }
    };
    let mode = WalGuardOptions {
        limit_bytes: Some(1 << 30),
        ..WalGuardOptions::default()
    };
    let requests = vec![
        save(1, 5),
        state(2, add(mode)),
        state(3, add(WalGuardOptions::default())),
    ];
    assert_eq!(position_after(&mut committed, requests), Some(5));
    // Adding the source without WAL settings keeps the existing ones.
    assert_eq!(committed.state.sources["shop"].wal_guard, mode);
}

#[test]
fn a_late_save_by_a_former_owner_changes_nothing() {
    let mut replicated = two_nodes();
    let requests = vec![claim(1, "n1", None), save(2, 9), claim(3, "n2", Some("n1"))];
    assert_eq!(position_after(&mut replicated, requests), Some(9));
    let (outcome, delta) = replicated.apply(save(5, 14));
    assert_eq!((outcome, delta.saved.len()), (Ok(CommandResponse::Done), 0));
    assert_eq!(position_after(&mut replicated, vec![]), Some(9));
}

#[test]
fn a_stale_save_by_a_frozen_owner_does_not_move_the_cursor_back() {
    let mut replicated = two_nodes();
    let release = OwnershipCommand::Release {
        node: "n2".to_owned(),
        ids: vec![subscription()],
    };
    let requests = vec![
        claim(1, "n1", None),
        save(2, 5),
        claim(3, "n2", Some("n1")),
        save_by("n2", 4, 9),
        state(5, Command::Ownership(release)),
    ];
    assert_eq!(position_after(&mut replicated, requests), Some(9));
    // n1 no longer owns the subscription, so all its saves are ignored, old or new.
    let late = vec![save(6, 6), save(7, 12)];
    assert_eq!(position_after(&mut replicated, late), Some(9));
    // After n1 reclaims ownership, only saves that do not move the cursor back are accepted.
    let again = vec![claim(8, "n1", None), save(9, 6)];
    assert_eq!(position_after(&mut replicated, again), Some(9));
    assert_eq!(
        position_after(&mut replicated, vec![save(10, 12)]),
        Some(12)
    );
}

#[test]
fn an_operator_can_move_a_cursor_in_either_direction() {
    let mut replicated = two_nodes();
    let seek = |replicated: &mut ReplicatedState, node, request, lsn| {
        position_after(replicated, vec![seek_by(node, request, lsn)])
    };
    assert_eq!(seek(&mut replicated, "n2", 1, 9), Some(9));
    assert_eq!(seek(&mut replicated, "n1", 2, 4), Some(4));
    position_after(&mut replicated, vec![claim(3, "n1", None)]);
    assert_eq!(
        seek(&mut replicated, "n2", 4, 1),
        Some(4),
        "the node does not own the subscription"
    );
    assert_eq!(seek(&mut replicated, "n1", 5, 2), Some(2));
}

#[test]
fn a_single_node_saves_cursors_without_claiming_the_subscription() {
    let mut committed = replicated();
    committed.apply(add_node(1, "n1", 1)).0.unwrap();
    assert_eq!(position_after(&mut committed, vec![save(2, 5)]), Some(5));
    let other = vec![save_by("n2", 3, 7)];
    assert_eq!(position_after(&mut committed, other), Some(5));
}

#[test]
fn removing_a_source_removes_its_subscriptions_on_any_node() {
    let mut replicated = two_nodes();

    let requests = vec![claim(3, "n1", None), save(4, 9)];
    assert_eq!(position_after(&mut replicated, requests), Some(9));
    let (outcome, delta) = replicated.apply(state(5, remove_source("shop")));
    assert_eq!(outcome, Ok(CommandResponse::Done));
    assert_eq!(delta.removed, [subscription()]);
    assert_eq!(replicated.cursors, CursorTable::default());
    assert!(replicated.state.subscription_owners.is_empty());
    // A late save from the subscription owner, which has not yet seen the removal.
    let (_, delta) = replicated.apply(save(6, 10));
    assert!(delta.saved.is_empty());
    replicated.apply(state(7, add_source("shop"))).0.unwrap();
    assert_eq!(replicated.cursors.low_watermark("shop"), None);
}

#[test]
fn a_stream_begins_without_cursors_and_is_added_once() {
    let mut replicated = ReplicatedState::default();
    // Simulate an orphaned cursor, which an earlier version could leave behind.
    let left = save(1, 9);
    if let Proposal::Cursors(command) = left.proposal {
        replicated.cursors.apply(command);
    }

    let (_, delta) = replicated.apply(state(2, add_source("shop")));
    assert_eq!(delta.removed, [subscription()]);
    replicated.apply(save(3, 4)).0.unwrap();
    let (outcome, delta) = replicated.apply(state(4, add_source("shop")));
    assert_eq!(
        (outcome, delta.removed),
        (Ok(CommandResponse::Unchanged), vec![])
    );
    assert!(replicated.cursors.get(&subscription()).is_some());
}

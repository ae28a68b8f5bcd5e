//! Tests of the commands for sources and nodes.

use super::{fixtures::*, *};
use crate::lsn::Lsn;

fn add(state: &mut State, source: Source) -> Result<CommandResponse, Rejection> {
    state.apply(Command::AddSource(Box::new(source)))
}

fn assign(state: &mut State, name: &str) -> Result<CommandResponse, Rejection> {
    let after = state.sources.get(name).map_or(Epoch(0), |it| it.epoch);
    state.apply(assign_to(name, "n1", after.0))
}

#[test]
fn the_same_source_is_added_once() {
    let mut state = State::default();
    assert_eq!(add(&mut state, source("shop")), Ok(CommandResponse::Done));
    assert_eq!(
        add(&mut state, source("shop")),
        Ok(CommandResponse::Unchanged)
    );
    let other = Source {
        slot: "other".to_owned(),
        ..source("shop")
    };
    assert_eq!(
        add(&mut state, other),
        Err(Rejection::SourceExists {
            name: "shop".to_owned()
        })
    );
}

#[test]
fn epochs_grow_even_across_a_removal() {
    let mut state = with_sources(&["shop"]);
    assert_eq!(
        assign(&mut state, "shop"),
        Ok(CommandResponse::Assigned(Epoch(1)))
    );
    assert_eq!(
        assign(&mut state, "shop"),
        Ok(CommandResponse::Assigned(Epoch(2)))
    );
    assert_eq!(
        state.apply(remove_source("shop")),
        Ok(CommandResponse::Done)
    );
    add(&mut state, source("shop")).unwrap();
    assert_eq!(
        assign(&mut state, "shop"),
        Ok(CommandResponse::Assigned(Epoch(3)))
    );
}

#[test]
fn recovery_keeps_one_node_and_supersedes_every_epoch() {
    let mut state = State::default();
    for name in ["shop", "audit"] {
        add(&mut state, source(name)).unwrap();
        assign(&mut state, name).unwrap();
    }
    state.apply(remove_source("audit")).unwrap();
    add_nodes(&mut state, &["n1", "n2", "n3"]);
    state.recover(3);
    assert_eq!(state.nodes.keys().collect::<Vec<_>>(), ["n3"]);
    assert_eq!(state.last_node, 3);
    assert_eq!(state.owner("shop"), None);
    let next = Epoch(RECOVERY_EPOCHS + 2);
    assert_eq!(
        assign(&mut state, "shop"),
        Ok(CommandResponse::Assigned(next))
    );
    // A reused source name also continues from the recovered epoch.
    add(&mut state, source("audit")).unwrap();
    assert_eq!(
        assign(&mut state, "audit"),
        Ok(CommandResponse::Assigned(next))
    );
}

#[test]
fn two_sources_cannot_share_a_stream_or_slot() {
    let mut state = with_sources(&["shop"]);
    let same_stream = Source {
        stream: "shop".to_owned(),
        ..source("audit")
    };
    assert!(matches!(
        add(&mut state, same_stream),
        Err(Rejection::StreamTaken { .. })
    ));
    let same_slot = Source {
        url: source("shop").url,
        slot: source("shop").slot,
        ..source("audit")
    };
    assert!(matches!(
        add(&mut state, same_slot),
        Err(Rejection::SlotTaken { .. })
    ));
}

#[test]
fn a_refused_command_changes_nothing() {
    let mut state = with_sources(&["shop"]);
    let before = state.clone();
    for command in [
        remove_source("nope"),
        Command::SetPaused {
            name: "nope".to_owned(),
            paused: true,
        },
        assign_to("nope", "n1", 0),
        add_source("../escape"),
    ] {
        state.apply(command).unwrap_err();
    }
    assert_eq!(state, before);
}

#[test]
fn the_unknown_source_error_lists_the_known_sources() {
    let mut state = State::default();
    assert!(
        state
            .source("nope")
            .unwrap_err()
            .to_string()
            .ends_with("none yet")
    );
    add(&mut state, source("shop")).unwrap();
    add(&mut state, source("audit")).unwrap();
    let rejection = assign(&mut state, "nope").unwrap_err();
    assert_eq!(
        rejection.to_string(),
        "unknown source \"nope\"; known sources: audit, shop"
    );
}

#[test]
fn a_gap_is_declared_once_and_bounded() {
    let mut state = with_sources(&["shop"]);
    let gap = |from, to| declare_gap("shop", "slot_lost", from, to);
    assert_eq!(state.apply(gap(1, None)), Ok(CommandResponse::Done));
    assert_eq!(state.apply(gap(1, None)), Ok(CommandResponse::Unchanged));
    assert_eq!(state.apply(gap(1, Some(9))), Ok(CommandResponse::Done));
    assert_eq!(state.apply(gap(1, None)), Ok(CommandResponse::Unchanged));
    assert_eq!(state.gaps("shop")[0].to, Some(Lsn(9)));
    for from in 2..2_000 {
        state.apply(gap(from, None)).unwrap();
    }
    assert_eq!(state.gaps("shop").len(), GAPS_MAX);
    assert_eq!(state.gaps("shop")[GAPS_MAX - 1].from, Lsn(1_999));
}

#[test]
fn gaps_are_bounded_over_all_sources() {
    let mut state = State::default();
    let count = GAPS_TOTAL_MAX / GAPS_MAX;
    let declare = |state: &mut State, name: &str, from| {
        state.apply(declare_gap(name, "slot_lost", from, None))
    };
    for number in 0..count {
        let name = format!("s{number}");
        add(&mut state, source(&name)).unwrap();
        for from in 0..GAPS_MAX as u64 {
            declare(&mut state, &name, from).unwrap();
        }
    }
    add(&mut state, source("quiet")).unwrap();
    assert_eq!(declare(&mut state, "quiet", 7), Ok(CommandResponse::Done));
    let total = |state: &State| {
        state
            .sources
            .values()
            .map(|it| it.gaps.len())
            .sum::<usize>()
    };
    assert_eq!(total(&state), GAPS_TOTAL_MAX);
    assert_eq!(
        state.gaps("quiet").len(),
        1,
        "gaps are evicted from the sources that have the most"
    );
    declare(&mut state, "quiet", 8).unwrap();
    assert_eq!(total(&state), GAPS_TOTAL_MAX);
}

#[test]
fn secrets_are_given_by_reference_only() {
    for (text, wanted) in [
        ("env:PW", Some(SecretRef::Env("PW".to_owned()))),
        ("${PW}", Some(SecretRef::Env("PW".to_owned()))),
        (
            "file:/run/secrets/x",
            Some(SecretRef::File("/run/secrets/x".to_owned())),
        ),
        ("hunter2", None),
        ("env:", None),
        ("", None),
    ] {
        assert_eq!(text.parse().ok(), wanted, "{text}");
    }
    let error = "hunter2".parse::<SecretRef>().unwrap_err();
    assert!(!error.to_string().contains("hunter2"));
}

#[test]
fn names_must_be_safe_file_names() {
    for good in ["a", "shop", "Shop-1_x.y", "9"] {
        assert_eq!(check_name("source", good), Ok(()), "{good}");
    }
    let long = "x".repeat(64);
    for bad in ["", ".", "..", "-a", "a/b", "a b", "ä", long.as_str()] {
        assert!(check_name("source", bad).is_err(), "{bad}");
    }
}

#[test]
fn only_the_first_of_two_assignments_from_the_same_epoch_succeeds() {
    let mut state = with_sources(&["shop"]);
    let first = state.apply(assign_to("shop", "n1", 0));
    assert_eq!(first, Ok(CommandResponse::Assigned(Epoch(1))));
    assert_eq!(state.owner("shop"), Some("n1"));
    let second = state.apply(assign_to("shop", "n1", 0));
    let moved = Rejection::EpochMoved {
        name: "shop".to_owned(),
        epoch: Epoch(1),
    };
    assert_eq!(second, Err(moved));
}

#[test]
fn a_removed_node_owns_nothing() {
    let mut state = with_sources(&["shop"]);
    assert_eq!(
        state.apply(Command::AddNode(node("n1", 1))),
        Ok(CommandResponse::Done)
    );
    let again = state.apply(Command::AddNode(node("n1", 1)));
    assert_eq!(again, Ok(CommandResponse::Unchanged));
    assign(&mut state, "shop").unwrap();
    let name = || "n1".to_owned();
    let removal = Command::RemoveNode { name: name() };
    assert_eq!(state.apply(removal.clone()), Ok(CommandResponse::Done));
    assert_eq!(state.apply(removal), Ok(CommandResponse::Unchanged));
    assert_eq!(state.owner("shop"), None);
    assert_eq!(state.sources["shop"].epoch, Epoch(1));
}

#[test]
fn two_nodes_of_one_name_are_refused() {
    let mut state = State::default();
    state.apply(Command::AddNode(node("n1", 1))).unwrap();
    let rejected = state.apply(Command::AddNode(node("n1", 2)));
    assert!(matches!(rejected, Err(Rejection::NodeExists { .. })));
}

#[test]
fn node_ids_are_unique() {
    let mut state = State::default();
    for (name, id) in [("n1", 1), ("x", 2)] {
        state.apply(Command::AddNode(node(name, id))).unwrap();
    }
    let before = state.clone();
    for taken in [0, 1, 2, 4] {
        let rejected = state.apply(Command::AddNode(node("y", taken)));
        let number = Rejection::NodeNumber {
            name: "y".to_owned(),
            id: taken,
            next: 3,
        };
        assert_eq!(rejected, Err(number));
    }
    assert_eq!(state, before);
    // The ID of a removed node is not reused.
    let name = "x".to_owned();
    state.apply(Command::RemoveNode { name }).unwrap();
    state.apply(Command::AddNode(node("y", 2))).unwrap_err();
    state.apply(Command::AddNode(node("y", 3))).unwrap();
}

#[test]
fn a_node_that_was_always_alone_may_change_its_name() {
    let mut state = State::default();
    state.apply(Command::AddNode(node("old", 1))).unwrap();
    let name = "old".to_owned();
    state.apply(Command::RemoveNode { name }).unwrap();
    let added = state.apply(Command::AddNode(node("new", 1)));
    assert_eq!(added, Ok(CommandResponse::Done));
    assert_eq!(state.last_node, 1);
}

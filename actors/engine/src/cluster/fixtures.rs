//! Test fixtures for the cluster state: sources, nodes and common commands.

use super::*;
use crate::lsn::{Lsn, PgTime};

pub(crate) fn source(name: &str) -> Source {
    Source {
        name: name.to_owned(),
        stream: name.to_owned(),
        url: format!("postgres://pgcapture@db/{name}"),
        password: Some(SecretRef::Env("PASSWORD".to_owned())),
        slot: format!("{name}_pgcapture"),
        publication: format!("pgcapture_{name}"),
        tables: vec!["public.*".to_owned()],
        exclude: Vec::new(),
        paused: false,
        epoch: Epoch(0),
        created_at: PgTime(7),
        on_gap: OnGap::Halt,
        origin: Origin::Command,
        owns_publication: true,
    }
}

pub(crate) fn follower(name: &str) -> Follower {
    Follower {
        name: name.to_owned(),
        source: "shop".to_owned(),
        url: "postgres://u@h/d".to_owned(),
        password: None,
        tables: Vec::new(),
        on_conflict: ConflictRule::Halt,
        created_at: PgTime(7),
        is_paused: false,
        is_copied: false,
        attempt: 0,
        is_whole: false,
    }
}

pub(crate) fn node(name: &str, id: u64) -> Node {
    Node {
        name: name.to_owned(),
        id,
        address: format!("{name}:7700"),
        joined_at: PgTime(1),
    }
}

/// Adds nodes with IDs from 1 to a state that has none.
pub(crate) fn add_nodes(state: &mut State, names: &[&str]) {
    for (id, name) in (1..).zip(names) {
        state.apply(Command::AddNode(node(name, id))).unwrap();
    }
}

/// Raises the cluster protocol version to `protocol`.
pub(crate) fn raise(state: &mut State, protocol: u32) {
    for to in 2..=protocol {
        let nodes = state.nodes.values().map(|node| node.id).collect();
        state.apply(Command::RaiseProtocol { to, nodes }).unwrap();
    }
}

/// Returns a cluster of nodes `n1` and `n2` at the given protocol version.
pub(crate) fn two_nodes(protocol: u32) -> State {
    let mut state = State::default();
    add_nodes(&mut state, &["n1", "n2"]);
    raise(&mut state, protocol);
    state
}

/// Returns a state with the named sources and no nodes.
pub(crate) fn with_sources(names: &[&str]) -> State {
    let mut state = State::default();
    for name in names {
        state.apply(add_source(name)).unwrap();
    }
    state
}

pub(crate) fn add_source(name: &str) -> Command {
    Command::AddSource(Box::new(source(name)))
}

pub(crate) fn remove_source(name: &str) -> Command {
    let name = name.to_owned();
    Command::RemoveSource { name }
}

pub(crate) fn assign_to(name: &str, node: &str, after: u64) -> Command {
    Command::Assign {
        name: name.to_owned(),
        node: node.to_owned(),
        after: Epoch(after),
    }
}

pub(crate) fn declare_gap(name: &str, reason: &str, from: u64, to: Option<u64>) -> Command {
    let gap = Gap {
        from: Lsn(from),
        to: to.map(Lsn),
        reason: reason.to_owned(),
        declared_at: PgTime(1),
    };
    let name = name.to_owned();
    Command::DeclareGap { name, gap }
}

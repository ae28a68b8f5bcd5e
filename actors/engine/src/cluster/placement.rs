//! Source placement: decides which node runs each source, and returns the assignments to propose.
//!
//! The Raft leader passes in the cluster state and its liveness table, and proposes the resulting
//! commands. A new leader with no heartbeats yet decides from the cluster state alone.
//!
//! # Invariants
//!
//! - A source stays with its owner as long as the owner is up and can reach it. Nothing moves
//!   automatically when a node returns or the load is uneven.
//! - A source without a candidate node is not reassigned, so its epoch does not change.
//! - The same inputs always produce the same assignments.

use std::{collections::BTreeMap, time::Duration};

use super::{Command, Source, State, liveness::Liveness};

/// Returns the assignments that are due now.
#[must_use]
pub fn due(state: &State, liveness: &Liveness, now: Duration) -> Vec<Command> {
    let mut load = load(state);
    let mut commands = Vec::new();
    for source in state.sources.values() {
        let owner = state.owner(&source.name);
        let keeps_owner = owner.is_some_and(|owner| {
            state.nodes.contains_key(owner) && liveness.keeps_source(owner, &source.name, now)
        });
        if keeps_owner {
            continue;
        }
        let others = |node: &&String| Some(node.as_str()) != owner;
        let Some(node) = choose(state, liveness, source, &load, now, others) else {
            // No other node can take the source. Leave it with its owner, which may recover.
            continue;
        };
        *load.entry(node.clone()).or_default() += 1;
        commands.push(assign(source, node));
    }
    commands
}

/// Returns the fewest assignments that balance the load, so that source counts differ by at most
/// one between nodes. Runs only on request.
#[must_use]
pub fn rebalance(state: &State, liveness: &Liveness, now: Duration) -> Vec<Command> {
    let mut load = load(state);
    let mut commands = Vec::new();
    for source in state.sources.values() {
        let Some(owner) = state.owner(&source.name) else {
            continue;
        };
        let Some(node) = choose(state, liveness, source, &load, now, |_| true) else {
            continue;
        };
        let of = |node: &str| load.get(node).copied().unwrap_or_default();
        if of(owner) > of(&node) + 1 {
            load.entry(owner.to_owned()).and_modify(|count| *count -= 1);
            *load.entry(node.clone()).or_default() += 1;
            commands.push(assign(source, node));
        }
    }
    commands
}

/// Returns how many sources each node owns.
fn load(state: &State) -> BTreeMap<String, usize> {
    let mut load: BTreeMap<String, usize> = BTreeMap::new();
    for (_, owner) in state.owners() {
        *load.entry(owner.clone()).or_default() += 1;
    }
    load
}

/// Chooses the candidate with the fewest sources. Ties go to the highest hash of the source and
/// node names (rendezvous hashing), which spreads a dead node's sources over all other nodes.
fn choose(
    state: &State,
    liveness: &Liveness,
    source: &Source,
    load: &BTreeMap<String, usize>,
    now: Duration,
    is_allowed: impl Fn(&&String) -> bool,
) -> Option<String> {
    let nodes = state.nodes.keys().filter(is_allowed);
    let candidates = nodes.filter(|node| liveness.is_candidate(node, &source.name, now));
    candidates
        .min_by_key(|node| {
            let owned = load.get(*node).copied().unwrap_or_default();
            (owned, std::cmp::Reverse(hash(&source.name, node)))
        })
        .cloned()
}

fn assign(source: &Source, node: String) -> Command {
    Command::Assign {
        name: source.name.clone(),
        node,
        after: source.epoch,
    }
}

/// FNV-1a over both names. It is uniform enough for tie-breaking, and identical on every machine
/// and version.
fn hash(source: &str, node: &str) -> u64 {
    let bytes = source.bytes().chain([0]).chain(node.bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests;

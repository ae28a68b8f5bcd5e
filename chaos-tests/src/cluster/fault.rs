//! Chooses the node faults of the `cluster` scenario. This module is pure: it takes a random
//! generator and executes nothing.

use rand::{RngExt as _, rngs::StdRng};

use crate::{nemesis::Kind, schedule::name_of};

/// The first faults of every run, so that even a short run covers each kind.
const FIRST: [Kind; 4] = [Kind::Kill, Kind::Restart, Kind::Freeze, Kind::KillStarting];

/// How long a killed node stays down. The maximum exceeds the other nodes' failure detection time.
const DOWN_MS: std::ops::Range<u64> = 0..3_000;

/// How long a node is frozen. Only the longer freezes are detected as failures.
const FROZEN_MS: std::ops::Range<u64> = 200..6_000;

/// How long after its start a node is killed again.
const STARTING_MS: std::ops::Range<u64> = 5..600;

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    /// Index of the target node, alternating between 0 and 1. The third node serves the consumer.
    pub(super) victim: usize,
    /// Whether to move the source to the victim first, so that the fault hits its agent.
    pub(super) with_source: bool,
    /// How long the victim is down, frozen or starting, in milliseconds.
    pub(super) duration_ms: u64,
}

impl Fault {
    /// Draws the fault with the zero-based index `number`.
    pub(super) fn draw(number: u32, rng: &mut StdRng) -> Self {
        let drawn = match rng.random_range(0..10) {
            0..5 => Kind::Kill,
            5 => Kind::KillStarting,
            6..8 => Kind::Restart,
            _ => Kind::Freeze,
        };
        let first = FIRST.get(number as usize);
        let kind = first.copied().unwrap_or(drawn);
        let duration_ms = match kind {
            Kind::Kill => rng.random_range(DOWN_MS),
            Kind::KillStarting => rng.random_range(STARTING_MS),
            Kind::Restart => 0,
            Kind::Freeze => rng.random_range(FROZEN_MS),
        };
        Self {
            kind,
            victim: (number % 2) as usize,
            // Sources do not move back automatically. Without this, the third node would soon own
            // the source permanently.
            with_source: number < 4 || rng.random_bool(0.8),
            duration_ms,
        }
    }

    /// Returns the fault's name in the history.
    pub(super) fn name(&self, has_source: bool) -> String {
        let whom = if has_source { OWNER } else { "follower" };
        format!("{} n{} {whom}", name_of(&self.kind), self.victim + 1)
    }
}

/// Suffix of a fault's name if the fault hit the node that owned the source.
pub(super) const OWNER: &str = "owner";

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn a_seed_is_reproducible_and_every_fault_kind_hits_both_victims() {
        let draw = |seed| {
            let mut rng = StdRng::seed_from_u64(seed);
            (0..60)
                .map(|number| Fault::draw(number, &mut rng))
                .collect::<Vec<_>>()
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
        let struck = draw(7).into_iter();
        let struck: HashSet<_> = struck.map(|fault| (fault.kind, fault.victim)).collect();
        assert_eq!(struck.len(), 8, "{struck:?}");
        let of_first: HashSet<_> = draw(9).iter().take(4).map(|it| it.kind).collect();
        assert_eq!(of_first.len(), 4);
    }
}

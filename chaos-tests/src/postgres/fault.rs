//! The faults of the `postgres` scenario.

use clap::ValueEnum;
use serde::Serialize;

/// A fault of the server or of the network path to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Fault {
    /// Restart the server with a fast shutdown.
    RestartFast,
    /// Restart the server with an immediate shutdown, as in a crash.
    RestartImmediate,
    /// Terminate the walsender that reads the slot.
    EndWalsender,
    /// Refuse connections briefly.
    Refuse,
    /// Stop responding briefly, without closing connections.
    Silence,
    /// Point the server's address at a standby briefly.
    Wander,
    /// Stop the server gracefully and promote its fully caught-up standby.
    SwitchOver,
    /// Crash the server and promote its standby; some commits may be lost.
    FailOver,
    /// Crash the server and promote a lagging standby; many commits are lost.
    FailOverLagging,
    /// Promote a standby while the old server keeps accepting writes, which are then lost.
    SplitBrain,
    /// Replace the data directory with an older copy.
    Restore,
}

impl Fault {
    /// Whether the fault needs preparation, such as a standby. The node must be running for that.
    pub(super) const fn takes_preparation(self) -> bool {
        self.may_undo() || matches!(self, Self::Wander | Self::SwitchOver)
    }

    /// Whether acknowledged commits may be lost.
    pub(super) const fn may_undo(self) -> bool {
        matches!(
            self,
            Self::FailOver | Self::FailOverLagging | Self::SplitBrain | Self::Restore
        )
    }
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::schedule::Deck;

    #[test]
    fn every_fault_kind_is_drawn_before_any_repeats() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut deck, all) = (Deck::of(&[]), Fault::value_variants());
        for _ in 0..3 {
            let mut dealt: Vec<Fault> = all.iter().map(|_| deck.deal(&mut random)).collect();
            dealt.sort();
            assert_eq!(dealt, all);
        }
    }
}

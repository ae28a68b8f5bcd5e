//! What can happen to a server.

use clap::ValueEnum;
use serde::Serialize;

/// One fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Fault {
    /// The server restarts in order.
    RestartFast,
    /// The server restarts as after a crash.
    RestartImmediate,
    /// The session that reads the slot is ended.
    EndWalsender,
    /// Connections are refused for a moment.
    Refuse,
    /// Nothing is answered for a moment, and nothing closed.
    Silence,
    /// The address leads to a standby for a moment.
    Wander,
    /// The server is stopped in order and its standby, which has everything, is promoted.
    SwitchOver,
    /// The server crashes and its standby is promoted; some commits may be undone.
    FailOver,
    /// The same with a standby that lags: many commits are undone.
    FailOverLagging,
    /// A standby is promoted while the server lives on and takes writes; these are undone.
    SplitBrain,
    /// The data directory is replaced by an older copy of it.
    Restore,
}

impl Fault {
    /// Tells whether something is made ready first, such as a standby: the node is needed for that.
    pub(super) const fn takes_preparation(self) -> bool {
        self.may_undo() || matches!(self, Self::Wander | Self::SwitchOver)
    }

    /// Tells whether commits that were confirmed may be gone afterwards.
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
    fn a_deck_deals_every_kind_before_any_comes_again() {
        let mut random = StdRng::seed_from_u64(1);
        let (mut deck, all) = (Deck::of(&[]), Fault::value_variants());
        for _ in 0..3 {
            let mut dealt: Vec<Fault> = all.iter().map(|_| deck.deal(&mut random)).collect();
            dealt.sort();
            assert_eq!(dealt, all);
        }
    }
}

//! Conditions for `--until`, and the trait that evaluates them on a view.

use clap::ValueEnum;

use crate::show::output::View;

/// Condition to wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Until {
    /// Everything is healthy.
    Healthy,
    /// Nothing is lagging.
    CaughtUp,
    /// Everything has finished; for continuous work, nothing is lagging.
    Done,
}

/// A view that can be tested against an `--until` condition.
pub(crate) trait WaitTarget: View {
    /// Returns whether the condition is met.
    fn reaches(&self, until: Until) -> bool;

    /// Returns the source that must have captured all committed changes before this item counts as caught up.
    fn source(&self) -> Option<&str> {
        None
    }
}

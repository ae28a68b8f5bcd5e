//! What strikes, and in which order. Pure: randomness comes in, nothing is executed here.

use clap::ValueEnum;
use rand::{rngs::StdRng, seq::SliceRandom as _};

/// One fault. The agent is `pg2pulsar`; a node is one of the two that serve consumers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// SIGKILL to the broker.
    KillBroker,
    /// SIGTERM to the broker.
    RestartBroker,
    /// SIGKILL to the bookie.
    KillBookie,
    /// The broker gives the topic up and loads it again.
    Unload,
    /// The agent is killed and started while the bookie is frozen: what it had sent is neither stored nor refused.
    KillAgentInFlight,
    /// SIGKILL to the agent.
    KillAgent,
    /// The same, and again while it starts.
    KillAgentStarting,
    /// SIGTERM to the agent.
    RestartAgent,
    /// SIGSTOP to the agent for a while.
    FreezeAgent,
    /// SIGKILL to a node.
    KillNode,
    /// SIGTERM to a node.
    RestartNode,
    /// SIGSTOP to a node for a while.
    FreezeNode,
    /// SIGKILL to the walsender.
    KillWalsender,
    /// An immediate shutdown of PostgreSQL.
    CrashPostgres,
    /// A fast one.
    RestartPostgres,
}

impl Fault {
    /// Returns its name in the history and on the command line.
    #[must_use]
    pub fn name(self) -> String {
        let value = self.to_possible_value();
        value.map(|it| it.get_name().to_owned()).unwrap_or_default()
    }

    /// How often it comes in a round: the start of a JVM takes as long as several others.
    const fn per_round(self) -> usize {
        if matches!(
            self,
            Self::KillBroker | Self::RestartBroker | Self::KillBookie
        ) {
            1
        } else {
            3
        }
    }
}

/// Returns the next faults in an order of chance: each of those that were chosen, or else all kinds.
pub fn round(chosen: &[Fault], rng: &mut StdRng) -> Vec<Fault> {
    let mut faults = chosen.to_vec();
    if faults.is_empty() {
        let kinds = Fault::value_variants().iter();
        faults.extend(kinds.flat_map(|kind| vec![*kind; kind.per_round()]));
    }
    faults.shuffle(rng);
    faults
}

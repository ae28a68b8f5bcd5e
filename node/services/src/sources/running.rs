//! An agent that runs, and for what it was started.

use std::sync::Arc;

use pgcapture_actors::agent::{AgentHandle, Durability};
use pgcapture_agreed::floors::Floor;
use pgcapture_engine::{
    checkpoint::Epoch, cluster::Source, reader_choice::ReaderWish, wal_guard::WalGuard,
};

/// A running agent and what it was started for.
#[derive(Clone, Debug)]
pub(super) struct Running {
    pub(super) handle: AgentHandle,
    pub(super) epoch: Epoch,
    pub(super) durability: Durability,
    /// Followed for as long as the agent runs.
    pub(super) _floor: Arc<Floor>,
    pub(super) guard: Option<WalGuard>,
    pub(super) reader: Option<ReaderWish>,
    /// As it was then.
    pub(super) source: Source,
}

impl Running {
    /// Tells whether it was started for the source as it is now, whatever its epoch.
    pub(super) fn is_for(&self, source: &Source) -> bool {
        let then = &self.source;
        then.url == source.url
            && then.password == source.password
            && then.publication == source.publication
            && then.on_gap == source.on_gap
    }

    /// Tells whether it is what the state wants of the source.
    pub(super) fn fits(
        &self,
        source: &Source,
        durability: Durability,
        guard: Option<WalGuard>,
    ) -> bool {
        !source.paused
            && self.guard == guard
            && self.durability == durability
            && self.epoch == source.epoch
            && self.is_for(source)
    }
}

//! A running agent and the settings that it was started with.

use std::sync::Arc;

use pgcapture_actors::agent::{AgentHandle, Durability};
use pgcapture_cluster::low_watermarks::LowWatermark;
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Options, Source},
    slot::wal_guard::WalGuard,
};

/// A running agent and the settings that it was started with.
#[derive(Clone, Debug)]
pub(super) struct Running {
    pub(super) handle: AgentHandle,
    pub(super) epoch: Epoch,
    pub(super) durability: Durability,
    /// Keeps the low watermark updated while the agent runs.
    pub(super) _low_watermark: Arc<LowWatermark>,
    pub(super) guard: Option<WalGuard>,
    pub(super) options: Options,
    /// The source definition at the time the agent started.
    pub(super) source: Source,
}

impl Running {
    /// Returns whether the agent was started with the source's current definition, ignoring the
    /// epoch.
    pub(super) fn is_for(&self, source: &Source) -> bool {
        let then = &self.source;
        then.url == source.url
            && then.password == source.password
            && then.publication == source.publication
            && then.on_gap == source.on_gap
    }

    /// Returns whether the agent matches the desired state of the source.
    pub(super) fn matches(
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

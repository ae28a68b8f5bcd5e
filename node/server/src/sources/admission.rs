//! Rejects a new source, sink or logical replica that `limits.memory` has no room for.

use pgcapture_config::units::human_bytes;
use pgcapture_engine::{
    codes::node::MEMORY_TOO_SMALL, memory::JobCounts, sink::settings::SINK_KIND,
};

use super::{SourceError, Sources};

impl Sources {
    /// Fails if `limits.memory` is too small for one more job. `add` increments the count for the new job's kind. Every
    /// node is assumed to have the same limit as this one.
    pub(crate) fn check_memory(&self, add: impl FnOnce(&mut JobCounts)) -> Result<(), SourceError> {
        let state = self.consensus.state().borrow().clone();
        let mut jobs = JobCounts {
            sources: state.sources.len(),
            sinks: state.specs.keys().filter(|it| it.kind == SINK_KIND).count(),
            replicas: state.followers.len(),
        };
        add(&mut jobs);
        let (needed, limit) = (
            jobs.limit_min(state.nodes.len()).0,
            self.logs.memory().limit().0,
        );
        if needed <= limit {
            return Ok(());
        }
        let JobCounts {
            sources,
            sinks,
            replicas,
        } = jobs;
        let (needed, limit) = (human_bytes(needed as u64), human_bytes(limit as u64));
        Err(SourceError::Checks {
            error_code: &MEMORY_TOO_SMALL,
            text: format!(
                "limits.memory is {limit}, but {needed} are needed (sources: {sources}, sinks: {sinks}, logical replicas: {replicas})"
            ),
            next: MEMORY_TOO_SMALL.next.to_owned(),
        })
    }
}

//! Notices when a restore or a failover of a logical replica's server may have undone a recopy or a repair.
//!
//! The replica applies the lost part of the change log again, but these corrections are not in the change log.

use jiff::Timestamp;
use pgcapture_actors::apply::ApplyStatus;
use pgcapture_engine::{checkpoint::Checkpoint, cluster::State};

use crate::sources::{SourceError, Sources};

#[derive(Debug)]
pub(super) struct RewindWatch {
    /// The highest position that was durable on the replica.
    reached: Option<Checkpoint>,
    resume_count: u64,
}

impl RewindWatch {
    /// `committed` is the position of the replica's subscription, which never gets ahead of the replica.
    pub(super) const fn new(committed: Option<Checkpoint>) -> Self {
        Self {
            reached: committed,
            resume_count: 0,
        }
    }

    /// Stores a warning if the applier has resumed before a correction.
    ///
    /// # Errors
    ///
    /// After an error, call this again before the subscription moves. It is the only evidence that outlasts a restart.
    pub(super) async fn observe(
        &mut self,
        sources: &Sources,
        state: &State,
        replica: &str,
        status: &ApplyStatus,
    ) -> Result<(), SourceError> {
        let is_new = status.resume_count != self.resume_count;
        if let Some(at) = status
            .resumed_at
            .filter(|at| is_new && Some(*at) < self.reached)
        {
            let now = format!("{:.0}", Timestamp::now());
            let change = state.mark_rewound(replica, at.lsn, &now);
            sources.change_spec(change).await?;
        }
        self.resume_count = status.resume_count;
        self.reached = self.reached.max(status.durable);
        Ok(())
    }
}

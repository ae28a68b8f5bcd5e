//! Raft timing: the heartbeat interval, and the timeouts of elections and proposals.

use std::time::Duration;

use pgcapture_engine::cluster::PROPOSAL_TIMEOUT;

/// The timing settings of a Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// The interval between the leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout: a follower that hears nothing for this long may start an
    /// election. The maximum is twice this value.
    pub election: Duration,
    /// A proposal, or a read that needs a quorum, fails after this time.
    pub proposal_timeout: Duration,
}

impl Default for RaftTiming {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(300),
            proposal_timeout: PROPOSAL_TIMEOUT,
        }
    }
}

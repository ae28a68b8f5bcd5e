//! Leader heartbeats, with an interval that is independent of the response timeout.
//!
//! openraft uses one setting for both. The leader must send several heartbeats within the minimum
//! election timeout. However, a response that arrives shortly after the next heartbeat is just as
//! valid, and a busy node needs that slack: if the leader is not confirmed, all agents in the
//! cluster lose their leases.
//!
//! openraft's setting is therefore used as the response timeout, and this module sends the
//! heartbeats. Each heartbeat is a leadership check (ReadIndex), which contacts all other nodes
//! without logging a line each time. Other callers that need a leadership confirmation reuse its
//! result.

use std::time::Duration;

use openraft::{
    ReadPolicy, ServerState, async_runtime::watch::WatchReceiver as _,
    errors::RaftError as OpenraftError,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout, timeout_at},
};

use super::{RaftTiming, machine::Raft};

/// The response timeout, in tenths of the minimum election timeout. The result must be known before
/// an election can start.
const RESPONSE_TIMEOUT_TENTHS: u32 = 9;

/// Returns the timeout of a heartbeat response.
pub(super) fn response_timeout(pace: RaftTiming) -> Duration {
    pace.election * RESPONSE_TIMEOUT_TENTHS / 10
}

/// Sends the leader's heartbeats and tracks their confirmation. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Heartbeat {
    interval: Duration,
    /// The start time of the last heartbeat in which a quorum confirmed this node's leadership.
    confirmed: watch::Sender<Option<Instant>>,
}

impl Heartbeat {
    pub(super) fn new(pace: RaftTiming) -> Self {
        Self {
            interval: pace.heartbeat,
            confirmed: watch::Sender::default(),
        }
    }

    /// The heartbeat task. Sends heartbeats whenever this node is the leader and has other members.
    pub(super) async fn run(self, raft: Raft) {
        let mut metrics = raft.server_metrics();
        loop {
            let leads_others = {
                let metrics = metrics.borrow_and_update();
                let members = metrics.membership_config.membership();
                metrics.state == ServerState::Leader && members.nodes().nth(1).is_some()
            };
            if !leads_others {
                if metrics.changed().await.is_err() {
                    return;
                }
                continue;
            }
            let started = Instant::now();
            let next = started + self.interval;
            // A sole voter's leadership check contacts no other node, so send a plain heartbeat to
            // reach the joining nodes.
            let has_ended = if raft.voter_ids().nth(1).is_none() {
                raft.trigger().heartbeat().await.is_err()
            } else {
                let read_index = raft.get_read_log_id(ReadPolicy::ReadIndex);
                match timeout_at(next, read_index).await {
                    Ok(Ok(_)) => {
                        self.confirmed.send_replace(Some(started));
                        false
                    }
                    Ok(Err(OpenraftError::Fatal(_))) => true,
                    Ok(Err(OpenraftError::APIError(_))) | Err(_) => false,
                }
            };
            // Raft has stopped. Other callers get the reason from their own Raft calls.
            if has_ended {
                return;
            }
            sleep_until(next).await;
        }
    }

    /// Returns `true` once a quorum has confirmed this node's leadership in a heartbeat that
    /// started after the call. Returns `false` if that does not happen soon, which does not prove
    /// that leadership is lost.
    pub(super) async fn is_confirmed(&self) -> bool {
        let requested_at = Instant::now();
        let mut confirmed = self.confirmed.subscribe();
        let soon = self.interval * 2;
        let is_beating = confirmed
            .borrow_and_update()
            .is_some_and(|last| last + soon >= requested_at);
        if !is_beating {
            return false;
        }
        let next =
            confirmed.wait_for(|started| started.is_some_and(|started| started >= requested_at));
        timeout(soon, next).await.is_ok_and(|next| next.is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        raft::start::config,
        store::{ClusterId, Identity},
    };

    #[test]
    fn the_response_timeout_is_between_the_heartbeat_and_election_timeouts() {
        let identity = Identity {
            cluster: ClusterId(1),
            id: 1,
            name: "n1".to_owned(),
        };
        for (heartbeat, election) in [(100, 300), (10, 30), (500, 5_000)] {
            let pace = RaftTiming {
                heartbeat: Duration::from_millis(heartbeat),
                election: Duration::from_millis(election),
                ..RaftTiming::default()
            };
            let config = config(pace, &identity).unwrap();
            // openraft uses this setting as its response timeout, and as its heartbeat interval if
            // its own heartbeats are enabled.
            assert!(config.heartbeat_interval > heartbeat * 2);
            assert!(config.heartbeat_interval < config.election_timeout_min);
            assert!(!config.enable_heartbeat);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_heartbeat_started_after_the_call_confirms_leadership() {
        let heartbeat = Heartbeat::new(RaftTiming::default());
        assert!(!heartbeat.is_confirmed().await, "no heartbeat was sent yet");
        heartbeat.confirmed.send_replace(Some(Instant::now()));
        // This heartbeat is confirmed after the call, but started before it.
        let (before, other) = (Instant::now(), heartbeat.clone());
        tokio::time::advance(Duration::from_millis(1)).await;
        let late = async {
            tokio::task::yield_now().await;
            other.confirmed.send_replace(Some(before));
        };
        let (is_confirmed, ()) = tokio::join!(heartbeat.is_confirmed(), late);
        assert!(!is_confirmed);
        heartbeat.confirmed.send_replace(Some(Instant::now()));
        let next = async {
            tokio::task::yield_now().await;
            other.confirmed.send_replace(Some(Instant::now()));
        };
        let (is_confirmed, ()) = tokio::join!(heartbeat.is_confirmed(), next);
        assert!(is_confirmed);
    }
}

//! Fast detection of leader failure.
//!
//! A process that dies closes its connections, and its address refuses new ones. An election
//! timeout would take most of a second, so every follower keeps a long-lived call to the leader
//! open. If that call breaks and the leader's address *refuses* a connection, the leader is down. A
//! network that only drops packets never triggers this, and is left to Raft's own timeouts.
//!
//! One follower's observation is not enough to start an election, which could depose a healthy
//! leader. The follower therefore asks the other voters. If a quorum has lost the same leader, the
//! one with the longest Raft log starts an election, and the others vote for it even though the
//! leader's lease has not expired.
//!
//! Safety does not depend on this module: the election is a normal Raft election, and no read
//! relies on a lease.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::async_runtime::watch::WatchReceiver as _;
use pgcapture_proto::peer::v1::{AttendRequest, LeaderLostRequest};

use super::{
    Inner,
    deadline::with_timeout,
    leadership::LeaderTerm,
    types::{LogId, Peer},
    wire,
};
use crate::tcp_probe::tcp_probe;

/// A probe of the leader's address that gets no response within this time is inconclusive.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Timeout of a request to another node. It is short because nodes respond from memory.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(150);

/// The maximum number of rounds of asking the other voters. They notice the failure within
/// milliseconds, but not at the same instant.
const POLL_ROUNDS: u32 = 8;

/// The delay between rounds.
const PAUSE: Duration = Duration::from_millis(15);

/// The delay before reopening the call to the leader.
const REOPEN_AFTER: Duration = Duration::from_millis(100);

/// The reason why the call to the leader ended.
enum WatchEnd {
    /// The leader's address refuses connections.
    Refused,
    /// Any other reason, which does not prove that the leader is down.
    Unknown,
}

impl super::RaftConsensus {
    /// Returns whether this node knows that the leader it last followed is down.
    pub(super) fn has_lost_leader(&self) -> bool {
        let lost = self.inner.lost_leader.borrow();
        lost.is_some() && *lost == self.inner.followed_leader().map(|(term, _)| term)
    }

    /// Returns whether this node has also detected the failure of `leader` in `term`.
    pub fn has_lost(&self, leader: u64, term: u64) -> bool {
        *self.inner.lost_leader.borrow() == Some(LeaderTerm { leader, term })
    }
}

impl Inner {
    /// The watcher task: watches the current leader forever.
    pub(super) async fn watch_leaders(&self) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let Some((term, peer)) = self.followed_leader() else {
                if metrics.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let end = tokio::select! {
                end = self.watch_leader(term, &peer) => end,
                () = self.leader_changed(term) => continue,
            };
            match end {
                WatchEnd::Refused => {
                    self.lost_leader.send_replace(Some(term));
                    tracing::info!(leader = %peer.name, "the leader is down: its address refuses connections");
                    tokio::select! {
                        () = self.elect_if_quorum_lost_leader(term) => {}
                        () = self.leader_changed(term) => continue,
                    }
                    tokio::time::sleep(REOPEN_AFTER).await;
                }
                WatchEnd::Unknown => tokio::time::sleep(REOPEN_AFTER).await,
            }
        }
    }

    /// Returns the leader that this node follows, or `None` if this node is the leader or has no
    /// leader.
    fn followed_leader(&self) -> Option<(LeaderTerm, Peer)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let leader = metrics.vote.leader_id;
        let is_other = metrics.vote.committed && leader.node_id != self.identity.id;
        let members = metrics.membership_config.membership();
        let peer = members.get_node(&leader.node_id).filter(|_| is_other)?;
        let term = LeaderTerm {
            leader: leader.node_id,
            term: leader.term,
        };
        Some((term, peer.clone()))
    }

    /// Waits until this node no longer follows this leader in this term.
    async fn leader_changed(&self, term: LeaderTerm) {
        let mut metrics = self.raft.server_metrics();
        while self.followed_leader().is_some_and(|(now, _)| now == term) {
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Keeps a call to the leader open, and returns when the call ends.
    async fn watch_leader(&self, term: LeaderTerm, peer: &Peer) -> WatchEnd {
        let client = self.network.client(term.leader, peer);
        let request = AttendRequest {
            envelope: Some(client.envelope()),
        };
        let opened = match client.rpc() {
            Ok(mut rpc) => with_timeout(REQUEST_TIMEOUT, rpc.attend(request)).await,
            Err(error) => Err(error),
        };
        match opened {
            Ok(mut open) => {
                self.lost_leader.send_replace(None);
                match open.message().await {
                    // The leader is shutting down gracefully and has already transferred
                    // leadership.
                    Ok(_) => return WatchEnd::Unknown,
                    Err(error) => {
                        tracing::debug!(leader = %peer.name, %error, "the leader closed the connection");
                    }
                }
            }
            Err(error) => {
                tracing::debug!(leader = %peer.name, %error, "the leader is not responding");
            }
        }
        if tcp_probe(&peer.address, PROBE_TIMEOUT).await.is_refused() {
            WatchEnd::Refused
        } else {
            WatchEnd::Unknown
        }
    }

    /// Starts an election if a quorum has lost the same leader and none of those voters has a
    /// longer Raft log.
    async fn elect_if_quorum_lost_leader(&self, term: LeaderTerm) {
        for _ in 0..POLL_ROUNDS {
            let voters = self.other_voters(term.leader);
            let Some((others, quorum)) = voters else {
                return;
            };
            let requests = others
                .iter()
                .map(|(id, peer)| self.query_leader_lost(*id, peer, term));
            let responses = join_all(requests).await;
            let lost = responses.iter().flatten().count() + 1;
            let mine = (self.log.last_log_id().ok().flatten(), self.identity.id);
            let is_longest = responses.into_iter().flatten().all(|theirs| theirs < mine);
            if lost >= quorum {
                if is_longest {
                    tracing::info!(
                        "a quorum of voters has lost the leader; this node is starting an election"
                    );
                    if let Err(error) = self.raft.trigger().elect(false).await {
                        tracing::error!(%error, "cannot start an election");
                    }
                }
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Asks another node whether it has also lost the leader. If so, returns that node's last log
    /// id and its node id.
    async fn query_leader_lost(
        &self,
        id: u64,
        peer: &Peer,
        term: LeaderTerm,
    ) -> Option<(Option<LogId>, u64)> {
        let client = self.network.client(id, peer);
        let request = LeaderLostRequest {
            envelope: Some(client.envelope()),
            leader: term.leader,
            term: term.term,
        };
        let mut rpc = client.rpc().ok()?;
        let response = with_timeout(REQUEST_TIMEOUT, rpc.leader_lost(request))
            .await
            .ok()?;
        let last = match response.last_log_id.as_ref() {
            [] => None,
            bytes => Some(wire::read(bytes).ok()?),
        };
        response.lost.then_some((last, id))
    }

    /// Returns the voters other than this node and the leader, and the quorum size. Returns `None`
    /// if this node is not a voter.
    fn other_voters(&self, leader: u64) -> Option<(Vec<(u64, Peer)>, usize)> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let voters: Vec<u64> = members.voter_ids().collect();
        if !voters.contains(&self.identity.id) {
            return None;
        }
        let others = voters
            .iter()
            .filter(|id| **id != leader && **id != self.identity.id);
        let others = others.filter_map(|id| Some((*id, members.get_node(id)?.clone())));
        Some((others.collect(), voters.len() / 2 + 1))
    }
}

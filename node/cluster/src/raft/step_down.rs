//! Leadership transfer when the leader's disk is full.
//!
//! A node with a full disk continues everything that needs no write. As the leader it would keep
//! sending heartbeats while no node could commit anything, so it transfers leadership to a node
//! that has the whole Raft log. Entries that are not on disk yet are replicated from memory, so the
//! other nodes can have all of them.
//!
//! A leader that has started a transfer accepts no more proposals, even if its disk recovers. It
//! therefore retries the transfer, with another node if necessary, until a different node is the
//! leader.

use std::time::Duration;

use openraft::{Instant as _, ServerState, async_runtime::watch::WatchReceiver as _};
use pgcapture_engine::cluster::liveness::HEARTBEAT_TIMEOUT;
use tokio::sync::watch;

use super::{Inner, RaftConsensus};

/// How long the disk must stay full before leadership is transferred. Retention or other processes
/// may free space quickly.
const STEP_DOWN_DELAY: Duration = Duration::from_millis(300);

/// How long to wait for the chosen node to become the leader before trying the next one. Each
/// attempt waits longer by this amount.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum wait, as a multiple of `TRANSFER_TIMEOUT`.
const TRANSFER_TIMEOUT_FACTOR_MAX: u32 = 10;

impl RaftConsensus {
    /// Watches whether the disk is full. While it is, this node cannot apply committed entries.
    pub fn full(&self) -> watch::Receiver<bool> {
        self.inner.store.full()
    }
}

impl Inner {
    /// The task that transfers leadership whenever this node is the leader and its disk is full.
    pub(super) async fn step_down_when_full(&self) {
        let mut full = self.store.full();
        loop {
            if full.wait_for(|is_full| *is_full).await.is_err() {
                return;
            }
            let passing = tokio::time::timeout(STEP_DOWN_DELAY, full.wait_for(|is_full| !is_full));
            if matches!(passing.await, Ok(Ok(_))) {
                continue;
            }
            self.transfer_leadership().await;
            // This node may be elected again while its disk is still full.
            let mut metrics = self.raft.server_metrics();
            tokio::select! {
                passed = full.wait_for(|is_full| !is_full) => if passed.is_err() {
                    return;
                },
                changed = metrics.changed() => if changed.is_err() {
                    return;
                },
            }
        }
    }

    /// Tries to transfer leadership to each candidate in turn, as long as this node is the leader.
    async fn transfer_leadership(&self) {
        let mut metrics = self.raft.server_metrics();
        let mut attempts: u32 = 0;
        while metrics.borrow_watched().state == ServerState::Leader {
            if attempts == 0 && !self.store.is_full() {
                return;
            }
            let candidates = self.transfer_candidates();
            let next = attempts as usize % candidates.len().max(1);
            if let Some(heir) = candidates.get(next).copied() {
                if attempts == 0 {
                    let why = "the disk is full and nothing can be committed; transferring leadership to another node";
                    tracing::warn!(heir, "{why}");
                }
                attempts += 1;
                if let Err(error) = self.raft.trigger().transfer_leader(heir).await {
                    tracing::warn!(%error, "cannot transfer leadership");
                    return;
                }
            }
            let taken = async {
                while metrics.borrow_watched().state == ServerState::Leader {
                    if metrics.changed().await.is_err() {
                        return;
                    }
                }
            };
            // The result does not matter, because the loop checks again whether this node is the
            // leader.
            let most = TRANSFER_TIMEOUT * attempts.clamp(1, TRANSFER_TIMEOUT_FACTOR_MAX);
            drop(tokio::time::timeout(most, taken).await);
        }
    }

    /// Returns the other voters that are responsive, ordered by increasing replication lag. An
    /// unreachable node must not be chosen, because the group would have no working leader while
    /// waiting for it.
    pub(super) fn transfer_candidates(&self) -> Vec<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let last = metrics.last_log_index.unwrap_or(0);
        let responses = |id: &u64| {
            let heartbeat = metrics
                .heartbeat
                .as_ref()
                .and_then(|heartbeat| heartbeat.get(id));
            heartbeat.is_some_and(|at| at.is_some_and(|at| at.elapsed() < HEARTBEAT_TIMEOUT))
        };
        let known = metrics.replication.iter().flatten();
        let behind = known.map(|(id, matched)| {
            let matched = matched.as_ref().map_or(0, |matched| matched.index());
            (last.saturating_sub(matched), *id)
        });
        let mut candidates: Vec<(u64, u64)> = behind
            .filter(|(_, id)| *id != self.identity.id && members.voter_ids().any(|it| it == *id))
            .filter(|(_, id)| responses(id))
            .collect();
        candidates.sort_unstable();
        candidates.into_iter().map(|(_, id)| id).collect()
    }
}
